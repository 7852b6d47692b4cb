"""Builds and controls agents, and the publishers, consumers, members and workers inside them."""

import asyncio
import contextlib
import itertools
import json
import os
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

from .events import Failure, Json, require
from .processes import Process, output_of

SDK = Path(__file__).resolve().parents[2]
CLIENTS = ("rust", "go", "python", "typescript", "java")
BUILD_TIMEOUT = 3600
STEP_TIMEOUT = int(os.environ.get("MERIDIAN_STEP_TIMEOUT", "60"))
POLL_INTERVAL = 0.05


async def build_agent(client: str) -> list[str] | None:
    """Returns the command line of a client's agent, or None if this machine cannot build it."""
    if path := os.environ.get(f"MERIDIAN_AGENT_{client.upper()}"):
        return [path]
    if client == "rust":
        build = ["cargo", "build", "--locked", "--example", "conformance_agent"]
        # The packages of `make test`, whose features and build this then shares.
        build += ["--workspace", "--exclude", "meridian-benches", "--exclude", "meridian-tidy"]
        options = ["--manifest-path", str(SDK / "rust/Cargo.toml"), "--message-format", "json-render-diagnostics"]
        messages = map(json.loads, (await output_of(build + options, BUILD_TIMEOUT)).splitlines())
        return [message["executable"] for message in messages if message.get("executable")]
    script = Path(os.environ.get("MERIDIAN_AGENT_SOURCES", SDK), client, "test.sh")
    last_line = (await output_of([str(script), "agent"], BUILD_TIMEOUT)).splitlines()[-1]
    if last_line.startswith("SKIPPED"):
        print(last_line)
        return None
    return list(json.loads(last_line))


class Agent:
    """A running agent process. Its log has its stderr, and all commands and reports."""

    def __init__(self, process: Process, log: Path) -> None:
        self.process = process
        self.actors: dict[str, Actor] = {}
        self.unwritten = bytearray()
        self.transcript = log.open("a", buffering=1)
        self.reader = asyncio.create_task(self.read_reports())

    def write(self, command: Json) -> None:
        line = json.dumps(command, ensure_ascii=False)
        self.log(">", line)
        if not self.unwritten:
            asyncio.get_running_loop().call_soon(self.flush)
        self.unwritten += line.encode() + b"\n"

    def flush(self) -> None:
        """Writes a step's commands at once, so that a client with one batch in flight puts its events in that batch."""
        stdin = self.process.child.stdin
        assert stdin
        if not self.reader.done() and not stdin.is_closing():
            stdin.write(bytes(self.unwritten))
        self.unwritten.clear()

    def log(self, direction: str, line: str) -> None:
        print(f"{time.time():.3f} {direction} {line[:500]}", file=self.transcript)

    async def read_reports(self) -> None:
        assert self.process.child.stdout
        async for line in self.process.child.stdout:
            self.log("<", line.decode().rstrip())
            report = json.loads(line)
            self.actors[report["id"]].receive(report)


class Client:
    """One of the clients under test."""

    def __init__(self, name: str, command: list[str], logs: Path) -> None:
        self.name, self.command, self.logs = name, command, logs

    @contextlib.asynccontextmanager
    async def start_agent(self, label: str, variables: Mapping[str, str] | None = None) -> AsyncIterator[Agent]:
        log = self.logs / f"{self.name}-{label}.log"
        agent = Agent(await Process.start(self.command, log, pipe_stdout=True, variables=variables), log)
        try:
            yield agent
        finally:
            await agent.process.kill()
            await asyncio.gather(agent.reader, return_exceptions=True)
            agent.transcript.close()


class Actor:
    """A publisher, consumer, group member, worker or administration call."""

    ids = itertools.count()

    def __init__(self, agent: Agent, op: str, **fields: Any) -> None:
        self.agent, self.id = agent, f"{op}-{next(self.ids)}"
        self.events: list[Json] = []
        self.reports: defaultdict[str, list[Json]] = defaultdict(list)
        self.gaps = 0
        self.closed: Json | None = None
        self.is_closing = False
        agent.actors[self.id] = self
        self.command(op, **fields)

    def command(self, op: str, **fields: Any) -> None:
        self.agent.write({"op": op, "id": self.id, **fields})

    def receive(self, report: Json) -> None:
        require(self.closed is None, f"{self.id} sent a report after `closed`: {report}")
        match report["op"]:
            case "event":
                self.events.append(report)
            case "gap":
                self.gaps += 1
            case "flushed" | "idle" | "result" | "filter_failure":
                self.reports[report["op"]].append(report)
            case "closed":
                self.closed = report
            case _:
                raise Failure(f"unexpected report {report}")

    def start_closing(self) -> None:
        if not self.is_closing and self.closed is None:
            self.is_closing = True
            self.command("close")

    async def ended(self, gives_up: Callable[[], bool] = lambda: False) -> Json:
        """Waits for the report `closed`. Returns an empty report if `gives_up` becomes true first."""
        await until(lambda: self.closed or self.agent.reader.done() or gives_up(), lambda: f"{self.id} did not end")
        if self.closed is None:
            self.require_running()
        return self.closed or {}

    async def close(self) -> None:
        self.start_closing()
        report = await self.ended()
        require(not report.get("message"), f"{self.id} ended with an error: {report}")

    def require_running(self) -> None:
        require(self.closed is None, f"{self.id} ended: {self.closed}")
        if self.agent.reader.done():
            raise Failure(f"the agent of {self.id} stopped: {self.agent.reader.exception() or 'it exited'}")


class Consumer(Actor):
    def __init__(self, agent: Agent, start: str = "start", /, **fields: Any) -> None:
        super().__init__(agent, "consumer", **{"from": start}, **fields)


class Publisher(Actor):
    def __init__(self, agent: Agent, **fields: Any) -> None:
        super().__init__(agent, "publisher", **fields)
        self.is_ready = False
        self.sent = 0
        self.outcomes: dict[int, Json] = {}

    def receive(self, report: Json) -> None:
        if report["op"] == "ready":
            self.is_ready = True
        elif report["op"] in ("ack", "nack"):
            require(report["n"] not in self.outcomes, f"event {report['n']} has two outcomes")
            self.outcomes[report["n"]] = report
        else:
            super().receive(report)

    async def ready(self) -> None:
        await until(lambda: self.is_ready, lambda: f"{self.id} is not ready", [self])

    def send(self, **fields: Any) -> None:
        self.command("send", **{"n": self.sent, "key": None, "headers": [], **fields})
        self.sent += 1

    def send_numbered(self, keys: int = 0, partitions: int = 1, **fields: Any) -> None:
        """Sends the next numbered event, with one of `keys` keys, or else to one of `partitions` partitions."""
        value = str(self.sent).encode().hex()
        if keys:
            self.send(value=value, key=f"k{self.sent % keys}".encode().hex(), **fields)
        else:
            self.send(value=value, partition=self.sent % partitions, **fields)

    async def settled(self) -> None:
        """Waits until every event has an outcome."""
        await until(
            lambda: len(self.outcomes) == self.sent,
            lambda: f"these events have no outcome: {abbreviate(set(range(self.sent)) - self.outcomes.keys())}",
            [self],
        )

    async def acknowledged(self) -> None:
        await self.settled()
        for outcome in self.outcomes.values():
            require(outcome["op"] == "ack", f"an event failed: {outcome}")


async def until(condition: Callable[[], object], problem: Callable[[], str], actors: Iterable[Actor] = ()) -> None:
    """Waits for a condition. Fails at once if one of the actors ends."""
    deadline = time.monotonic() + STEP_TIMEOUT
    while not condition():
        for actor in actors:
            actor.require_running()
        if time.monotonic() > deadline:
            raise Failure(f"after {STEP_TIMEOUT} s, {problem()}")
        await asyncio.sleep(POLL_INTERVAL)


def abbreviate(numbers: Iterable[int]) -> str:
    ordered = sorted(numbers)
    return f"{ordered[:10]}" + (f" and {len(ordered) - 10} more" if len(ordered) > 10 else "")
