"""The queue worker, which runs the application's handler for each leased event."""

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, TypedDict

from . import _tracing, proto
from ._cluster import Cluster
from ._handle import AsyncHandle, BlockingHandle, blocks_close
from ._leases import Leases, WorkerConfig, failed, untried
from ._registry import Decoder
from ._runtime import GRACE_PERIOD, Waiter, drive, log
from ._threads import Future, ThreadPool, call_soon
from .errors import DecodeError
from .events import Job
from .schemas import Schema

_MAX_RETRY_DELAY = 900
# Seconds for which `run` lets cancelled handlers clean up before it returns.
_CLEANUP_TIMEOUT = 1.0
_Handler = Callable[[Job[Any]], object]
_Started = tuple[Future[proto.Settlement], Callable[[], object]]


class WorkerOptions(TypedDict, total=False):
    """The keyword arguments of `Client.queue_worker`. Times are in seconds."""

    concurrency: int
    """The maximum number of handlers that run at a time. Defaults to 10."""
    max_handling: float
    """The time limit for one event. The attempt then fails, and its handler is abandoned. Defaults to 300."""
    lease: float | None
    """How long the events of a crashed worker wait until they are redelivered. Defaults to the queue's setting."""
    name: str | None
    """Shows operators who holds a lease. Defaults to the hostname."""
    progress_timeout: float
    """How long the worker retries while no node serves it. Defaults to 120."""


class Retry(Exception):
    """A handler raises this to retry its event, after `after` seconds (at most 900) or the queue's backoff."""

    def __init__(self, reason: str = "retry requested", after: float | None = None) -> None:
        super().__init__(reason)
        self.delay_ms = None if after is None else int(min(max(after, 0), _MAX_RETRY_DELAY) * 1000)


class Reject(Exception):
    """A handler raises this to move its event to the dead-letter queue without retries."""


def _outcome_of(job: Job[Any], error: BaseException, queue: str) -> proto.Settlement:
    text = str(error) if isinstance(error, Retry | Reject | DecodeError) else repr(error)
    reason = text.encode(errors="replace")[:1000].decode(errors="ignore")
    if isinstance(error, Reject | DecodeError):
        return proto.Settlement(reject=reason or "rejected")
    if not isinstance(error, Retry | asyncio.CancelledError):
        message = "attempt %d at offset %d of lane %s failed in %s"
        log.error(message, job.tries, job.offset, job.lane, queue, exc_info=error)
    return proto.Settlement(give_back=proto.GiveBack(reason=reason, delay_ms=getattr(error, "delay_ms", None)))


class AsyncQueueWorker[T = bytes](AsyncHandle):
    """Processes the events of a work queue, and extends their leases while handlers run."""

    def __init__(
        self, cluster: Cluster, waiter: Waiter, stream: str, schema: Schema[T] | None, queue: str, config: WorkerConfig
    ) -> None:
        self._waiter, self._name = waiter, f"queue {queue} of stream {stream}"
        self._decoder = Decoder(cluster, waiter, stream, schema) if schema else None
        self._resource = self._leases = Leases(cluster, stream, queue, config)
        self._tasks: set[asyncio.Task[proto.Settlement]] = set()
        # An idle task that detects when the application cancels all tasks, which a handler could hide by returning.
        self._sentinel: asyncio.Task[object] | None = None

    def stop(self) -> None:
        """Makes `run` return once the running handlers have finished. Any thread or signal handler can call it."""
        self._leases.is_stopping = True
        if not self._waiter.io.is_inherited:
            call_soon(self._waiter.io.loop, self._leases.stop)

    async def run(self, handler: Callable[[Job[T]], Awaitable[object]]) -> None:
        """Runs the handler in a task for each event, until `stop`. Creates the queue if it does not exist.

        If the handler returns, the event is acknowledged. If it raises, the event is retried: see `Retry` and `Reject`.
        It is also retried if the handler is overdue or was cancelled, whatever the handler then does.
        After a cancellation or Ctrl-C, running handlers have 10 s to finish.
        """
        loop = asyncio.get_running_loop()
        try:
            await self._run(handler, partial(self._start_task, loop, handler))
        finally:
            if self._tasks and loop.is_running():
                await asyncio.wait(self._tasks, timeout=_CLEANUP_TIMEOUT)

    async def _run(self, handler: _Handler, launch: Callable[[Job[Any]], _Started]) -> None:
        if not callable(handler):
            raise TypeError(f"invalid handler: expected a function, got {type(handler).__name__}")
        running, _ = self._waiter.io.submit(self._leases.run(launch))
        try:
            await self._waiter.wait(running)
        except KeyboardInterrupt, SystemExit, asyncio.CancelledError:
            self.stop()
            await self.close(GRACE_PERIOD)
            raise
        running.result()

    @blocks_close("a handler cannot close its own worker or client, which would wait for it; call worker.stop()")
    async def _handle(self, handler: _Handler, job: Job[Any]) -> proto.Settlement:
        try:
            if self._decoder:
                job.value = await self._decoder.decode(job)
            with _tracing.attach(job.headers):
                await self._call_back(handler, job)
        except BaseException as error:
            if isinstance(error, KeyboardInterrupt | SystemExit | GeneratorExit) and not self._waiter.is_blocking:
                raise
            return _outcome_of(job, error, self._name)
        return proto.Settlement(done=True)

    def _start_task(self, loop: asyncio.AbstractEventLoop, handler: _Handler, job: Job[Any]) -> _Started:
        outcome: Future[proto.Settlement] = Future()
        tasks: list[asyncio.Task[proto.Settlement]] = []

        def start() -> None:
            if not self._sentinel or self._sentinel.done():
                self._sentinel = loop.create_task(asyncio.Event().wait())
            tasks.append(loop.create_task(self._handle(handler, job)))
            self._tasks.add(tasks[0])
            tasks[0].add_done_callback(partial(finish, self._sentinel))

        def finish(sentinel: asyncio.Task[object], task: asyncio.Task[proto.Settlement]) -> None:
            result = untried() if task.cancelled() or task.exception() else task.result()
            outcome.set_result(failed("the handler was cancelled") if result.done and sentinel.done() else result)
            self._tasks.discard(task)
            if not self._tasks and self._sentinel:
                self._sentinel.cancel()
                self._sentinel = None

        def abandon() -> None:
            tasks[0].cancel()
            # Otherwise `asyncio.run` would wait for a handler that ignores cancellations. See "Extending asyncio".
            asyncio._unregister_task(tasks[0])

        if not call_soon(loop, start):
            self.stop()
            outcome.set_result(untried())
        return outcome, partial(call_soon, loop, abandon)

    def _start_thread(self, threads: ThreadPool[proto.Settlement], handler: _Handler, job: Job[Any]) -> _Started:
        try:
            outcome = threads.submit(lambda: drive(self._handle(handler, job)))
        except RuntimeError:
            # `run` has ended, or the interpreter is exiting.
            self.stop()
            outcome = Future()
            outcome.set_result(untried())
        return outcome, lambda: None


class QueueWorker[T = bytes](BlockingHandle[AsyncQueueWorker[T]]):
    """The blocking form of `AsyncQueueWorker`."""

    def stop(self) -> None:
        """Makes `run` return once the running handlers have finished. Any thread or signal handler can call it."""
        self._inner.stop()

    def run(self, handler: Callable[[Job[T]], object]) -> None:
        """Like `AsyncQueueWorker.run`, but runs the handler in a pool of threads, or of greenlets under gevent."""
        if inspect.iscoroutinefunction(handler):
            raise TypeError("the blocking Client cannot run an async handler; use AsyncClient")
        threads: ThreadPool[proto.Settlement] = ThreadPool("meridian-handler")
        try:
            drive(self._inner._run(handler, partial(self._inner._start_thread, threads, handler)))
        finally:
            threads.close()
