"""The conformance agent: drives the client from JSON lines. See services/sdk/conformance/README.md."""

import asyncio
import itertools
import json
import logging
import os
import sys
import threading
from contextlib import AsyncExitStack, suppress
from datetime import UTC, datetime
from functools import partial

from meridian_sdk import AsyncClient, PublishError, Reject

shared_clients = {}


class HandlerError(Exception):
    """The application's failure in the loop of a group member."""


def from_hex(text):
    return None if text is None else bytes.fromhex(text)


def to_hex(data):
    return None if data is None else data.hex()


def to_time(milliseconds):
    return None if milliseconds is None else datetime.fromtimestamp(milliseconds / 1000, UTC)


def position(place):
    return {"region": place.lane.region, "partition": place.lane.partition, "offset": str(place.offset)}


def failure(error):
    return {"reason": getattr(error, "reason", ""), "message": str(error) or repr(error)}


class Actor:
    """A publisher, consumer, group member, worker or administration call."""

    def __init__(self, command):
        self.command, self.stream = command, command["stream"]
        self.sends, self.deliveries, self.numbers = asyncio.Queue(), {}, itertools.count()
        self.is_closing, self.stop, self.resume = False, lambda: None, lambda: None
        self.jobs, self.flushes = {}, set()
        self.task = asyncio.create_task(self.run())

    def report(self, op, **fields):
        print(json.dumps({"op": op, "id": self.command["id"], **fields}), flush=True)

    def options(self, *names):
        return {name: self.command[name] for name in names if self.command.get(name) is not None}

    def seconds(self, **names):
        """Maps the client's options to those of the command's fields in milliseconds that are present."""
        return {option: self.command[field] / 1000 for option, field in names.items() if self.command.get(field)}

    def reader_options(self):
        policy = self.command.get("on_gap")
        options = {None: {"on_gap": self.report_gap}, "default": {}}.get(policy, {"gap_policy": policy})
        options |= {"filter": self.command.get("filter"), "on_filter_failure": self.report_filter_failure}
        return options | self.seconds(progress_timeout="outage_ms", session_timeout="session_ms")

    def receive(self, command):
        if command["op"] in ("send", "flush"):
            self.sends.put_nowait(command)
        elif command["op"] == "resume":
            self.resume()
        elif command["op"] == "extend":
            if job := self.jobs.get(command["n"]):
                job.extend(command["ms"] / 1000)
        elif command["op"] == "close":
            self.is_closing = True
            self.stop()
        elif (outcome := self.deliveries.pop(command["n"], None)) and not outcome.done():
            outcome.set_result(command["outcome"])

    def on_close(self, stop):
        self.stop = stop
        if self.is_closing:
            stop()

    async def run(self):
        try:
            endpoints = list(itertools.chain(*self.command["endpoints"]))
            create = partial(AsyncClient, endpoints, **self.options("ca_file", "api_key_file"))
            async with AsyncExitStack() as stack:
                if name := self.command.get("client"):
                    client = shared_clients[name] = shared_clients.get(name) or create()
                else:
                    client = await stack.enter_async_context(create())
                await getattr(self, self.command["op"])(client)
        except Exception as error:
            self.report("closed", **failure(error))
        else:
            self.report("closed")

    def report_event(self, event, **fields):
        headers = [[name, to_hex(value)] for name, value in event.headers]
        content = {"key": to_hex(event.key), "value": to_hex(event.value), "headers": headers}
        self.report("event", **position(event), **content, time_ms=event.timestamp_ms, **fields)

    def report_gap(self, _):
        self.report("gap")

    def report_filter_failure(self, failure):
        lane, offsets = failure.lane, [str(offset) for offset in failure.offsets]
        self.report(
            "filter_failure", region=lane.region, partition=lane.partition, offsets=offsets, message=failure.reason
        )

    def report_outcome(self, n, get_ack):
        try:
            self.report("ack", n=n, **position(ack := get_ack()), duplicate=ack.duplicate)
        except PublishError as error:
            self.report("nack", n=n, may_be_stored=error.may_be_stored, **failure(error))

    async def deliver(self, event, **fields):
        self.deliveries[n := next(self.numbers)] = outcome = asyncio.get_running_loop().create_future()
        self.jobs[n] = event
        self.report_event(event, n=n, **fields)
        while self.command.get("when_overdue") == "hang" and not outcome.done():
            with suppress(asyncio.CancelledError):
                await asyncio.shield(outcome)
        try:
            return await outcome
        except asyncio.CancelledError:
            if self.command.get("when_overdue") != "return":
                raise
            return "ok"
        finally:
            del self.jobs[n]

    async def flush(self, publisher):
        # Failures have been reported as `nack`.
        with suppress(PublishError):
            await publisher.flush()
        self.report("flushed")

    async def publisher(self, client):
        options = self.options("compression", "repeat_elsewhere", "regions")
        async with client.publisher(self.stream, **options) as publisher:
            self.report("ready")
            self.on_close(partial(self.sends.put_nowait, None))
            while send := await self.sends.get():
                if send["op"] == "flush":
                    self.flushes.add(asyncio.create_task(self.flush(publisher)))
                    continue
                try:
                    delivery = await publisher.send(
                        from_hex(send["value"]),
                        key=from_hex(send["key"]),
                        headers=[(name, from_hex(value)) for name, value in send["headers"]],
                        timestamp_ms=send.get("time_ms"),
                        partition=send.get("partition"),
                        idempotency_key=send.get("idempotency_key"),
                        deliver_at=to_time(send.get("deliver_at_ms")),
                    )
                except PublishError as error:
                    self.report("nack", n=send["n"], may_be_stored=error.may_be_stored, **failure(error))
                else:
                    delivery.add_done_callback(lambda done, n=send["n"]: self.report_outcome(n, done.result))

    async def consumer(self, client):
        options = self.options("cursor", "until_caught_up")
        if self.command["from"] == "time":
            options["start"] = to_time(self.command["time_ms"])
        elif self.command["from"] == "end":
            options["start"] = "latest"
        async with client.consumer(self.stream, **self.reader_options(), **options) as consumer:
            self.on_close(consumer.stop)
            async for event in consumer:
                self.report_event(event, cursor=consumer.cursor)

    async def poll(self, member):
        while not member.has_ended:
            if event := await member.poll(self.command["poll_ms"] / 1000):
                yield event
            elif not member.has_ended:
                self.report("idle")

    async def group(self, client):
        options = self.reader_options() | ({"scope": "global"} if self.command.get("global") else {})
        if self.command.get("manual_commit"):
            options["commit_every"] = None
        with suppress(HandlerError):
            async with client.group_consumer(self.stream, self.command["group"], **options) as member:
                self.on_close(member.stop)
                self.resume = member.resume
                async for event in self.poll(member) if self.command.get("poll_ms") else member:
                    match await self.deliver(event, may_be_repeated=event.may_be_repeated):
                        case "fail":
                            raise HandlerError
                        case "commit":
                            await member.commit(event)
                        case "pause":
                            member.pause()

    async def worker(self, client):
        async def handle(job):
            outcome = await self.deliver(job, tries=job.tries)
            if outcome != "ok":
                raise (Reject if outcome == "reject" else RuntimeError)("the driver failed the event")

        options = self.options("concurrency") | self.seconds(
            max_handling="max_handling_ms", progress_timeout="outage_ms"
        )
        async with client.queue_worker(self.stream, self.command["group"], **options) as worker:
            self.on_close(worker.stop)
            await worker.run(handle)

    async def admin(self, client):
        call = partial(getattr(client, self.command["call"]), self.stream, **self.seconds(timeout="timeout_ms"))
        group, result = self.command.get("group"), {}
        match self.command["call"]:
            case "ensure_stream":
                result["partitions"] = (await call(**self.options("partitions", "retention_ms"))).settings.partitions
            case "put_queue":
                await call(group, **self.options("max_tries", "filter"))
            case "redrive":
                result["count"] = (await call(group)).redriven
            case "group_lag":
                result["lag"] = (await call(group)).events
            case "reset_group":
                await call(group)
        self.report("result", **result)


async def main():
    loop, lines, actors = asyncio.get_running_loop(), asyncio.Queue(), {}

    def read_commands():
        for line in sys.stdin.buffer:
            loop.call_soon_threadsafe(lines.put_nowait, line)
        os._exit(0)

    threading.Thread(target=read_commands, daemon=True).start()
    while command := json.loads(await lines.get()):
        if "stream" in command:
            actors[command["id"]] = Actor(command)
        else:
            actors[command["id"]].receive(command)


if __name__ == "__main__":
    logging.basicConfig(format="%(created).3f %(levelname)s %(message)s")
    asyncio.run(main())
