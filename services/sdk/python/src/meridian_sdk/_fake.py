"""The node behind `testing.FakeCluster`. It implements the gRPC calls in memory, on the I/O thread."""

from __future__ import annotations

import asyncio
import itertools
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

from . import _cursor, proto
from ._grpc import PUBLISH_BATCHES, SUBSCRIBE, Call, M
from ._records import decode_batch, encode_batch, encode_record
from .errors import MeridianError
from .events import Lane, RawEvent, lane_message
from .reasons import Reason

_REQUEST_TYPES: dict[str, Any] = {path: request for request, (path, _) in proto.METHODS.items()}
_REQUEST_TYPES |= {PUBLISH_BATCHES: proto.PublishBatchesRequest, SUBSCRIBE: proto.SubscribeRequest}
# A handler yields its responses, and None whenever it waits for a change.
Responses = Iterator[Any]


@dataclass
class _Group:
    offsets: dict[Lane, int]
    members: list[str] = field(default_factory=list)
    # The member and the epoch of each assigned partition.
    owners: dict[int, tuple[str, int]] = field(default_factory=dict)


@dataclass
class _Queue:
    settings: proto.QueueSettings = field(default_factory=proto.QueueSettings)
    tries: dict[bytes, int] = field(default_factory=dict)
    leased: dict[bytes, RawEvent] = field(default_factory=dict)
    finished: set[bytes] = field(default_factory=set)


@dataclass
class _Stream:
    row: proto.Stream
    log: dict[Lane, list[RawEvent]] = field(default_factory=lambda: defaultdict(list))
    groups: dict[str, _Group] = field(default_factory=dict)
    queues: dict[str, _Queue] = field(default_factory=lambda: defaultdict(_Queue))

    def append(self, partition: int, events: list[RawEvent]) -> proto.Position:
        log = self.log[lane := Lane(self.row.id, 1, 1, partition)]
        log += events
        return proto.Position(lane=lane_message(lane), offset=len(log) - len(events), regions=["fake"])

    def offsets_at(self, start: proto.SubscribeStart | proto.GroupStart) -> dict[Lane, int]:
        time = float("inf") if start.HasField("latest") else start.time_ms
        return (_cursor.decode(start.cursor)[1] if start.cursor else None) or {
            lane: next((offset for offset, event in enumerate(log) if event.timestamp_ms >= time), len(log))
            for lane, log in self.log.items()
            if not start.cursor
        }


class FakeNode:
    def __init__(self) -> None:
        self._streams: dict[str, _Stream] = {}
        self._schemas: list[proto.SchemaDefinition] = []
        self._ids = itertools.count(1)
        self.publish_failure: str | None = None
        self.calls: dict[Call[Any], tuple[Responses, bool]] = {}

    def create(self, name: str, partitions: int, home: proto.HomeSettings | None = None) -> _Stream:
        if name not in self._streams:
            reference = proto.StreamRef(tenant="default", stream=name)
            settings = proto.StreamSettings(partitions=partitions, home=home)
            status = None if home is None else proto.HomeStatus(term=1)
            row = proto.Stream(id=next(self._ids), name=reference, settings=settings, home=status)
            self._streams[name] = _Stream(row)
        return self._streams[name]

    def _stream(self, request: Any) -> _Stream:
        if (name := request.stream.stream) not in self._streams:
            raise MeridianError(Reason.STREAM_NOT_FOUND, f"stream {name} does not exist")
        return self._streams[name]

    def advance(self) -> None:
        """Runs every call until it has to wait."""
        for _ in range(2):
            for call, (responses, is_unary) in list(self.calls.items()):
                try:
                    while (response := next(responses, None)) is not None:
                        call.feed(response.ByteSize().to_bytes(5, "big") + response.SerializeToString())
                        if is_unary:
                            call.end()
                except MeridianError as error:
                    call.end(error)

    def handle(self, request: Any) -> Responses:
        match request:
            case proto.WhoAmIRequest():
                yield proto.WhoAmIResponse(tenant="default")
            case proto.GetTopologyRequest():
                yield proto.GetTopologyResponse(node=1, region="fake")
            case proto.CreateStreamRequest(stream=name, settings=settings):
                home = settings.home if settings.HasField("home") else None
                yield proto.CreateStreamResponse(stream=self.create(name.stream, settings.partitions, home).row)
            case proto.GetStreamRequest():
                yield proto.GetStreamResponse(stream=self._stream(request).row)
            case proto.ListStreamsRequest():
                yield proto.ListStreamsResponse(streams=[stream.row for stream in self._streams.values()])
            case proto.UpdateStreamRequest():
                row = self._stream(request).row
                updated = proto.StreamSettings(home=row.settings.home if row.HasField("home") else None)
                updated.MergeFrom(request.settings)
                row.settings.CopyFrom(updated)
                yield proto.UpdateStreamResponse(stream=row)
            case proto.DeleteStreamRequest():
                del self._streams[self._stream(request).row.name.stream]
                yield proto.DeleteStreamResponse()
            case proto.InitProducerRequest():
                yield proto.InitProducerResponse(id=next(self._ids))
            case proto.PublishBatchesRequest() if self.publish_failure:
                error = proto.Error(reason=self.publish_failure, message="fail_publishes was called")
                yield proto.PublishBatchesResponse(request_id=request.request_id, error=error)
            case proto.PublishBatchesRequest():
                events = decode_batch(request.batch, Lane(0, 0, 0, 0), 0)
                first = self._stream(request).append(request.partition, events)
                published = proto.PublishedBatch(first=first, events=len(events))
                yield proto.PublishBatchesResponse(request_id=request.request_id, published=published)
            case proto.SubscribeRequest():
                yield from self._subscribe(self._stream(request.start), request.start)
            case proto.HeartbeatRequest():
                yield from self._heartbeat(self._stream(request), request)
            case proto.CommitRequest():
                self._stream(request).groups[request.group].offsets |= _cursor.decode(request.cursor)[1]
                yield proto.CommitResponse()
            case proto.PutQueueRequest():
                self._stream(request).queues[request.group].settings = request.settings
                yield proto.PutQueueResponse(settings=request.settings)
            case proto.ReceiveRequest():
                while not (leased := list(itertools.islice(self._lease(request), request.max_events))):
                    yield None
                yield proto.ReceiveResponse(events=leased, region="fake")
            case proto.SettleRequest():
                yield proto.SettleResponse(leases=[self._settle(request, each) for each in request.settlements])
            case proto.LookupSchemaRequest(schema=schema):
                self._schemas += [] if schema in self._schemas else [schema]
                yield proto.LookupSchemaResponse(version=proto.SchemaVersion(id=self._schemas.index(schema) + 1))
            case proto.GetSchemaRequest(id=number):
                if not 0 < number <= len(self._schemas):
                    raise MeridianError(Reason.INVALID_ARGUMENT, "unknown schema", details={"registry_code": "40403"})
                yield proto.GetSchemaResponse(id=number, schema=self._schemas[number - 1])
            case _:
                raise MeridianError(Reason.FOREIGN, f"FakeCluster does not implement {type(request).__name__}")

    def _subscribe(self, stream: _Stream, start: proto.SubscribeStart) -> Responses:
        offsets = stream.offsets_at(start)
        yield proto.SubscribeResponse(started=proto.SubscribeStarted(cursor=_cursor.encode(stream.row.id, offsets)))
        while True:
            for lane, log in stream.log.items():
                if events := log[(first := offsets.get(lane, 0)) :]:
                    records = [
                        encode_record(n, e.timestamp_ms, e.key, e.value, e.headers) for n, e in enumerate(events)
                    ]
                    data, offsets[lane] = encode_batch(records, 0, 0, "none", (-1, -1, -1)), len(log)
                    batch = proto.Batch(lane=lane_message(lane), base_offset=first, events=len(events), batch=data)
                    if stream.row.HasField("home"):
                        batch.stream_offset_delta = 0
                    yield proto.SubscribeResponse(batch=batch)
            yield proto.SubscribeResponse(mark=proto.Mark(cursor=_cursor.encode(stream.row.id, {}), caught_up=True))
            yield None

    def _heartbeat(self, stream: _Stream, request: proto.HeartbeatRequest) -> Responses:
        group = stream.groups.setdefault(request.group, _Group(stream.offsets_at(request.start)))
        me, holds = request.member, {held.partition for held in request.holds}
        group.members = sorted({*group.members} - {me} if request.leaves else {*group.members, me})
        group.owners = {number: owner for number, owner in group.owners.items() if owner[0] != me or number in holds}
        count = stream.row.settings.partitions
        response = proto.HeartbeatResponse(stream_id=stream.row.id, stream_partitions=count, assignment_units=count)
        for number in range(0 if request.leaves else count):
            is_mine = group.members[number % len(group.members)] == me
            if is_mine:
                group.owners.setdefault(number, (me, next(self._ids)))
            if number in group.owners and group.owners[number][0] == me:
                response.partitions.add(partition=number, epoch=group.owners[number][1], give_up=not is_mine)
        response.cursor = _cursor.encode(stream.row.id, group.offsets)
        yield response

    def _lease(self, request: proto.ReceiveRequest) -> Iterator[proto.LeasedEvent]:
        queue = self._stream(request).queues[request.group]
        for lane, log in self._stream(request).log.items():
            for offset, event in enumerate(log):
                if (lease := f"{lane}/{offset}".encode()) not in queue.leased and lease not in queue.finished:
                    queue.leased[lease], queue.tries[lease] = event, (tries := queue.tries.get(lease, 0) + 1)
                    stored = proto.StoredEvent(offset=offset, key=event.key, value=event.value)
                    stored.timestamp_ms = event.timestamp_ms
                    stored.headers.extend(proto.Header(key=name, value=value) for name, value in event.headers)
                    lease_ms = request.lease_ms or 30_000
                    yield proto.LeasedEvent(
                        lease=lease, lane=lane_message(lane), event=stored, tries=tries, lease_ms=lease_ms
                    )

    def _settle(self, request: proto.SettleRequest, outcome: proto.Settlement) -> proto.SettledLease:
        queue, lease = self._stream(request).queues[request.group], outcome.lease
        if not outcome.extend_ms:
            event = queue.leased.pop(lease)
            queue.tries[lease] -= outcome.give_back.untried
            if outcome.done:
                queue.finished.add(lease)
            elif outcome.reject or queue.tries[lease] >= (queue.settings.max_tries or 5):
                queue.finished.add(lease)
                default = f"{request.stream.stream}.{request.group.replace('.', '_')}.dead"
                self.create(queue.settings.dead_letters or default, 1).append(0, [event])
        return proto.SettledLease()


class FakeConnection:
    is_usable = True

    def __init__(self, node: FakeNode) -> None:
        self._node = node
        self._calls: set[Call[Any]] = set()

    async def open(self, path: str, response_type: type[M], fallback_from: str = "") -> Call[M]:
        def write(data: bytes, is_unary: bool) -> None:
            if path != SUBSCRIBE or call not in self._node.calls:
                self._node.calls[call] = self._node.handle(_REQUEST_TYPES[path].FromString(data[5:])), is_unary
                self._node.advance()

        def reset() -> None:
            self._node.calls.pop(call, None)
            self._calls.discard(call)

        await asyncio.sleep(0)
        self._calls.add(call := Call(response_type, write, reset))
        return call

    def close(self) -> None:
        for call in list(self._calls):
            call.end()
