"""The consumer that reads a whole stream, without a group."""

from collections.abc import Iterator
from dataclasses import dataclass

from . import _cursor, proto
from ._cluster import Cluster
from ._reader import AsyncReader, BlockingReader, Progress, ReaderConfig, ReaderOptions
from ._runtime import Resource, Waiter
from ._subscription import Chunk, Subscription
from .events import AnyEvent, Event, Lane
from .schemas import Schema


class ConsumerOptions(ReaderOptions, total=False):
    """The keyword arguments of `Client.consumer`."""

    until_caught_up: bool
    """Ends the iteration once all events that the region stores have been delivered."""
    latest_by_key: bool
    """Delivers only the latest stored event of each key, and then follows new events."""


@dataclass(kw_only=True)
class ConsumerConfig(ReaderConfig):
    until_caught_up: bool = False
    latest_by_key: bool = False


class AsyncConsumer[T = bytes](AsyncReader[T], Resource):
    """Iterates over the events of all regions, in order within each lane, and resumes after failures.

    After an exception or a `break`, iterating again continues after the last delivered event.
    """

    def __init__(
        self, cluster: Cluster, waiter: Waiter, stream: str, schema: Schema[T] | None, config: ConsumerConfig
    ) -> None:
        super().__init__(cluster, waiter, stream, schema, config)
        self._resource, self._config = self, config
        self._stream_id: int | None = None
        self._lanes: dict[Lane, Progress] = {}
        if config.cursor:
            self._start_at(*_cursor.decode(_cursor.from_text(config.cursor)))
        cluster.add(self)

    def _start_at(self, stream_id: int, offsets: dict[Lane, int]) -> None:
        self._lanes, self._stream_id = {lane: Progress(offset) for lane, offset in offsets.items()}, stream_id

    @property
    def cursor(self) -> str | None:
        """The position after the last delivered event, valid in every region. None until the start is known."""
        offsets = {lane: progress.delivered for lane, progress in list(self._lanes.items())}
        return None if self._stream_id is None else _cursor.to_text(_cursor.encode(self._stream_id, offsets))

    async def _open(self) -> None:
        # Wait for the start position, so that `start="latest"` includes every event that is published from now on.
        self._check_open()
        while (changed := self._changed.future()) and not await self._prepare() and not self._is_stopped:
            await self._waiter.wait(changed)

    async def shutdown(self, timeout: float | None) -> None:
        """@private"""
        self._end()
        self._cluster.resources.discard(self)

    def _take(self) -> Event[T] | None:
        if not self._events or self._decoder or self._is_stopped or self._io.is_inherited:
            return None
        return self._pop()

    async def _prepare(self) -> bool:
        config = self._config
        if self._is_stopped:
            return False
        if not (subscription := self._subscription):
            start = proto.SubscribeStart(
                stream=proto.StreamRef(stream=self._stream),
                credit_bytes=int(config.buffer_bytes),
                latest_by_key=config.latest_by_key,
                filter=config.filter,
                not_before_ms=config.start_ms,
                accepts_translated_cursor=True,
            )
            config.cursor = self.cursor
            config.set_start(start)
            timeout = config.progress_timeout
            subscription = Subscription(self._cluster, start, self._changed, timeout, config.until_caught_up)
            self._subscribe(subscription)
        has_ended = subscription.has_ended
        if self._stream_id is None and subscription.origin:
            self._start_at(*subscription.origin)
        elif self._stream_id is None and has_ended:
            await self._on_ended(subscription)
        return self._stream_id is not None

    def _progress_of(self, lane: Lane) -> Progress:
        if lane.stream_id != self._stream_id and self._subscription and self._subscription.origin:
            # The stream was restored, and the node has translated the cursor.
            self._start_at(*self._subscription.origin)
        return self._lanes.setdefault(lane, Progress())

    def _select(self, chunk: Chunk, events: list[AnyEvent]) -> list[AnyEvent]:
        # Nodes send whole batches, and the events in a batch are not sorted by time.
        not_before = self._config.start_ms
        return [event for event in events if event.timestamp_ms >= not_before] if not_before else events


class Consumer[T = bytes](BlockingReader[AsyncConsumer[T], T]):
    """The blocking form of `AsyncConsumer`."""

    def __iter__(self) -> Iterator[Event[T]]:
        self._inner._check_open()
        return self._iterate(self._inner)

    def _iterate(self, inner: AsyncConsumer[T]) -> Iterator[Event[T]]:
        is_raw, io = not inner._decoder, inner._io
        while event := next(self, None):
            yield event
            # This inlines `_take`, which saves two calls per event.
            while is_raw and (events := inner._events) and not (inner._is_stopped or io.is_inherited):
                buffered = events.pop()
                inner._progress.delivered = buffered.offset + 1
                yield buffered

    @property
    def cursor(self) -> str | None:
        """The position after the last delivered event, valid in every region. None until the start is known."""
        return self._inner.cursor
