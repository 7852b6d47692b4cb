"""Leases events for a queue worker on the I/O thread, extends the leases, and settles the outcomes.

Invariants: at most `concurrency` handlers run at a time, not counting overdue ones, and none starts after `stop`. Every
leased event is settled, given back, or left to expire. A cancelled handler never acknowledges its event.
"""

# `proto._Request` exists only for type checkers, so annotations must not be evaluated.
from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable
from dataclasses import dataclass

from google.protobuf.message import Message

from . import proto
from ._clock import elapsed_time, running_time
from ._cluster import PROGRESS_TIMEOUT, Cluster, Retries
from ._runtime import GRACE_PERIOD, Resource, log
from ._subscription import report_stalls
from ._threads import Future, Wakeup
from .errors import ClosedError, MeridianError, check_range
from .events import Job, lane_of
from .reasons import Reason

# Starts a handler in the application. Returns its outcome, and a function that cancels it.
Launch = Callable[[Job[bytes]], tuple[Future[proto.Settlement], Callable[[], object]]]

_MAX_EVENTS_PER_CALL = 1000
_RECREATE_TIMEOUT = 60.0
# A stopping worker lets a new Receive call finish, because the events of a cancelled response would stay leased.
_RECEIVE_GRACE_PERIOD = 0.5


@dataclass(kw_only=True)
class WorkerConfig:
    concurrency: int = 10
    max_handling: float = 300
    lease: float | None = None
    name: str | None = None
    progress_timeout: float = PROGRESS_TIMEOUT

    def __post_init__(self) -> None:
        check_range("concurrency", self.concurrency, 1, 10_000)
        check_range("max_handling", self.max_handling, 0.001, float("inf"))
        check_range("progress_timeout", self.progress_timeout, 0.001, float("inf"))
        check_range("lease", 1 if self.lease is None else self.lease, 1, 12 * 3600)


def untried() -> proto.Settlement:
    return proto.Settlement(give_back=proto.GiveBack(delay_ms=0, untried=True))


def failed(reason: str) -> proto.Settlement:
    return proto.Settlement(give_back=proto.GiveBack(reason=reason))


class Leases(Resource):
    def __init__(self, cluster: Cluster, stream: str, queue: str, config: WorkerConfig) -> None:
        self._cluster, self._config = cluster, config
        self._request = proto.ReceiveRequest(
            stream=proto.StreamRef(stream=stream),
            group=queue,
            worker=config.name or socket.gethostname(),
            worker_id=os.urandom(16).hex(),
            wait_ms=20_000,
            lease_ms=int((config.lease or 0) * 1000),
        )
        self.is_stopping = self.is_closed = False
        self._task: asyncio.Task[None] | None = None
        self._jobs: set[asyncio.Task[None]] = set()
        self._running = 0
        self._unsent: list[tuple[proto.Settlement, asyncio.Future[str]]] = []
        self._can_receive, self._can_settle = Wakeup(), Wakeup()
        self._redirect: str | None = None
        self._failure: MeridianError | None = None
        cluster.add(self)

    def stop(self) -> None:
        self.is_stopping = True
        self._can_receive.set()

    async def shutdown(self, timeout: float | None) -> None:
        self.is_closed = True
        self.stop()
        if self._task and not (await asyncio.wait([self._task], timeout=timeout))[0]:
            self._task.cancel()
        self._cluster.resources.discard(self)

    async def run(self, launch: Launch) -> None:
        if self.is_closed:
            raise ClosedError("the worker is closed; create a new worker")
        if self._task:
            raise RuntimeError("a worker runs only once; create another worker")
        self._task = self._cluster.io.spawn(self._run(launch))
        await asyncio.wait([self._task])
        if not self._task.cancelled():
            self._task.result()
        if self._failure:
            raise self._failure

    async def _run(self, launch: Launch) -> None:
        settling = self._cluster.io.spawn(self._settle_all())
        try:
            try:
                self._request.stream.tenant = await self._cluster.tenant()
                await self._receive_all(launch)
            except MeridianError as error:
                self._failure = error
                self.stop()
            while self._running:
                await self._can_receive.wait()
            if self._jobs:
                await asyncio.wait(self._jobs, timeout=GRACE_PERIOD)
        finally:
            if self._jobs and not self._cluster.io.is_inherited:
                log.warning("queue %s will redeliver %d unsettled events", self._request.group, len(self._jobs))
            for task in (settling, *self._jobs):
                task.cancel()

    async def _call[M: Message](self, retries: Retries, request: proto._Request[M]) -> M | None:
        """Makes one attempt. After a transient error, it waits and returns None."""
        nodes = self._cluster.nodes
        node = nodes.pick(self._redirect)
        if isinstance(request, proto.ReceiveRequest):
            request.failed_over = node is not nodes.all[0]
        try:
            response = await self._cluster.attempt(node, request)
        except MeridianError as error:
            self._redirect = error.details.get("region")
            if error.reason == Reason.QUOTA_EXCEEDED:
                # Throttling does not count towards the timeout.
                retries.succeed(node)
            # Receive creates a missing queue, and a deleted stream may be recreated.
            is_gone = error.reason in (Reason.STREAM_NOT_FOUND, Reason.STREAM_RECREATED)
            may_return = is_gone and bool(self._request.region) and retries.failing_for < _RECREATE_TIMEOUT
            await retries.pause(node, error, retry=may_return or error.reason == Reason.GROUP_NOT_FOUND)
            return None
        retries.succeed(node)
        return response

    async def _receive_all(self, launch: Launch) -> None:
        retries, stalls = Retries(self._cluster, self._config.progress_timeout), set[str]()
        while not self.is_stopping:
            if (free := int(self._config.concurrency) - self._running) <= 0:
                await self._can_receive.wait()
                continue
            self._request.max_events, started_at = min(free, _MAX_EVENTS_PER_CALL), running_time()
            slept_before = elapsed_time() - started_at
            call = self._cluster.io.spawn(self._call(retries, self._request))
            call.add_done_callback(lambda _: self._can_receive.set())
            try:
                while not call.done() and not self.is_stopping:
                    await self._can_receive.wait()
                if not call.done():
                    await asyncio.wait([call], timeout=max(started_at + _RECEIVE_GRACE_PERIOD - running_time(), 0))
                if not call.done() or (response := call.result()) is None:
                    continue
            finally:
                call.cancel()
            self._request.region, stalls = response.region, report_stalls(stalls, list(response.stalled))
            # If the process slept, the response may have waited in the socket until its leases expired.
            is_stale = elapsed_time() - running_time() - slept_before > 0.5
            for leased in response.events:
                self._running += 1
                self._jobs.add(task := self._cluster.io.spawn(self._process(leased, launch, is_stale)))
                task.add_done_callback(self._jobs.discard)
            if not response.events and running_time() - started_at < 0.1:
                # Avoid a busy loop if the node does not long-poll.
                await asyncio.sleep(0.1)

    async def _process(self, leased: proto.LeasedEvent, launch: Launch, is_stale: bool) -> None:
        event = leased.event
        key, value = event.key if event.HasField("key") else None, event.value if event.HasField("value") else None
        headers = tuple((each.key, each.value if each.HasField("value") else None) for each in event.headers)
        job = Job(lane_of(leased.lane), event.offset, event.timestamp_ms, key, value, headers, leased.tries > 1)
        job.tries = leased.tries
        job.extend(self._config.max_handling)
        try:
            outcome = untried() if self.is_stopping or is_stale else await self._hold(leased, job, *launch(job))
        finally:
            self._running -= 1
            self._can_receive.set()
        # The node accepts an outcome even after the lease has expired, unless another worker has the event.
        outcome.lease = leased.lease
        if reason := await self._settle(outcome):
            log.warning("cannot settle offset %d of lane %s, so it may be repeated: %s", job.offset, job.lane, reason)

    async def _hold(
        self, leased: proto.LeasedEvent, job: Job[bytes], result: Future[proto.Settlement], cancel: Callable[[], object]
    ) -> proto.Settlement:
        """Extends a lease until its handler returns or is overdue. Cancels a handler that has lost its lease."""
        lease, renewed_at, sent_at = max(leased.lease_ms / 1000, 1), elapsed_time(), 0.0
        started_at = renewed_at
        extension: asyncio.Future[str] | None = None

        def cancel_handler() -> None:
            if not job.is_cancelled:
                job.is_cancelled = True
                cancel()

        try:
            while not await result.wait(min(lease / 10, 1, job._time_left())):
                if not job._time_left():
                    reason = f"the handler exceeded its time limit of {round(job._deadline - started_at, 2):g} s"
                    log.warning("abandoning the attempt at offset %d of lane %s: %s", job.offset, job.lane, reason)
                    cancel_handler()
                    return failed(reason)
                now = elapsed_time()
                if extension and extension.done():
                    renewed_at = {"": sent_at, Reason.LEASE_LOST: now - lease}.get(extension.result(), renewed_at)
                    extension = None
                if job.is_cancelled:
                    continue
                if now >= renewed_at + lease:
                    log.warning("cancelling the handler of offset %d of lane %s: lease lost", job.offset, job.lane)
                    cancel_handler()
                elif not extension and now >= renewed_at + lease / 3:
                    sent_at = now
                    extension = self._settle(proto.Settlement(lease=leased.lease, extend_ms=int(lease * 1000)))
        except asyncio.CancelledError:
            cancel_handler()
            raise
        outcome = result.result()
        return failed("the handler lost its lease") if job.is_cancelled and outcome.done else outcome

    def _settle(self, settlement: proto.Settlement) -> asyncio.Future[str]:
        """Queues a settlement. The result is the reason for its failure, or empty."""
        result: asyncio.Future[str] = self._cluster.io.loop.create_future()
        self._unsent.append((settlement, result))
        self._can_settle.set()
        return result

    async def _settle_all(self) -> None:
        retries, base = Retries(self._cluster, self._config.progress_timeout), self._request
        while True:
            if not (due := self._unsent[:_MAX_EVENTS_PER_CALL]):
                await self._can_settle.wait()
                continue
            request = proto.SettleRequest(stream=base.stream, group=base.group, region=base.region)
            request.settlements.extend(settlement for settlement, _ in due)
            try:
                if (response := await self._call(retries, request)) is None:
                    continue
                reasons = [each.error.reason for each in response.leases]
            except MeridianError as error:
                self._failure, reasons = self._failure or error, [error.reason] * len(due)
                self.stop()
            del self._unsent[: len(due)]
            for (_, result), reason in zip(due, reasons, strict=False):
                if not result.done():
                    result.set_result(reason)
