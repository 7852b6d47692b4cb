"""The load that one client puts on one stream during a fault: a publisher, a consumer, a group and a queue."""

import asyncio
import signal

from .agents import Actor, Agent, Consumer, Publisher, abbreviate, until
from .cluster import GROUP, Cluster
from .events import Event, Json, require
from .invariants import check_consumer, check_group, check_publisher, check_queue
from .members import History, Member

QUEUE = "jobs"
KEYS = 16
SEND_INTERVAL = 0.05
# The publisher stops at this backlog, so that recovery from a long fault stays short.
MAX_PENDING_EVENTS = 40
# The publisher slows down while the queue, the slowest reader, lags by more events than this. Otherwise the backlog
# grows without limit on a busy machine. It must not stop, because a killed region can hold back that many events.
MAX_QUEUE_LAG = 20
SLOW_SEND_INTERVAL = 1


class Workload:
    """The agent `main` runs one of everything. The agent `peer` runs a second group member and a second worker."""

    def __init__(self, spec: Json, cluster: Cluster, target: Json, main: Agent, peer: Agent) -> None:
        self.spec, self.cluster, self.target, self.main = spec, cluster, target, main
        self.stream: str = target["stream"]
        self.group, self.queue = History(), History()
        self.publisher = Publisher(main, **target)
        self.consumer = Consumer(main, **target)
        group = {"group": GROUP, "global": spec.get("global", False), **spec.get("group", {}), **target}
        self.members = [Member(agent, "group", self.group, **group) for agent in (main, peer)]
        self.members += [
            Member(agent, "worker", self.queue, group=QUEUE, concurrency=4, **target) for agent in (main, peer)
        ]
        for member in self.members:
            member.allow()
        self.is_sending = False
        self.first_number = 0
        """Number of the first event since the stream was last created."""
        self.sender = asyncio.create_task(self.send_continuously())

    @property
    def actors(self) -> list[Actor]:
        return [self.publisher, self.consumer, *self.members]

    async def send_continuously(self) -> None:
        publisher = self.publisher
        while True:
            if self.is_sending and publisher.is_ready and publisher.sent - len(publisher.outcomes) < MAX_PENDING_EVENTS:
                publisher.send_numbered(KEYS)
            lag = len(self.acknowledged(self.first_number) - self.queue.handled)
            await asyncio.sleep(SLOW_SEND_INTERVAL if lag > MAX_QUEUE_LAG else SEND_INTERVAL)

    def acknowledged(self, first: int) -> set[int]:
        return {n for n, outcome in self.publisher.outcomes.items() if n >= first and outcome["op"] == "ack"}

    async def until_delivered(self, numbers: set[int]) -> None:
        def missing() -> dict[str, str]:
            consumed = {int(bytes.fromhex(report["value"])) for report in self.consumer.events}
            readers = {"consumer": consumed, "group": self.group.handled, "queue": self.queue.handled}
            return {reader: abbreviate(numbers - seen) for reader, seen in readers.items() if numbers - seen}

        await until(lambda: not missing(), lambda: f"these events are not delivered: {missing()}", self.actors)

    async def progress(self, count: int) -> None:
        """Waits until `count` new events are acknowledged, and have reached the consumer, the group and the queue."""
        self.is_sending = True
        first = self.publisher.sent
        await until(
            lambda: len(self.acknowledged(first)) >= count,
            lambda: (
                f"only {len(self.acknowledged(first))} of {self.publisher.sent - first} new events are acknowledged"
            ),
            self.actors,
        )
        await self.until_delivered(self.acknowledged(first))

    async def suspend(self, seconds: float) -> None:
        """Stops the main agent in the middle of its handlers, until the peer has taken over their events."""
        sleepers = [member for member in self.members if member.agent is self.main]
        for member in sleepers:
            member.permits = 0
        await until(lambda: all(member.held for member in sleepers), lambda: "a member gets no events", self.actors)
        self.publisher.send_numbered(KEYS)
        self.is_sending = False
        self.main.process.send_signal(signal.SIGSTOP)
        try:
            await asyncio.sleep(seconds)
            await until(
                lambda: all(Event.of(held).number in m.history.handled for m in sleepers for held in m.held),
                lambda: "the events of the suspended members did not move to the others",
                self.actors,
            )
        finally:
            self.main.process.send_signal(signal.SIGCONT)
        for member in sleepers:
            member.history.stopped.add(member.id)
            member.allow()

    async def check(self) -> list[Event]:
        """Stops sending, waits until all stored events are delivered, checks the invariants, and returns the events."""
        self.is_sending = False
        await self.publisher.settled()
        stored = await self.cluster.read(self.stream, self.acknowledged(self.first_number))
        expect = self.spec.get("expect", {})
        outcomes = {n: outcome for n, outcome in self.publisher.outcomes.items() if n >= self.first_number}
        check_publisher(outcomes, stored, may_fail=expect.get("failures", False))
        await self.until_delivered({event.number for event in stored})
        require(not any(actor.gaps for actor in self.actors), "a reader reported a gap")
        check_consumer([Event.of(report) for report in self.consumer.events], stored)
        may_repeat = expect.get("repeats", True)
        check_group(self.group.actions, may_repeat=may_repeat)
        check_queue(
            self.queue.actions,
            stopped=self.queue.stopped,
            is_ordered=True,
            may_repeat=may_repeat,
            counts_attempts=not self.spec.get("global"),
        )
        return stored

    async def recreate_stream(self) -> None:
        """Recreates the stream under the running actors. Only the consumer may end, because its cursor is void."""
        await self.check()
        await self.cluster.cli("stream", "delete", self.stream, "--yes")
        await self.cluster.create_stream(self.stream, self.spec["partitions"])
        self.first_number = self.publisher.sent
        self.group.actions.clear()
        self.queue.actions.clear()
        self.is_sending = True
        reason = (await self.consumer.ended()).get("reason")
        require(reason in ("STREAM_RECREATED", "STREAM_NOT_FOUND"), f"the consumer ended with {self.consumer.closed}")
        resumed = Consumer(self.main, "cursor", cursor=self.consumer.events[-1]["cursor"], **self.target)
        report = await resumed.ended()
        require(report.get("reason") == "STREAM_RECREATED", f"the old stream's cursor gave {report}")
        self.consumer = Consumer(self.main, **self.target)

    async def close(self) -> None:
        self.publisher.start_closing()
        await asyncio.gather(self.publisher.ended(), *(actor.close() for actor in [self.consumer, *self.members]))

    def abort(self) -> None:
        self.sender.cancel()
        for actor in self.actors:
            actor.start_closing()
