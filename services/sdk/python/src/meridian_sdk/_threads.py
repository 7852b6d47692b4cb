"""Threads, locks and futures that also work after gevent's monkey-patching, which turns threads into greenlets.

The I/O loop needs an operating system thread: in a greenlet, asyncio would report a running loop to all of the
application's code. Application code must run in greenlets, and let others run while it waits. Patching can follow the
import of this module, so every function checks for it when it is called.
"""

import asyncio
import importlib
import sys
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from ._clock import Deadline

Work = Callable[[], object]


def _gevent() -> Any:
    """Returns the module `gevent` if it has patched the standard library, or else None."""
    monkey = sys.modules.get("gevent.monkey")
    return sys.modules["gevent"] if monkey and monkey.is_anything_patched() else None


def _threads_are_greenlets() -> bool:
    """Some libraries patch only sockets. Their applications still use threads, and may never run a hub."""
    return bool((gevent := _gevent()) and gevent.monkey.is_module_patched("threading"))


def unpatched(module: str, name: str) -> Any:
    """Returns the standard library's own version of a function or class."""
    if gevent := _gevent():
        return gevent.monkey.get_original(module, name)
    return getattr(importlib.import_module(module), name)


def native_lock() -> threading.Lock:
    """Returns a lock to share with the I/O thread. Its holder must not wait or log, which could switch greenlets."""
    lock: threading.Lock = unpatched("_thread", "allocate_lock")()
    return lock


def start_native_thread(name: str, work: Work) -> None:
    """Starts an operating system thread that does not delay the exit of the process."""
    if _threads_are_greenlets():
        unpatched("_thread", "start_new_thread")(work, ())
    else:
        threading.Thread(target=work, name=name, daemon=True).start()


def thread_starter(name: str) -> Callable[[Work], object]:
    """Returns a function with which any thread can start application code: in a thread, or in the caller's hub."""
    if _threads_are_greenlets():
        return partial(_gevent().get_hub().loop.run_callback_threadsafe, _gevent().spawn)
    return partial(start_native_thread, name)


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


def _blocker() -> tuple[Callable[[float], object], Work]:
    """Returns a function that suspends this thread or greenlet for some seconds, and one that ends the wait."""
    if gevent := _gevent():
        event, loop = importlib.import_module("gevent.event").Event(), gevent.get_hub().loop

        def wake() -> None:
            # The waiting thread may have timed out, and destroyed its hub.
            with suppress(ValueError):
                loop.run_callback_threadsafe(event.set)

        return event.wait, wake
    (lock := threading.Lock()).acquire()
    return partial(lock.acquire, True), lock.release


class Future[R]:
    """A result that threads, greenlets and tasks can wait for. Unlike the standard future, it has no lock to patch."""

    def __init__(self) -> None:
        self._get_result: Callable[[], R] | None = None
        # Whoever removes a callback decides whether it runs.
        self._done_callbacks: dict[Work, bool] = {}

    def done(self) -> bool:
        return self._get_result is not None

    def result(self) -> R:
        assert self._get_result
        return self._get_result()

    def set_result(self, result: R) -> None:
        self._complete(lambda: result)

    def set_exception(self, error: BaseException) -> None:
        def fail() -> R:
            raise error

        self._complete(fail)

    def set_outcome_of(self, function: Callable[[], R]) -> None:
        try:
            result = function()
        except BaseException as error:
            self.set_exception(error)
        else:
            self.set_result(result)

    def _complete(self, get_result: Callable[[], R]) -> None:
        self._get_result = get_result
        for callback in self._done_callbacks.copy():
            if self._done_callbacks.pop(callback, False):
                callback()

    def add_done_callback(self, callback: Work) -> None:
        self._done_callbacks[callback] = True
        if self.done() and self._done_callbacks.pop(callback, False):
            callback()

    def block(self, timeout: float | None = None) -> bool:
        """Suspends this thread or greenlet. Returns whether the future completed in time."""
        if not self.done():
            deadline, (sleep, wake) = Deadline(timeout), _blocker()
            try:
                self.add_done_callback(wake)
                # On Windows, Ctrl-C takes effect only between two waits. gevent fails a wait without any timer.
                while not self.done() and (left := deadline.limit(1)):
                    sleep(left)
            finally:
                self._done_callbacks.pop(wake, False)
        return self.done()

    async def wait(self, timeout: float | None = None) -> bool:
        """Suspends this task. Returns whether the future completed in time."""
        if not self.done():
            wakeup = Wakeup()
            self.add_done_callback(wake := partial(call_soon, asyncio.get_running_loop(), wakeup.set))
            try:
                await wakeup.wait(timeout)
            finally:
                self._done_callbacks.pop(wake, False)
        return self.done()


def run_in_native_thread[R](name: str, function: Callable[[], R]) -> Future[R]:
    future: Future[R] = Future()
    start_native_thread(name, partial(future.set_outcome_of, function))
    return future


class WorkQueue:
    """Passes functions from any thread to the one thread or greenlet that runs them."""

    def __init__(self) -> None:
        self._items: deque[Work] = deque()
        self._has_items: Future[None] = Future()

    def put(self, work: Work) -> None:
        self._items.append(work)
        self._has_items.set_result(None)

    def get(self) -> Work:
        while not self._items:
            self._has_items = Future()
            if not self._items:
                self._has_items.block()
        return self._items.popleft()


class ThreadPool[R]:
    """Runs each function at once, in an idle thread or a new one. Nothing waits for a function that hangs."""

    def __init__(self, name: str) -> None:
        self._start, self._is_closed = thread_starter(name), False
        # Each idle thread waits for its next function and the future of the result, or for None.
        self._idle: deque[Future[tuple[Callable[[], R], Future[R]] | None]] = deque()

    def submit(self, function: Callable[[], R]) -> Future[R]:
        """Raises `RuntimeError` if the pool is closed, or no thread can be started."""
        if self._is_closed:
            raise RuntimeError("the thread pool is closed")
        result: Future[R] = Future()
        try:
            self._idle.pop().set_result((function, result))
        except IndexError:
            self._start(partial(self._run, (function, result)))
        return result

    def close(self) -> None:
        self._is_closed = True
        with suppress(IndexError):
            while True:
                self._idle.pop().set_result(None)

    def _run(self, work: tuple[Callable[[], R], Future[R]] | None) -> None:
        while work:
            function, result = work
            outcome: Future[R] = Future()
            outcome.set_outcome_of(function)
            # The thread is idle before the result is known, so that the next function finds it.
            following: Future[tuple[Callable[[], R], Future[R]] | None] = Future()
            self._idle.append(following)
            result.set_outcome_of(outcome.result)
            if self._is_closed:
                self.close()
            following.block()
            work = following.result()
