"""The life cycle that clients, publishers, consumers and workers share, and the base of their blocking forms."""

import inspect
import traceback
from collections.abc import Callable, Coroutine
from functools import wraps
from types import CodeType
from typing import Any, Concatenate, Self

from ._clock import Deadline
from ._runtime import GRACE_PERIOD, Resource, Waiter, drive
from .errors import MeridianError, check_range

_BLOCKS_CLOSE: dict[CodeType, str] = {}


def blocks_close[F: Callable[..., Any]](problem: str) -> Callable[[F], F]:
    """Marks a method that `close` waits for. Closing from inside it then fails instead of deadlocking."""

    def mark(method: F) -> F:
        _BLOCKS_CLOSE[method.__code__] = problem
        return method

    return mark


def deadline_after(timeout: float | None) -> Deadline:
    """Checks an application's timeout, and starts it."""
    check_range("timeout", 0 if timeout is None else timeout, 0, float("inf"))
    return Deadline(timeout)


class AsyncHandle:
    _waiter: Waiter
    _resource: Resource

    async def _open(self) -> None:
        """Contacts the cluster, so that a `with` statement fails early."""

    def _check_may_wait(self) -> None:
        """Inspects the stack, because tracking the marked methods would slow down every event."""
        for frame, _ in traceback.walk_stack(inspect.currentframe()):
            if (problem := _BLOCKS_CLOSE.get(frame.f_code)) and self._resource.owns(frame.f_locals["self"]._resource):
                raise RuntimeError(problem)

    async def close(self, timeout: float | None = None) -> None:
        """Finishes pending work, for at most `timeout` seconds, and releases all resources. Idempotent."""
        # A forked child must leave the parent's events and memberships alone.
        if not self._waiter.io.is_inherited:
            self._check_may_wait()
            await self._waiter.run(self._resource.shutdown(timeout), shield=True)

    async def __aenter__(self) -> Self:
        try:
            await self._open()
        except BaseException as error:
            await self.__aexit__(type(error), error, None)
            raise
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        try:
            await self.close(None if error is None or isinstance(error, Exception) else GRACE_PERIOD)
        except MeridianError:
            # The failure has been logged, and must not hide the application's own exception.
            if error is None:
                raise

    async def _call_back(self, callback: Callable[[Any], object], argument: object) -> None:
        """Calls an application's function, which may be a coroutine function."""
        if inspect.isawaitable(result := callback(argument)):
            if self._waiter.is_blocking:
                raise TypeError("the blocking Client cannot call an async function; use AsyncClient")
            await result


class BlockingHandle[A: AsyncHandle]:
    def __init__(self, inner: A) -> None:
        self._inner = inner

    def close(self, timeout: float | None = None) -> None:
        """Finishes pending work, for at most `timeout` seconds, and releases all resources. Idempotent."""
        drive(self._inner.close(timeout))

    def __enter__(self) -> Self:
        drive(self._inner.__aenter__())
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        drive(self._inner.__aexit__(kind, error, traceback))


def blocking[**P, R](method: Callable[Concatenate[Any, P], Coroutine[Any, Any, R]]) -> Callable[Concatenate[Any, P], R]:
    """Derives a method of a `BlockingHandle` from the async method, with its signature and documentation."""

    @wraps(method)
    def call(self: Any, /, *arguments: P.args, **options: P.kwargs) -> R:
        return drive(method(self._inner, *arguments, **options))

    return call
