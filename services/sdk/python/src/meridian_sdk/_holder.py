"""Tells whether a group member is being closed by the code that handles its current event, or from elsewhere."""

import asyncio
import inspect
import threading
import traceback
from contextvars import ContextVar

from .events import AnyEvent


class Holder:
    """The event in hand, and the thread, greenlet or task that has received it."""

    def __init__(self) -> None:
        self.event: AnyEvent | None = None
        # Tasks inherit the context, so one that the handler starts and waits for counts as the handler.
        self._count, self._count_of_caller = 0, ContextVar("events_received", default=0)
        self._reader: threading.Thread | asyncio.Task[object] | None = None

    def set_reader(self, is_blocking: bool) -> None:
        self._reader = threading.current_thread() if is_blocking else asyncio.current_task()

    def take(self, event: AnyEvent) -> None:
        self._count += 1
        self._count_of_caller.set(self._count)
        self.event = event

    def is_caller(self) -> bool:
        return self._count_of_caller.get() == self._count

    def is_running(self) -> bool:
        reader = self._reader
        return not reader.done() if isinstance(reader, asyncio.Task) else reader in threading.enumerate()

    def has_returned(self) -> bool:
        """Whether the reader was a task that ended normally, such as the one that `asyncio.wait_for` creates."""
        reader = self._reader
        # Unlike `exception`, `get_stack` does not keep asyncio from logging a failure.
        return isinstance(reader, asyncio.Task) and reader.done() and not reader.cancelled() and not reader.get_stack()


def is_in_signal_handler() -> bool:
    """Recognises a signal handler by its argument: the interrupted frame, which is also its caller."""
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        names, variadic, _name, values = inspect.getargvalues(frame)
        rest = values.get(variadic or "")
        arguments = [*map(values.get, names), *(rest if isinstance(rest, tuple) else ())]
        if frame.f_back and any(argument is frame.f_back for argument in arguments):
            return True
    return False
