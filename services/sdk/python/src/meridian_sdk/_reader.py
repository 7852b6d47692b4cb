"""The part of iteration that plain consumers and group members share. It runs in the application's thread."""

from abc import ABC, abstractmethod
from bisect import bisect_left
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Literal, Self, TypedDict, cast

from . import _cursor, proto
from ._clock import NO_DEADLINE, Deadline, elapsed_time
from ._cluster import PROGRESS_TIMEOUT, Cluster
from ._handle import AsyncHandle, BlockingHandle, deadline_after
from ._records import decode_batch
from ._registry import Decoder
from ._runtime import Signal, Waiter, drive, log
from ._subscription import Chunk, Subscription
from ._threads import call_soon
from .errors import ClosedError, DecodeError, GapError, SettingsError, check_range
from .events import AnyEvent, Event, FilterFailure, Gap, Lane
from .schemas import Schema

Start = Literal["earliest", "latest"] | datetime
GapPolicy = Literal["skip", "report", "stop"]
# Minimum seconds between a reader's warnings about filter failures.
_FILTER_WARNING_INTERVAL = 60


class ReaderOptions(TypedDict, total=False):
    start: Start
    """Where a consumer or a new group starts if there is no cursor. Defaults to the earliest event."""
    cursor: str | None
    """Resumes after this position."""
    buffer_bytes: int
    """The maximum size of prefetched batches. Defaults to 4 MiB."""
    progress_timeout: float
    """Seconds for which the consumer retries while no node is reachable. Defaults to 120."""
    gap_policy: GapPolicy | None
    """What happens if events were deleted before they were read. `skip` logs a warning and continues. `report`, the
    default, raises `GapError` once, and the gap then counts as processed. `stop` raises it on every read."""
    on_gap: Callable[[Gap], object] | None
    """Receives missing offsets, before `gap_policy` applies. Without a policy, iteration then continues."""
    on_decode_error: Callable[[DecodeError], object] | None
    """Receives events that do not match the schema. Without it, iteration raises the error."""
    filter: str | None
    """A CEL expression, such as `headers.type == "refund"`. The node sends only the events that match. A cursor does
    not record it. A group is created with it, or must have the same. Without it, a member uses its group's filter."""
    on_filter_failure: Callable[[FilterFailure], object] | None
    """Receives events that were skipped because the filter could not be evaluated on them. They are also logged."""


@dataclass(kw_only=True)
class ReaderConfig:
    start: Start = "earliest"
    cursor: str | None = None
    buffer_bytes: int = 4 << 20
    progress_timeout: float = PROGRESS_TIMEOUT
    gap_policy: GapPolicy | None = None
    on_gap: Callable[[Gap], object] | None = None
    on_decode_error: Callable[[DecodeError], object] | None = None
    filter: str | None = None
    on_filter_failure: Callable[[FilterFailure], object] | None = None

    def __post_init__(self) -> None:
        if not isinstance(self.start, datetime) and self.start not in ("earliest", "latest"):
            raise SettingsError(f'invalid start {self.start!r}: expected "earliest", "latest" or a datetime')
        if self.gap_policy not in (None, "skip", "report", "stop"):
            raise SettingsError(f'invalid gap_policy {self.gap_policy!r}: expected "skip", "report" or "stop"')
        if not isinstance(self.filter, str | None):
            raise SettingsError(f"invalid filter {self.filter!r}: expected a CEL expression as str")
        check_range("buffer_bytes", self.buffer_bytes, 1, 1 << 30)
        check_range("progress_timeout", self.progress_timeout, 0.001, float("inf"))

    @property
    def start_ms(self) -> int | None:
        return max(round(self.start.timestamp() * 1000), 0) if isinstance(self.start, datetime) else None

    def set_start(self, message: proto.SubscribeStart | proto.GroupStart) -> None:
        if self.cursor:
            message.cursor = _cursor.from_text(self.cursor)
        elif self.start_ms is not None:
            message.time_ms = self.start_ms
        else:
            (message.latest if self.start == "latest" else message.earliest).SetInParent()


@dataclass(slots=True)
class Progress:
    """The offsets after the last delivered, processed and committed event of a lane."""

    delivered: int = 0
    processed: int = 0
    committed: int = 0
    # Unlike `delivered`, this does not pass gaps and filtered offsets. Only group members use it.
    received: int = 0


class AsyncReader[T = bytes](AsyncHandle, ABC):
    def __init__(
        self, cluster: Cluster, waiter: Waiter, stream: str, schema: Schema[T] | None, config: ReaderConfig
    ) -> None:
        self._cluster, self._io, self._waiter, self._stream, self._reading = cluster, cluster.io, waiter, stream, config
        self._decoder = Decoder(cluster, waiter, stream, schema) if schema else None
        self._changed = Signal()
        self._subscription: Subscription | None = None
        # The undelivered events of the current chunk in reverse order, and the progress of their lane.
        self._events: list[AnyEvent] = []
        self._progress = Progress()
        self._is_stopped = self._is_closed = self._is_waiting = self._is_exhausted = False
        self._filter_failures, self._next_filter_warning = 0, 0.0

    @abstractmethod
    def _take(self) -> Event[T] | None:
        """Delivers the next event, unless it must be decoded or anything else must happen first."""

    @abstractmethod
    async def _prepare(self) -> bool:
        """Updates the subscription. Returns whether its events may be delivered."""

    @abstractmethod
    def _progress_of(self, lane: Lane) -> Progress: ...

    def _select(self, chunk: Chunk, events: list[AnyEvent]) -> list[AnyEvent]:
        """Filters or annotates the events of a chunk."""
        return events

    def _pop(self) -> AnyEvent | None:
        """Counts the next event as delivered, and returns it. Returns None if it must not be delivered after all."""
        event = self._events.pop()
        self._progress.delivered = event.offset + 1
        return event

    def _mark_processed(self) -> None:
        """Records that the application has finished with everything that was delivered."""

    def _is_current(self) -> bool:
        """Whether the subscription is still the right one."""
        return True

    async def _on_ended(self, subscription: Subscription) -> None:
        self._subscribe(None)
        raise subscription.error or StopAsyncIteration

    def _subscribe(self, subscription: Subscription | None) -> None:
        if self._subscription:
            call_soon(self._io.loop, self._subscription.cancel)
        self._subscription, self._events = subscription, []
        if subscription:
            call_soon(self._io.loop, subscription.start)

    def _check_open(self) -> None:
        self._io.check_process()
        if self._is_closed:
            raise ClosedError("the consumer is closed; create a new consumer")

    def _end(self) -> None:
        """Stops reading for good. Runs on the I/O thread."""
        self._is_stopped = self._is_closed = True
        if self._subscription:
            self._subscription.cancel()
        self._changed.notify()

    def stop(self) -> None:
        """Ends the iteration after the current event. Any thread or signal handler can call it."""
        self._is_stopped = True
        if not self._io.is_inherited:
            call_soon(self._io.loop, self._changed.notify)

    def __aiter__(self) -> Self:
        self._check_open()
        return self

    async def __anext__(self) -> Event[T]:
        return self._take() or cast("Event[T]", await self._next())

    @property
    def has_ended(self) -> bool:
        """Whether the consumer was stopped or closed, or `poll` has reached the end with `until_caught_up`."""
        return self._is_stopped or self._is_exhausted

    async def poll(self, timeout: float) -> Event[T] | None:
        """Returns the next event, or None after `timeout` seconds or if `has_ended`. The consumer remains usable."""
        deadline, self._is_exhausted = deadline_after(timeout), False
        try:
            return self._take() or await self._next(deadline)
        except StopAsyncIteration:
            self._is_exhausted = True
            return None

    async def _next(self, deadline: Deadline = NO_DEADLINE) -> Event[T] | None:
        """Returns None only at the deadline."""
        self._io.check_process()
        if self._is_waiting:
            raise RuntimeError("a consumer has only one reader; use a group or a queue to share its events")
        self._is_waiting = True
        try:
            while True:
                changed = self._changed.future()
                is_readable = await self._prepare()
                if self._is_stopped:
                    raise StopAsyncIteration
                subscription = self._subscription if is_readable else None
                if subscription and self._events:
                    if event := await self._decode(self._decoder) if self._decoder else self._take():
                        return event
                elif subscription and subscription.has_ended and not subscription.chunks:
                    await self._on_ended(subscription)
                elif subscription and subscription.chunks:
                    await self._load(subscription)
                elif deadline.left == 0:
                    return None
                else:
                    # The timeout lets a group member notice that the application's event loop is still running.
                    await self._waiter.wait(changed, deadline.limit(0.5))
        finally:
            self._is_waiting = False

    async def _load(self, subscription: Subscription) -> None:
        """Loads the first chunk, and only then removes it. After Ctrl-C in between, loading it again is harmless."""
        chunk = subscription.chunks[0]
        if chunk.filter_failure:
            await self._report_filter_failure(chunk.filter_failure)
            return subscription.pop()
        progress = self._progress = self._progress_of(chunk.lane)
        if chunk.batch:
            events = decode_batch(chunk.batch, chunk.lane, chunk.base_offset)
            del events[: bisect_left(events, max(chunk.first, progress.delivered), key=lambda event: event.offset)]
            if chunk.stream_offset_delta is not None:
                for event in events:
                    event.stream_offset = event.offset + chunk.stream_offset_delta
            self._events = self._select(chunk, events)[::-1]
        policy = self._reading.gap_policy or (None if self._reading.on_gap else "report")
        if gap := chunk.gap:
            if self._reading.on_gap:
                await self._call_back(self._reading.on_gap, gap)
            if policy == "stop":
                raise GapError(gap, stops=True)
            if policy == "skip":
                log.warning("skipping a gap in stream %s: %s", self._stream, gap)
        if not self._events:
            if not gap and progress.processed == progress.delivered:
                # Otherwise, manual commits would stop at a transaction marker, and its expiry would look like a gap.
                progress.processed = chunk.next
            progress.delivered = chunk.next
        subscription.pop()
        if gap and policy == "report":
            self._mark_processed()
            raise GapError(gap)

    async def _report_filter_failure(self, failure: FilterFailure) -> None:
        self._filter_failures += len(failure.offsets)
        if (now := elapsed_time()) >= self._next_filter_warning:
            self._next_filter_warning = now + _FILTER_WARNING_INTERVAL
            log.warning("skipping events of stream %s (%d so far): %s", self._stream, self._filter_failures, failure)
        if self._reading.on_filter_failure:
            await self._call_back(self._reading.on_filter_failure, failure)

    async def _decode(self, decoder: Decoder) -> Event[T] | None:
        """Delivers the next typed event. If its schema cannot be fetched, the event stays undelivered."""
        event, failure, value = self._events[-1], None, None
        try:
            value = await decoder.decode(event)
        except DecodeError as error:
            failure = error
        if not self._is_current():
            return None
        if failure and self._reading.on_decode_error:
            self._progress.received = event.offset + 1
            await self._call_back(self._reading.on_decode_error, failure)
            self._progress.delivered = self._events.pop().offset + 1
            return None
        if not self._pop():
            return None
        if failure:
            raise failure
        event.value = value
        return event


class BlockingReader[R: AsyncReader[Any], U](BlockingHandle[R]):
    def stop(self) -> None:
        """Ends the iteration after the current event. Any thread or signal handler can call it."""
        self._inner.stop()

    @property
    def has_ended(self) -> bool:
        """Whether the consumer was stopped or closed, or `poll` has reached the end with `until_caught_up`."""
        return self._inner.has_ended

    def poll(self, timeout: float) -> Event[U] | None:
        """Returns the next event, or None after `timeout` seconds or if `has_ended`. The consumer remains usable."""
        return drive(self._inner.poll(timeout))

    def __iter__(self) -> Iterator[Event[U]]:
        self._inner._check_open()
        return self

    def __next__(self) -> Event[U]:
        try:
            return self._inner._take() or cast("Event[U]", drive(self._inner._next()))
        except StopAsyncIteration:
            raise StopIteration from None
