"""Reads a stream on the I/O thread into a bounded buffer, and resumes after failures.

Invariant: every offset of a lane is buffered once and in order, or is reported as a gap.
"""

from collections import deque
from contextlib import closing
from typing import NamedTuple

from . import _cursor, proto
from ._cluster import Cluster, Retries
from ._grpc import MAX_MESSAGE_BYTES, SUBSCRIBE, Call
from ._nodes import Node
from ._runtime import Signal, log
from .errors import MeridianError
from .events import FilterFailure, Gap, Lane, lane_of
from .reasons import Reason

_RECREATE_TIMEOUT = 2.0


class Chunk(NamedTuple):
    """The offsets of a lane from `first` up to `next`. Without a batch or a gap, a filter has omitted them."""

    lane: Lane
    first: int
    next: int
    batch: bytes = b""
    base_offset: int = 0
    hlc: int = 0
    stream_offset_delta: int | None = None
    gap: Gap | None = None
    # If set, the chunk has no offsets.
    filter_failure: FilterFailure | None = None


def report_stalls(known: set[str], stalled: list[proto.StalledTransaction]) -> set[str]:
    messages = {transaction.message for transaction in stalled}
    for message in messages - known:
        log.warning("a stalled transaction blocks a consumer: %s", message)
    return messages


class Subscription:
    def __init__(
        self, cluster: Cluster, start: proto.SubscribeStart, changed: Signal, timeout: float, until_caught_up: bool
    ) -> None:
        self._cluster, self._start, self._changed = cluster, start, changed
        self._timeout, self._until_caught_up = timeout, until_caught_up
        # The application takes chunks from the left. It reads `has_ended` and `error` once none are left.
        self.chunks: deque[Chunk] = deque()
        self.has_ended = False
        self.error: MeridianError | None = None
        # The stream's ID and the offsets at which reading started. None until a node has resolved the start.
        self.origin = _cursor.decode(start.cursor) if start.cursor else None
        self._offsets = dict(self.origin[1]) if self.origin else {}
        self._partitions = frozenset(start.only_partitions)
        # If true, a new lane starts at the offset that the node chooses.
        self._starts_mid_stream = start.HasField("latest") or start.HasField("not_before_ms")
        self._call: Call[proto.SubscribeResponse] | None = None
        # Totals in bytes: batches that were buffered, that the application has taken, and that may be sent.
        self._received = self._taken = self._granted = 0
        self._stalls: set[str] = set()
        self._task = cluster.io.loop.create_future()

    def start(self) -> None:
        if not self._task.done():
            self._task = self._cluster.io.spawn(self._run())

    def cancel(self) -> None:
        self._task.cancel()

    def pop(self) -> None:
        """Removes the first chunk. Called by the application's thread."""
        self._taken += len(self.chunks.popleft().batch)
        if self._taken + self._start.credit_bytes * 3 // 4 >= self._granted:
            self._cluster.io.loop.call_soon_threadsafe(self._grant_credit)

    def _grant_credit(self) -> None:
        if self._call and (credit := self._taken + self._start.credit_bytes - self._granted) > 0:
            self._granted += credit
            self._call.send(proto.SubscribeRequest(credit=proto.Credit(bytes=credit)))

    async def _run(self) -> None:
        # Damaged data is repaired in the background. Subscribing succeeds meanwhile, so it needs its own timer.
        retries, repairs = Retries(self._cluster, self._timeout), Retries(self._cluster, self._timeout)
        try:
            self._start.stream.tenant = await self._cluster.tenant()
            await self._cluster.zone.wait_for_first_lookup()
            while True:
                zone_node = self._cluster.zone.node()
                node, received = zone_node or retries.pick(), self._received
                try:
                    # A latest-by-key subscription stays where it is, because another node would repeat its scan.
                    if await self._read(node, retries, may_move=not zone_node and not self._start.latest_by_key):
                        return
                except MeridianError as error:
                    if self._received > received:
                        repairs.succeed(node)
                    if self._start.filter and error.reason == Reason.INVALID_ARGUMENT:
                        error = await self._explain_refusal(node, error)
                    if error.reason == Reason.DAMAGED and error.code:
                        error.retry_after = 0.5
                        await repairs.pause(node, error, retry=True)
                    else:
                        is_gone = error.reason == Reason.STREAM_NOT_FOUND and self.origin is not None
                        await retries.pause(node, error, retry=is_gone and retries.failing_for < _RECREATE_TIMEOUT)
        except MeridianError as error:
            self.error = error
        except Exception as error:
            log.exception("a subscription failed")
            self.error = MeridianError(Reason.INTERNAL, repr(error))
        finally:
            self.has_ended = True
            self._changed.notify()

    async def _explain_refusal(self, node: Node, refusal: MeridianError) -> MeridianError:
        """Returns a clearer error if the node is too old for filters."""
        try:
            await self._cluster.check_filter(node, self._start.filter)
        except MeridianError as error:
            return error if error.reason == Reason.VERSION_UNSUPPORTED else refusal
        return refusal

    async def _read(self, node: Node, retries: Retries, may_move: bool) -> bool:
        """Returns true once the subscription is complete, or false if it should move to the client's zone."""
        request = proto.SubscribeRequest(start=self._start)
        request.start.max_message_bytes = MAX_MESSAGE_BYTES
        if self.origin:
            request.start.stream_id = self.origin[0]
            request.start.cursor = _cursor.encode(self.origin[0], self._offsets)
        with closing(await self._cluster.connect(node)) as connection:
            call = await connection.open(SUBSCRIBE, proto.SubscribeResponse)
            # Chunks from an earlier connection still count against the buffer.
            request.start.credit_bytes = max(self._taken + self._start.credit_bytes - self._received, 1)
            self._call, self._granted = call, self._received + request.start.credit_bytes
            call.send(proto.SubscribeRequest(filtered_start=request.start) if self._start.filter else request)
            while True:
                response = await call.receive()
                if response.HasField("started"):
                    retries.succeed(node)
                self._on_response(response)
                if response.mark.caught_up and self._until_caught_up:
                    return True
                if may_move and self._cluster.zone.node():
                    return False

    def _on_response(self, response: proto.SubscribeResponse) -> None:
        kind = response.WhichOneof("response")
        if kind == "batch":
            batch = response.batch
            first, end, data = max(batch.base_offset, batch.first_wanted), batch.base_offset + batch.events, batch.batch
            delta = batch.stream_offset_delta if batch.HasField("stream_offset_delta") else None
            if self._push(Chunk(lane_of(batch.lane), first, end, data, batch.base_offset, batch.hlc, delta)):
                self._received += len(data)
            else:
                self._granted -= len(data)
                self._grant_credit()
        elif kind == "started":
            if self._start.latest_by_key and not response.started.latest_by_key:
                raise MeridianError(Reason.VERSION_UNSUPPORTED, "the node does not support latest_by_key")
            self._start.initial_purge_generation = response.started.initial_purge_generation
            # Later, the buffer could hold chunks of both streams.
            self._start.accepts_translated_cursor = False
            if not self.origin or response.started.cursor_translated:
                stream_id, self._offsets = _cursor.decode(response.started.cursor)
                self.origin = stream_id, dict(self._offsets)
                self._changed.notify()
        elif kind == "gap":
            gap = Gap(lane_of(response.gap.lane), response.gap.first, response.gap.next, response.gap.reason)
            self._push(Chunk(gap.lane, gap.first, gap.next, gap=gap))
        elif kind == "skipped":
            self._push(Chunk(lane_of(response.skipped.lane), response.skipped.first, response.skipped.next))
        elif kind == "filter_failure":
            lane, failure = lane_of(response.filter_failure.lane), response.filter_failure
            offsets = tuple(offset for offset in failure.offsets if offset >= self._offsets.get(lane, 0))
            if offsets and (not self._partitions or lane.partition in self._partitions):
                self.chunks.append(Chunk(lane, 0, 0, filter_failure=FilterFailure(lane, offsets, failure.reason)))
                self._changed.notify()
        elif kind == "mark":
            for lane, offset in _cursor.decode(response.mark.cursor)[1].items():
                self._push(Chunk(lane, offset, offset))
            self._stalls = report_stalls(self._stalls, list(response.mark.stalled))
            if response.mark.warning:
                log.warning("%s", response.mark.warning)

    def _push(self, chunk: Chunk) -> bool:
        """Buffers the part of a chunk that is new. Returns false if there is none."""
        if self._partitions and chunk.lane.partition not in self._partitions:
            return False
        expected = self._offsets.get(chunk.lane, chunk.first if self._starts_mid_stream else 0)
        if chunk.first > expected:
            message = f"lane {chunk.lane} continues at offset {chunk.first} instead of {expected}"
            raise MeridianError(Reason.DAMAGED, message)
        if chunk.next <= self._offsets.get(chunk.lane, 0):
            return False
        self._offsets[chunk.lane] = chunk.next
        self.chunks.append(chunk._replace(first=expected, gap=chunk.gap and chunk.gap._replace(first=expected)))
        self._changed.notify()
        return True
