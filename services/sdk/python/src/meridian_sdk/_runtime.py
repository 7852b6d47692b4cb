"""The I/O thread, and the two ways in which an application waits for it.

All network I/O runs on one event loop in a background thread, so a blocked application cannot delay a heartbeat. The
public operations are coroutines that run in the caller's thread and wait only through `Waiter`. A blocking `Waiter`
never suspends them, which lets `drive` run them without an event loop.
"""

from __future__ import annotations

import asyncio
import atexit
import concurrent.futures
import logging
import os
import queue
import selectors
import socket
import sys
import threading
import time
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from contextlib import suppress
from typing import Any, TypeVar

from ._clock import TICK_INTERVAL, running_time
from .errors import ClosedError

R = TypeVar("R")
log = logging.getLogger("meridian_sdk")

# Seconds for which a shutdown continues after Ctrl-C or a cancellation, and at interpreter exit.
GRACE_PERIOD = 10.0


class Resource(ABC):
    """The part of a client, publisher, consumer or worker that lives on the I/O thread."""

    closes_last = False

    def owns(self, other: Resource) -> bool:
        """Whether shutting this resource down waits for the other one."""
        return other is self

    @abstractmethod
    async def shutdown(self, timeout: float | None) -> None:
        """Finishes pending work and stops. Runs on the I/O thread, and may be called repeatedly."""


class IoThread:
    """The process's I/O thread, and a second thread for its log records and a blocking application's callbacks."""

    def __init__(self) -> None:
        # Unlike epoll and kqueue, poll has no kernel state that a forked child would share.
        self.loop = asyncio.SelectorEventLoop(getattr(selectors, "PollSelector", selectors.SelectSelector)())
        # Freeing a large block raises glibc's mmap and trim thresholds. Otherwise each batch causes page faults.
        bytes(4 << 20)
        self.is_inherited = False
        # Strong references, so that an unreferenced client is still flushed at exit.
        self.clients: set[Resource] = set()
        self.sockets: weakref.WeakSet[socket.socket] = weakref.WeakSet()
        self.callbacks: queue.SimpleQueue[Callable[[], object]] = queue.SimpleQueue()
        self._tasks: set[asyncio.Task[Any]] = set()
        self._callback_thread = threading.Thread(target=self._run_callbacks, name="meridian-callbacks", daemon=True)
        self._callback_thread.start()
        self.loop.call_soon(self._tick)
        self._thread = threading.Thread(target=self.loop.run_forever, name="meridian-io", daemon=True)
        log.addFilter(self._defer_logging)
        self._thread.start()

    def _defer_logging(self, record: logging.LogRecord) -> bool:
        """Keeps log handlers off the I/O thread. One that publishes would deadlock, and a slow one delay heartbeats."""
        if threading.current_thread() is not self._thread:
            return True
        self.callbacks.put(lambda: log.handle(record))
        return False

    def _tick(self) -> None:
        running_time()
        self.loop.call_later(TICK_INTERVAL, self._tick)

    def _run_callbacks(self) -> None:
        while True:
            try:
                self.callbacks.get()()
            except BaseException:
                log.exception("a delivery callback failed")

    def callbacks_done(self) -> Future[None]:
        """Returns a future that completes after the callbacks that are queued now."""
        done: Future[None] = Future()
        if threading.current_thread() is self._callback_thread:
            done.set_result(None)
        else:
            self.callbacks.put(lambda: done.set_result(None))
        return done

    def check_process(self) -> None:
        if self.is_inherited:
            raise ClosedError("the client was created before this process was forked; create a client after the fork")

    def spawn(self, work: Coroutine[Any, Any, R]) -> asyncio.Task[R]:
        """Starts a task from the I/O thread, and keeps it alive."""
        task = self.loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task


_threads: list[IoThread] = []
_lock = threading.Lock()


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
        closing = [asyncio.run_coroutine_threadsafe(each.shutdown(GRACE_PERIOD), io.loop) for each in list(io.clients)]
        # Resources log their own failures.
        concurrent.futures.wait(closing, 2 * GRACE_PERIOD)
        concurrent.futures.wait([io.callbacks_done()], GRACE_PERIOD)


def _after_fork() -> None:
    global _lock
    _lock = threading.Lock()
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


def call_soon(loop: asyncio.AbstractEventLoop, callback: Callable[..., object], *arguments: object) -> bool:
    """Schedules a callback from any thread. Returns false if the application has closed the loop."""
    try:
        loop.call_soon_threadsafe(callback, *arguments)
    except RuntimeError:
        return False
    return True


class Wakeup:
    """Wakes the one task that waits for it. A wakeup without a waiter is remembered. Not thread-safe."""

    def __init__(self) -> None:
        self._is_set = False
        self._waiter: asyncio.Future[None] | None = None

    def set(self) -> None:
        self._is_set = True
        if self._waiter and not self._waiter.done():
            self._waiter.set_result(None)

    async def wait(self, timeout: float | None = None) -> None:
        if not self._is_set:
            loop = asyncio.get_running_loop()
            self._waiter = loop.create_future()
            timer = None if timeout is None else loop.call_later(timeout, self.set)
            try:
                await self._waiter
            finally:
                if timer:
                    timer.cancel()
        self._is_set = False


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
        if self.is_blocking:
            deadline = time.monotonic() + (float("inf") if timeout is None else timeout)
            # On Windows, Ctrl-C takes effect only between two waits.
            while not future.done() and (left := deadline - time.monotonic()) > 0:
                with suppress(concurrent.futures.TimeoutError, concurrent.futures.CancelledError):
                    future.exception(min(left, 1))
        elif not future.done():
            loop, wakeup = asyncio.get_running_loop(), Wakeup()
            future.add_done_callback(lambda _: call_soon(loop, wakeup.set))
            await wakeup.wait(timeout)
        return future.done()

    def submit(self, work: Coroutine[Any, Any, R]) -> Future[R]:
        """Starts a coroutine on the I/O thread."""
        if self.io.is_inherited:
            work.close()
        self.io.check_process()
        return asyncio.run_coroutine_threadsafe(work, self.io.loop)

    async def run(self, work: Coroutine[Any, Any, R], *, shield: bool = False) -> R:
        """Runs a coroutine on the I/O thread. Unless it is shielded, Ctrl-C or a cancellation cancels it."""
        future = self.submit(work)
        try:
            await self.wait(future)
        except BaseException:
            if not shield:
                future.cancel()
            raise
        return future.result()


def drive(operation: Coroutine[Any, Any, R]) -> R:
    """Runs an operation that has a blocking `Waiter`."""
    try:
        operation.send(None)
    except StopIteration as stop:
        result: R = stop.value
        return result
    operation.close()
    raise TypeError("the blocking Client cannot await; use AsyncClient with async callbacks")
