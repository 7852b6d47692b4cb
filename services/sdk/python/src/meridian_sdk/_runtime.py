"""The I/O thread, and the two ways in which an application waits for it.

All network I/O runs on one event loop in a background thread, so a blocked application cannot delay a heartbeat. The
public operations are coroutines that run in the caller's thread and wait only through `Waiter`. A blocking `Waiter`
never suspends them, which lets `drive` run them without an event loop.
"""

import asyncio
import atexit
import logging
import os
import selectors
import socket
import sys
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from typing import Any

from ._clock import TICK_INTERVAL, Deadline, running_time
from ._threads import (
    Future,
    WorkQueue,
    native_lock,
    run_in_native_thread,
    start_native_thread,
    thread_starter,
    unpatched,
)
from .errors import ClosedError

log = logging.getLogger("meridian_sdk")

# Seconds for which a shutdown continues after Ctrl-C or a cancellation, and at interpreter exit.
GRACE_PERIOD = 10.0
_IS_CALLBACK_THREAD = ContextVar("is_callback_thread", default=False)


class Resource(ABC):
    """The part of a client, publisher, consumer or worker that lives on the I/O thread."""

    closes_last = False

    def owns(self, other: Resource) -> bool:
        """Whether shutting this resource down waits for the other one."""
        return other is self

    @abstractmethod
    async def shutdown(self, timeout: float | None) -> None:
        """Finishes pending work and stops. Runs on the I/O thread, and may be called repeatedly."""


class _EventLoop(asyncio.SelectorEventLoop):
    """An event loop that avoids gevent's selectors and threads, which work only while a hub runs."""

    def __init__(self) -> None:
        if hasattr(selectors, "PollSelector"):
            # Unlike epoll and kqueue, poll has no kernel state that a forked child would share.
            members = {"_selector_cls": staticmethod(unpatched("select", "poll"))}
            super().__init__(type("PollSelector", (selectors.PollSelector,), members)())
        else:
            super().__init__(selectors.SelectSelector())

    async def getaddrinfo(self, host: Any, port: Any, **options: Any) -> Any:
        resolve = partial(unpatched("socket", "getaddrinfo"), host, port, **options)
        with suppress(OSError):
            return resolve(flags=socket.AI_NUMERICHOST)
        try:
            addresses = run_in_native_thread("meridian-resolver", resolve)
        except RuntimeError:
            # The interpreter is exiting, and starts no more threads.
            return resolve()
        await addresses.wait()
        return addresses.result()


class IoThread:
    """The process's I/O thread, and a second thread for its log records and a blocking application's callbacks."""

    def __init__(self) -> None:
        self.loop = _EventLoop()
        # Freeing a large block raises glibc's mmap and trim thresholds. Otherwise each batch causes page faults.
        bytes(4 << 20)
        self.is_inherited = False
        # Strong references, so that an unreferenced client is still flushed at exit.
        self.clients: set[Resource] = set()
        self.sockets: weakref.WeakSet[socket.socket] = weakref.WeakSet()
        self.callbacks = WorkQueue()
        self._tasks: set[asyncio.Task[Any]] = set()
        thread_starter("meridian-callbacks")(self._run_callbacks)
        self.loop.call_soon(self._tick)
        log.addFilter(self._defer_logging)
        start_native_thread("meridian-io", self.loop.run_forever)

    def _defer_logging(self, record: logging.LogRecord) -> bool:
        """Keeps log handlers off the I/O thread. One that publishes would deadlock, and a slow one delay heartbeats."""
        with suppress(RuntimeError):
            if asyncio.get_running_loop() is self.loop:
                self.callbacks.put(lambda: log.handle(record))
                return False
        return True

    def _tick(self) -> None:
        running_time()
        self.loop.call_later(TICK_INTERVAL, self._tick)

    def _run_callbacks(self) -> None:
        _IS_CALLBACK_THREAD.set(True)
        while True:
            callback = self.callbacks.get()
            if self.is_inherited:
                # Unlike a thread, a greenlet continues in a forked child.
                return
            try:
                callback()
            except BaseException:
                log.exception("a delivery callback failed")

    def callbacks_done(self) -> Future[None]:
        """Returns a future that completes after the callbacks that are queued now."""
        done: Future[None] = Future()
        if _IS_CALLBACK_THREAD.get():
            done.set_result(None)
        else:
            self.callbacks.put(lambda: done.set_result(None))
        return done

    def check_process(self) -> None:
        if self.is_inherited:
            raise ClosedError("the client was created before this process was forked; create a client after the fork")

    def spawn[R](self, work: Coroutine[Any, Any, R]) -> asyncio.Task[R]:
        """Starts a task from the I/O thread, and keeps it alive."""
        task = self.loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def submit[R](self, work: Coroutine[Any, Any, R]) -> tuple[Future[R], Callable[[], object]]:
        """Starts a task from another thread. Returns its result, and a function that cancels it."""
        if self.is_inherited:
            work.close()
        self.check_process()
        future: Future[R] = Future()
        tasks: list[asyncio.Task[R]] = []

        def start() -> None:
            tasks.append(self.spawn(work))
            tasks[0].add_done_callback(lambda task: future.set_outcome_of(task.result))

        self.loop.call_soon_threadsafe(start)
        return future, partial(self.loop.call_soon_threadsafe, lambda: tasks[0].cancel())


_threads: list[IoThread] = []
_lock = native_lock()


def io_thread() -> IoThread:
    with _lock:
        if not _threads or _threads[-1].is_inherited:
            _threads.append(IoThread())
            if "multiprocessing.util" in sys.modules:
                import multiprocessing.util

                # A child of multiprocessing exits without running atexit handlers.
                if multiprocessing.parent_process():
                    multiprocessing.util.Finalize(None, _close_clients, exitpriority=0)
        return _threads[-1]


@atexit.register
def _close_clients() -> None:
    if _threads and not (io := _threads[-1]).is_inherited:
        deadline = Deadline(2 * GRACE_PERIOD)
        # Resources log their own failures.
        for closing, _ in [io.submit(each.shutdown(GRACE_PERIOD)) for each in list(io.clients)]:
            closing.block(deadline.left)
        io.callbacks_done().block(GRACE_PERIOD)


def _after_fork() -> None:
    global _lock
    _lock = native_lock()
    if _threads and not (io := _threads[-1]).is_inherited:
        io.is_inherited = True
        io.loop.set_exception_handler(lambda *_: None)
        # Release the parent's connections, but keep their descriptor numbers, which the inherited objects still own.
        with open(os.devnull) as null:
            for inherited in list(io.sockets):
                if inherited.fileno() >= 0:
                    os.dup2(null.fileno(), inherited.fileno(), inheritable=False)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)


class Signal:
    """Tells application threads that shared state has changed. Take `future()` before checking the state."""

    def __init__(self) -> None:
        self._future: Future[None] = Future()

    def future(self) -> Future[None]:
        return self._future

    def notify(self) -> None:
        """Only the I/O thread may call this."""
        future, self._future = self._future, Future()
        future.set_result(None)


class Waiter:
    """Waits for the I/O thread, either by blocking or on the caller's event loop."""

    def __init__(self, io: IoThread, is_blocking: bool) -> None:
        self.io, self.is_blocking = io, is_blocking

    async def wait(self, future: Future[Any], timeout: float | None = None) -> bool:
        """Returns whether the future completed in time. Never cancels it."""
        self.io.check_process()
        return future.block(timeout) if self.is_blocking else await future.wait(timeout)

    async def run[R](self, work: Coroutine[Any, Any, R], *, shield: bool = False, timeout: float | None = None) -> R:
        """Runs a coroutine on the I/O thread. Unless it is shielded, Ctrl-C or a cancellation cancels it."""
        future, cancel = self.io.submit(work)
        try:
            if not await self.wait(future, timeout):
                raise TimeoutError("the cluster did not respond in time")
        except BaseException:
            if not shield:
                cancel()
            raise
        return future.result()


def drive[R](operation: Coroutine[Any, Any, R]) -> R:
    """Runs an operation that has a blocking `Waiter`."""
    try:
        operation.send(None)
    except StopIteration as stop:
        result: R = stop.value
        return result
    operation.close()
    raise TypeError("the blocking Client cannot await; use AsyncClient with async callbacks")
