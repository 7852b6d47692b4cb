"""Checks that clients choose the same partitions, read each other's events, and resume from each other's cursors."""

import asyncio
import json
from collections.abc import Callable, Coroutine
from typing import Any

from .agents import SDK, Agent, Consumer, Publisher, until
from .cluster import Cluster
from .events import Failure, Json, Position, require

STREAM = "interop"
PARTITIONS = 16
CODECS = ("none", "gzip", "snappy", "lz4", "zstd")
CONTENT = ("key", "value", "headers", "time_ms")
# Two events of events.json have this timestamp or a later one.
START_TIME_MS = 1_766_586_400_000


def load_events() -> list[Json]:
    rows = json.loads((SDK / "vectors/events.json").read_text())
    events = [{**row, "time_ms": row.pop("timestamp_ms")} for row in rows]
    events = [{name: event[name] for name in CONTENT} for event in events]
    # The value spans several blocks of LZ4 and Snappy, and the header name is outside the Basic Multilingual Plane.
    large = {"key": "00ff80", "value": bytes(range(256)).hex() * 260, "headers": [["🚀", "ff00"]]}
    return [*events, {**large, "time_ms": START_TIME_MS + 1}]


def load_partitions() -> dict[str, int]:
    rows = json.loads((SDK / "vectors/go.json").read_text())["partitions"]
    return {row["key"]: dict(row["among"])[PARTITIONS] for row in rows}


class Interop:
    def __init__(self, cluster: Cluster) -> None:
        self.target = {"endpoints": cluster.endpoints("us"), "stream": STREAM}
        self.stored: dict[Position, Json] = {}
        self.writers: dict[Position, str] = {}
        self.cursors: dict[str, tuple[str, set[Position]]] = {}
        """Each client's cursor near the end of the stream, and the events after it."""

    async def write(self, client: str, agent: Agent) -> None:
        events, partitions = load_events(), load_partitions()
        for codec in CODECS:
            publisher = Publisher(agent, compression=codec, **self.target)
            try:
                await publisher.ready()
            except Failure:
                if codec != "none" and (publisher.closed or {}).get("reason") == "UNSUPPORTED_CODEC":
                    continue
                raise
            for event in events:
                publisher.send(**event)
            # `close` must flush.
            await publisher.close()
            await publisher.acknowledged()
            for number, event in enumerate(events):
                position = Position.of(publisher.outcomes[number])
                require(position not in self.stored, f"two events were acknowledged at {position}")
                self.stored[position], self.writers[position] = event, f"event {number} of {client} with {codec}"
                expected = partitions.get(event["key"], position.partition)
                require(position.partition == expected, f"key {event['key']} went to {position}, not to {expected}")

    async def read(self, client: str, agent: Agent) -> None:
        consumer = Consumer(agent, **self.target)
        await until(
            lambda: self.stored.keys() <= set(map(Position.of, consumer.events)),
            lambda: f"the consumer has only {len(consumer.events)} of {len(self.stored)} events",
            [consumer],
        )
        await consumer.close()
        self.compare(consumer, set(self.stored), "from the start")
        before, *after = consumer.events[-25:]
        self.cursors[client] = before["cursor"], set(map(Position.of, after)) & self.stored.keys()

    async def resume(self, _: str, agent: Agent) -> None:
        for owner, (cursor, expected) in self.cursors.items():
            consumer = Consumer(agent, "cursor", cursor=cursor, until_caught_up=True, **self.target)
            await consumer.ended()
            await consumer.close()
            self.compare(consumer, expected, f"from the cursor of {owner}")
        consumer = Consumer(agent, "time", time_ms=START_TIME_MS, until_caught_up=True, **self.target)
        await consumer.ended()
        await consumer.close()
        recent = {position for position, event in self.stored.items() if event["time_ms"] >= START_TIME_MS}
        self.compare(consumer, recent, "from a time")

    def compare(self, consumer: Consumer, expected: set[Position], start: str) -> None:
        # A client that failed to write can leave events that nobody recorded.
        reports = [report for report in consumer.events if Position.of(report) in self.stored]
        positions = sorted(map(Position.of, reports))
        require(positions == sorted(expected), f"{start}, got {len(positions)} events instead of these {len(expected)}")
        for report in reports:
            position = Position.of(report)
            for name in CONTENT:
                if report[name] != (sent := self.stored[position][name]):
                    raise Failure(f"{self.writers[position]} has {name} {report[name]!r:.200}, not {sent!r:.200}")


async def run_interop(cluster: Cluster, agents: dict[str, Agent]) -> dict[str, Exception | None]:
    await cluster.create_stream(STREAM, PARTITIONS)
    interop = Interop(cluster)
    failures: dict[str, Exception | None] = dict.fromkeys(agents)

    async def attempt(phase: Callable[[str, Agent], Coroutine[Any, Any, None]], client: str) -> None:
        try:
            await phase(client, agents[client])
        except Failure as failure:
            failures[client] = failure

    for phase in (interop.write, interop.read, interop.resume):
        await asyncio.gather(*(attempt(phase, client) for client in agents if not failures[client]))
    return failures
