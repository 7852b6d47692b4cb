"""Defines one run of a rule for one client, and the steps that rules share."""

import contextlib
from collections.abc import Callable, Coroutine
from typing import Any

from ..agents import Actor, Agent, Client, Publisher, until
from ..cluster import GROUP, Cluster
from ..events import Event, Json, require

Rule = Callable[["Trial"], Coroutine[Any, Any, None]]
RULES: dict[str, Rule] = {}


def rule(function: Rule) -> Rule:
    RULES[function.__name__.replace("_", "-")] = function
    return function


class Reader(Actor):
    """A consumer, group member or worker whose events the rule takes one at a time."""

    taken = 0

    async def next(self) -> Json:
        await until(lambda: len(self.events) > self.taken, lambda: f"{self.id} got only {self.taken} events", [self])
        self.taken += 1
        return self.events[self.taken - 1]

    async def expect(self, number: int, outcome: str | None = "ok", **fields: object) -> Json:
        """Takes the next event, checks its number and fields, and finishes it unless `outcome` is None."""
        report = await self.next()
        found = {"number": Event.of(report).number, **{name: report.get(name) for name in fields}}
        require(found == {"number": number, **fields}, f"expected event {number} with {fields}, but got {found}")
        if outcome:
            self.finish(report, outcome)
        return report

    def finish(self, report: Json, outcome: str = "ok") -> None:
        if "n" in report:
            self.command("finish", n=report["n"], outcome=outcome)

    def abandon(self) -> None:
        self.start_closing()
        for report in self.events:
            self.finish(report)


class Trial:
    """Has its own stream, which the rule creates."""

    def __init__(self, stream: str, cluster: Cluster, client: Client, agent: Agent) -> None:
        self.stream, self.cluster, self.client, self.agent = stream, cluster, client, agent
        self.target: Json = {"endpoints": cluster.endpoints("us"), "stream": stream}
        self.cleanup = contextlib.AsyncExitStack()
        self.publisher: Publisher | None = None

    async def run(self, function: Rule) -> None:
        async with self.cleanup:
            await function(self)

    async def start_publisher(self, **fields: Any) -> Publisher:
        self.publisher = Publisher(self.agent, **{**self.target, **fields})
        self.cleanup.callback(self.publisher.start_closing)
        await self.publisher.ready()
        return self.publisher

    async def create(self, events: int = 0, partitions: int = 1, queue: Json | None = None) -> None:
        await self.cluster.create_stream(self.stream, partitions)
        if queue is not None:
            await self.cluster.create_queue(self.stream, GROUP, {"retry_after_ms": 100, **queue})
        if events:
            await self.publish(events, partitions)

    async def publish(self, events: int, partitions: int = 1) -> None:
        publisher = self.publisher or await self.start_publisher()
        for _ in range(events):
            publisher.send_numbered(partitions=partitions)
        await publisher.acknowledged()

    def reader(self, op: str, **fields: Any) -> Reader:
        defaults: Json = {
            "consumer": {"from": "start"},
            "group": {"group": GROUP},
            "worker": {"group": GROUP, "concurrency": 1},
        }
        reader = Reader(self.agent, op, **{**self.target, **defaults[op], **fields})
        self.cleanup.callback(reader.abandon)
        return reader

    def start_call(self, call: str, **fields: Any) -> Actor:
        return Actor(self.agent, "admin", call=call, **{**self.target, "group": GROUP, **fields})

    async def call(self, call: str, **fields: Any) -> Json:
        actor = self.start_call(call, **fields)
        closed = await actor.ended()
        require(actor.reports["result"] and not closed.get("message"), f"{call} failed: {closed}")
        return actor.reports["result"][0]

    async def expect_refused(self, reasons: dict[int, str]) -> None:
        """Checks that exactly these events fail, with these reasons, and that the others are stored once, in order."""
        assert self.publisher
        await self.publisher.settled()
        nacks = {n: each for n, each in self.publisher.outcomes.items() if each["op"] == "nack"}
        found = {n: (each["reason"], each["may_be_stored"]) for n, each in nacks.items()}
        require(found == {n: (reason, False) for n, reason in reasons.items()}, f"expected {reasons}, but got {nacks}")
        accepted = [n for n in range(self.publisher.sent) if n not in reasons]
        stored = [event.number for event in await self.cluster.read(self.stream, accepted)]
        require(stored == accepted, f"the stream has the events {stored}, not {accepted}")

    async def expect_dead_letters(self, numbers: list[int]) -> None:
        found = [event.number for event in await self.cluster.read_dead_letters(self.stream, numbers)]
        require(found == numbers, f"the dead letters are {found}, not {numbers}")
