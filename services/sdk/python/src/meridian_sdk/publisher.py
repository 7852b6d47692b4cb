"""The publisher and the delivery of each event."""

import asyncio
import sys
import time
from collections import deque
from collections.abc import Callable, Generator, Iterable, Mapping
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import repeat
from typing import Any, TypedDict, Unpack

from . import _tracing
from ._clock import NO_DEADLINE, Deadline
from ._cluster import Cluster
from ._compression import Compression
from ._handle import AsyncHandle, BlockingHandle, blocking, blocks_close, deadline_after
from ._idempotency import BacklogEvent
from ._partition import Batch
from ._registry import Encoder
from ._runtime import IoThread, Waiter, drive, log
from ._sender import PublisherConfig, Sender
from ._threads import call_soon
from .errors import ClosedError, MeridianError, PublishError
from .events import DELIVER_AT_HEADER, Ack, Headers
from .reasons import Reason
from .schemas import Schema

Data = bytes | bytearray | memoryview | str
HeaderInput = Mapping[str, Data | None] | Iterable[tuple[str, Data | None]]
_MAX_HEADERS = 1024
_MAX_IDEMPOTENCY_KEY_BYTES = 256
_MAX_DELIVERY_DELAY = timedelta(days=30)
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
# Creates a named tuple without its slow constructor.
_new_tuple = tuple.__new__


class PublisherOptions(TypedDict, total=False):
    """The keyword arguments of `Client.publisher`. Times are in seconds."""

    compression: Compression
    """Defaults to lz4."""
    batch_bytes: int
    """The maximum size of a batch before compression. Defaults to 256 KiB."""
    memory_bytes: int
    """`send` waits while this many bytes are unacknowledged. Defaults to 32 MiB."""
    progress_timeout: float
    """Fails all pending events if no acknowledgement arrives for this long. Defaults to 120."""
    regions: int
    """The number of regions that must store an event before it is acknowledged."""
    regions_within: float
    """How long to wait for those regions before acknowledging with `Ack.missing_regions`. At most 30, the default."""
    repeat_elsewhere: bool
    """After a region failover, resends unacknowledged events instead of failing them. This can create duplicates."""


class EventOptions(TypedDict, total=False):
    """The keyword arguments of `publish`."""

    key: Data | None
    headers: HeaderInput
    timestamp_ms: int | None
    partition: int | None
    idempotency_key: str | None
    """Makes it safe to publish the event again, also from another process. Within the stream's idempotency window, a
    repeat stores nothing, and its `Ack` has the first position and `duplicate`. 1 to 256 bytes."""
    deliver_at: datetime | None
    """The time before which work queues do not deliver the event: with a time zone, and at most 30 days ahead."""


class Delivery:
    """The outcome of a sent event. Await it, or call `result`. A timeout or cancellation does not recall the event."""

    __slots__ = ("_batch", "_index", "_io")
    # The publisher sets these itself, which is much faster than calling a constructor.
    _batch: Batch
    _index: int
    _io: IoThread

    def _locate(self) -> tuple[Batch, int]:
        batch, index = self._batch, self._index
        while isinstance(batch.outcome, list):
            batch, index = batch.outcome[index]
        return batch, index

    def done(self) -> bool:
        """Whether the event was acknowledged or has failed."""
        return self._batch.outcome is not None and isinstance(self._locate()[0].outcome, (Ack, PublishError))

    def result(self, timeout: float | None = None) -> Ack:
        """Blocks until the event is stored. Raises `PublishError` if it fails, and `TimeoutError` after the timeout."""
        if type(first := self._batch.outcome) is Ack:
            return _new_tuple(Ack, (first[0], first[1] + self._index, first[2], first[3]))
        return drive(self._wait(Waiter(self._io, is_blocking=True), Deadline(timeout)))

    def __await__(self) -> Generator[Any, None, Ack]:
        return self._wait(Waiter(self._io, is_blocking=False), NO_DEADLINE).__await__()

    async def _wait(self, waiter: Waiter, deadline: Deadline) -> Ack:
        while True:
            batch, index = self._locate()
            if isinstance(outcome := batch.outcome, Ack):
                return type(outcome)(outcome.lane, outcome.offset + index, outcome.regions, outcome.missing_regions)
            if isinstance(outcome, PublishError):
                batch.reported.add(index)
                raise PublishError(outcome, outcome.may_be_stored)
            if not await waiter.wait(batch.settled, deadline.left):
                problem = f"the event was not acknowledged within {deadline.timeout} s"
                raise TimeoutError(f"{problem}, and is still being published")

    def add_done_callback(self, callback: Callable[[Delivery], object]) -> None:
        """Calls a function with this delivery when it is done: on the caller's event loop, or else in a thread."""
        batch, loop = self._batch, asyncio._get_running_loop()
        if (waiting := batch.callbacks.get(loop)) is not None and not self._io.is_inherited:
            waiting += (callback, self)
            if batch.outcome is None:
                return
        else:
            self._io.check_process()
            batch.callbacks.setdefault(loop, deque()).extend((callback, self))
        _schedule_callbacks(self._io, batch, loop)


def _schedule_callbacks(io: IoThread, batch: Batch, loop: asyncio.AbstractEventLoop | None) -> None:
    """Runs a batch's callbacks once it has an outcome. They cross threads together, which is much faster."""
    run = partial(_run_callbacks, io, batch, loop)
    batch.settled.add_done_callback(lambda: call_soon(loop, run) if loop else io.callbacks.put(run))


def _run_callbacks(io: IoThread, batch: Batch, loop: asyncio.AbstractEventLoop | None) -> None:
    waiting, has_moved = batch.callbacks[loop], isinstance(batch.outcome, list)
    # Storing a tuple for each pair would slow down garbage collection. Ctrl-C cannot split a step of `zip`.
    items = map(deque.popleft, repeat(waiting))
    pairs = zip(items, items, strict=True)
    while waiting:
        callback, delivery = next(pairs)
        if has_moved:
            (moved := delivery._locate()[0]).callbacks.setdefault(loop, deque()).extend((callback, delivery))
            _schedule_callbacks(io, moved, loop)
            # A `flush` may already be waiting for this thread.
            if moved.outcome is not None:
                _run_callbacks(io, moved, loop)
            continue
        try:
            callback(delivery)
        except Exception:
            log.exception("a delivery callback failed")


def _to_bytes(name: str, data: object) -> bytes | None:
    if isinstance(data, str):
        return data.encode()
    if isinstance(data, bytes | bytearray | memoryview):
        return bytes(data)
    if data is not None:
        raise TypeError(f"invalid {name}: expected bytes, str or None, got {type(data).__name__}; encode it first")
    return None


def _to_headers(headers: HeaderInput) -> Headers:
    pairs = list(headers.items() if isinstance(headers, Mapping) else headers)
    if not all(isinstance(pair, tuple | list) and len(pair) == 2 and isinstance(pair[0], str) for pair in pairs):
        raise TypeError("invalid headers: expected a dict or (name, value) pairs, with str names")
    return [(name, _to_bytes(f"value of header {name}", value)) for name, value in pairs]


def _invalid(reason: str, message: str) -> PublishError:
    return PublishError(MeridianError(reason, message))


def _with_delivery_time(headers: Headers, at: object) -> Headers:
    if not isinstance(at, datetime) or at.utcoffset() is None:
        raise TypeError(f"invalid deliver_at {at!r}: expected a datetime with a time zone")
    if at - datetime.now(UTC) > _MAX_DELIVERY_DELAY:
        raise _invalid(Reason.INVALID_ARGUMENT, f"invalid deliver_at {at}: expected a time at most 30 days ahead")
    # Rounding up keeps the job from being early.
    milliseconds = max(-((_EPOCH - at) // timedelta(milliseconds=1)), 0)
    return [*(each for each in headers if each[0] != DELIVER_AT_HEADER), (DELIVER_AT_HEADER, b"%d" % milliseconds)]


def _size_of_idempotency_key(key: object) -> int:
    if not isinstance(key, str):
        raise TypeError(f"invalid idempotency_key: expected str, got {type(key).__name__}")
    if not 1 <= (size := len(key.encode())) <= _MAX_IDEMPOTENCY_KEY_BYTES:
        message = f"invalid idempotency_key of {size} bytes: expected 1 to {_MAX_IDEMPOTENCY_KEY_BYTES} bytes"
        raise _invalid(Reason.INVALID_ARGUMENT, message)
    return size


class AsyncPublisher[V = Data](AsyncHandle):
    """Publishes to one stream. Each event is stored once, and the events of a partition keep their order.

    `close` waits for all events, and raises `PublishError` as `flush` does.
    """

    def __init__(
        self, cluster: Cluster, waiter: Waiter, stream: str, schema: Schema[V] | None, config: PublisherConfig
    ) -> None:
        self._waiter, self._io, self._memory_bytes = waiter, cluster.io, config.memory_bytes
        self._encoder = Encoder(cluster, stream, schema) if schema else None
        self._resource = self._sender = Sender(cluster, stream, config)

    async def _open(self, deadline: Deadline = NO_DEADLINE) -> None:
        if self._sender.is_closed:
            raise ClosedError("the publisher is closed; create a new publisher")
        if not self._sender.event_limit:
            if self._encoder:
                await self._waiter.run(self._encoder.open(), timeout=deadline.left)
            await self._waiter.run(self._sender.open(), timeout=deadline.left)

    async def _wait_for_memory(self, deadline: Deadline = NO_DEADLINE) -> None:
        self._io.check_process()
        settled = self._sender.settled.future()
        try:
            await self._open(deadline)
            is_full = self._sender.outbox.used_bytes >= self._memory_bytes
            if is_full and not await self._waiter.wait(settled, deadline.left):
                raise TimeoutError("the publisher's buffer is full")
        except TimeoutError as error:
            raise TimeoutError(f"the event was not sent within {deadline.timeout} s: {error}") from None

    @blocks_close("a signal handler that interrupts send cannot flush or close; call sys.exit(), which flushes")
    def _try_send(
        self,
        value: Any,
        key: Any = None,
        headers: Any = (),
        timestamp_ms: Any = None,
        partition: Any = None,
        idempotency_key: Any = None,
        deliver_at: Any = None,
    ) -> Delivery | None:
        """Queues an event, unless the caller must wait first."""
        sender = self._sender
        outbox = sender.outbox
        if outbox.used_bytes >= self._memory_bytes or not sender.event_limit or self._io.is_inherited:
            return None
        if self._encoder is not None and value is not None:
            value = self._encoder.encode(value)
        elif type(value) is not bytes:
            value = _to_bytes("value", value)
        size = 0 if value is None else len(value)
        if key is not None:
            if type(key) is not bytes:
                key = _to_bytes("key", key)
            size += len(key)
        if headers:
            headers = _to_headers(headers)
        if deliver_at is not None:
            headers = _with_delivery_time(headers or (), deliver_at)
        if _tracing.MODULE in sys.modules:
            headers = _tracing.inject(headers or ())
        # A node would reject the whole batch of an event that exceeds a limit.
        if headers:
            size += sum(len(name.encode()) + len(content or b"") for name, content in headers)
            if len(headers) > _MAX_HEADERS:
                raise _invalid(Reason.INVALID_ARGUMENT, f"the event has more than {_MAX_HEADERS} headers")
        if size > sender.event_limit:
            raise _invalid(Reason.EVENT_TOO_LARGE, f"the event is {size} bytes; the limit is {sender.event_limit}")
        if timestamp_ms is None:
            timestamp_ms = time.time_ns() // 1_000_000
        elif not isinstance(timestamp_ms, int) or not 0 <= timestamp_ms < 1 << 48:
            raise _invalid(Reason.INVALID_ARGUMENT, f"invalid timestamp_ms {timestamp_ms!r}: expected Unix time as int")
        if idempotency_key is not None:
            size += _size_of_idempotency_key(idempotency_key)
        delivery = Delivery()
        delivery._io = self._io
        with sender.lock:
            if sender.is_closed:
                return None
            if partition is not None:
                # Only the responses to batches report added partitions, so the node checks those of other events.
                count = len(outbox.partitions)
                if not (isinstance(partition, int) and 0 <= partition < (1 << 32 if idempotency_key else count)):
                    message = f"invalid partition {partition!r}: expected 0 to {count - 1}"
                    raise _invalid(Reason.NO_SUCH_PARTITION, message)
            if idempotency_key is None and not outbox.backlog:
                delivery._batch, delivery._index = outbox.add(key, value, headers, timestamp_ms, size, partition)
            else:
                event = BacklogEvent(
                    Batch(0), idempotency_key, key, value, headers or (), timestamp_ms, size, partition
                )
                delivery._batch, delivery._index = outbox.add_to_backlog(event)
        if outbox.has_new_work:
            outbox.has_new_work = False
            self._io.loop.call_soon_threadsafe(sender.wake)
        return delivery

    async def send(
        self,
        value: V | None,
        *,
        key: Data | None = None,
        headers: HeaderInput = (),
        timestamp_ms: int | None = None,
        partition: int | None = None,
        idempotency_key: str | None = None,
        deliver_at: datetime | None = None,
    ) -> Delivery:
        """Queues an event, and waits only if the buffer is full. A str is sent as UTF-8, and None is a tombstone."""
        while (
            delivery := self._try_send(value, key, headers, timestamp_ms, partition, idempotency_key, deliver_at)
        ) is None:
            await self._wait_for_memory()
        return delivery

    async def publish(self, value: V | None, *, timeout: float | None = None, **options: Unpack[EventOptions]) -> Ack:
        """Sends an event and waits until it is stored. For high throughput, use `send`.

        After `timeout` seconds, it raises `TimeoutError`. That does not recall the event, which may still be stored.
        """
        deadline = deadline_after(timeout)
        while not (delivery := self._try_send(value, **options)):
            await self._wait_for_memory(deadline)
        return await delivery._wait(self._waiter, deadline)

    async def flush(self, timeout: float | None = None) -> None:
        """Waits for the events sent so far. Raises `PublishError` for failures that no `Delivery` has raised."""
        self._io.check_process()
        self._check_may_wait()
        deadline = Deadline(timeout)
        with self._sender.lock:
            batches = self._sender.outbox.pending()
        while batches:
            if not await self._waiter.wait((batch := batches.pop()).settled, deadline.left):
                raise TimeoutError(f"events were not acknowledged within {timeout} s, and are still being published")
            if isinstance(batch.outcome, list):
                batches += {moved for moved, _ in batch.outcome}
        # The I/O thread holds the lock until it has dispatched the callbacks of a batch.
        with self._sender.lock:
            callbacks_done = self._io.callbacks_done()
        await self._waiter.wait(callbacks_done)
        if not self._waiter.is_blocking:
            await asyncio.sleep(0)
        with self._sender.lock:
            if failure := self._sender.outbox.take_failure():
                raise failure

    async def close(self, timeout: float | None = None) -> None:
        """Flushes and stops. Events that are still pending after `timeout` seconds fail."""
        try:
            if timeout is None and not self._io.is_inherited:
                await self.flush()
        except PublishError:
            await super().close()
            raise
        await super().close(timeout)


class Publisher[V = Data](BlockingHandle[AsyncPublisher[V]]):
    """The blocking form of `AsyncPublisher`. Threads can share it."""

    def send(
        self,
        value: V | None,
        *,
        key: Data | None = None,
        headers: HeaderInput = (),
        timestamp_ms: int | None = None,
        partition: int | None = None,
        idempotency_key: str | None = None,
        deliver_at: datetime | None = None,
    ) -> Delivery:
        """Queues an event, and blocks only if the buffer is full. A str is sent as UTF-8, and None is a tombstone."""
        while (
            delivery := self._inner._try_send(value, key, headers, timestamp_ms, partition, idempotency_key, deliver_at)
        ) is None:
            drive(self._inner._wait_for_memory())
        return delivery

    def publish(self, value: V | None, *, timeout: float | None = None, **options: Unpack[EventOptions]) -> Ack:
        """The blocking form of `AsyncPublisher.publish`. For high throughput, use `send`."""
        return drive(self._inner.publish(value, timeout=timeout, **options))

    flush = blocking(AsyncPublisher[Any].flush)
