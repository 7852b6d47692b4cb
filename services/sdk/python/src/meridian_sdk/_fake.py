"""The node behind `testing.FakeCluster`. It implements the gRPC calls in memory, on the I/O thread."""

import asyncio
import bisect
import itertools
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

from google.protobuf.message import Message

from . import _cursor, proto
from ._fake_stream import FakeGroup, FakeQueue, FakeStream, lease_of, seconds_until_due
from ._grpc import PUBLISH_BATCHES, SUBSCRIBE, Call
from ._records import decode_batch, encode_batch, encode_record
from .errors import MeridianError, UnreachableError
from .events import Lane, RawEvent, lane_message
from .reasons import Reason

_REQUEST_TYPES: dict[str, Any] = {path: request for request, (path, _) in proto.METHODS.items()}
_REQUEST_TYPES |= {PUBLISH_BATCHES: proto.PublishBatchesRequest, SUBSCRIBE: proto.SubscribeRequest}
# A handler yields its responses, and None whenever it waits for a change.
Responses = Iterator[Any]


class FakeNode:
    def __init__(self) -> None:
        self._streams: dict[str, FakeStream] = {}
        self._schemas: list[proto.SchemaDefinition] = []
        self._ids = itertools.count(1)
        self.publish_failure: str | None = None
        self._timer: asyncio.TimerHandle | None = None
        self.filters: dict[str, Callable[[RawEvent], object]] = {}
        self.calls: dict[Call[Any], tuple[Responses, bool]] = {}

    def create(self, name: str, partitions: int, home: proto.HomeSettings | None = None) -> FakeStream:
        if name not in self._streams:
            reference = proto.StreamRef(tenant="default", stream=name)
            settings = proto.StreamSettings(partitions=partitions, home=home)
            status = None if home is None else proto.HomeStatus(term=1)
            row = proto.Stream(id=next(self._ids), name=reference, settings=settings, home=status)
            self._streams[name] = FakeStream(row)
        return self._streams[name]

    def trim(self, name: str) -> None:
        stream = self._named(name)
        stream.starts = {lane: len(log) for lane, log in stream.log.copy().items()}

    def _named(self, name: str) -> FakeStream:
        if name not in self._streams:
            raise MeridianError(Reason.STREAM_NOT_FOUND, f"stream {name} does not exist")
        return self._streams[name]

    def _stream(self, request: Any) -> FakeStream:
        return self._named(request.stream.stream)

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

    def _advance_after(self, seconds: float) -> None:
        """Advances the calls after this time, unless an earlier timer is pending."""
        loop = asyncio.get_running_loop()
        if not self._timer or not loop.time() < self._timer.when() <= loop.time() + seconds:
            self._timer = loop.call_later(seconds, self.advance)

    def handle(self, request: Any) -> Responses:
        match request:
            case proto.WhoAmIRequest():
                yield proto.WhoAmIResponse(tenant="default")
            case proto.GetTopologyRequest():
                yield proto.GetTopologyResponse(node=1, region="fake", supported_feature_level=14)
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
            case proto.PublishOnceRequest() if self.publish_failure:
                raise MeridianError(self.publish_failure, "fail_publishes was called")
            case proto.PublishOnceRequest():
                stream = self._stream(request)
                results = [stream.append_once(each.idempotency_key, each.event) for each in request.events]
                yield proto.PublishResponse(results=results)
            case proto.PublishBatchesRequest():
                events = decode_batch(request.batch or request.batch_with_delivery_times, Lane(0, 0, 0, 0), 0)
                first = self._stream(request).append(request.partition, events)
                published = proto.PublishedBatch(first=first, events=len(events))
                yield proto.PublishBatchesResponse(request_id=request.request_id, published=published)
            case proto.SubscribeRequest():
                start = request.start if request.HasField("start") else request.filtered_start
                yield from self._subscribe(self._stream(start), start)
            case proto.CheckFilterRequest():
                self._check_filter(request.filter)
                yield proto.CheckFilterResponse()
            case proto.HeartbeatRequest():
                yield from self._heartbeat(self._stream(request), request)
            case proto.CommitRequest():
                self._stream(request).groups[request.group].offsets |= _cursor.decode(request.cursor)[1]
                yield proto.CommitResponse()
            case proto.GetGroupRequest():
                yield proto.GetGroupResponse(group=self._stream(request).describe_group(request.group))
            case proto.ResetGroupRequest():
                yield self._stream(request).reset_group(request)
            case proto.RedriveRequest():
                yield self._redrive(self._stream(request), request)
            case proto.PutQueueRequest(group=name) if name in self._stream(request).groups:
                raise MeridianError(Reason.INVALID_ARGUMENT, f"{name} is a consumer group; choose another queue name")
            case proto.PutQueueRequest():
                queue = self._stream(request).queues[request.group]
                queue.settings = request.settings
                queue.filter = request.filter if request.HasField("filter") else queue.filter
                yield proto.PutQueueResponse(settings=request.settings, filter=queue.filter)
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

    def _check_filter(self, expression: str) -> None:
        if expression and expression not in self.filters:
            raise MeridianError(Reason.INVALID_ARGUMENT, f"unknown filter {expression!r}; call define_filter first")

    def _evaluate(self, expression: str, lane: Lane, offset: int, event: RawEvent) -> bool | str:
        """Returns whether the event matches, or why the filter cannot be evaluated."""
        try:
            return not expression or bool(self.filters[expression](replace(event, lane=lane, offset=offset)))
        except Exception as error:
            return repr(error)

    def _subscribe(self, stream: FakeStream, start: proto.SubscribeStart) -> Responses:
        self._check_filter(start.filter)
        offsets = stream.offsets_at(start)
        yield proto.SubscribeResponse(started=proto.SubscribeStarted(cursor=_cursor.encode(stream.row.id, offsets)))
        while True:
            for lane, log in stream.log.items():
                if (first := offsets.get(lane, 0)) < (retained := stream.starts.get(lane, 0)):
                    gap = proto.Gap(lane=lane_message(lane), first=first, next=retained, reason="trimmed")
                    offsets[lane] = retained
                    yield proto.SubscribeResponse(gap=gap)
                ends = range(1, len(log) + 1) if start.filter else stream.batch_ends[lane]
                for end in ends[bisect.bisect(ends, offsets.get(lane, 0)) :]:
                    events = log[(first := offsets.get(lane, 0)) : end]
                    if (verdict := self._evaluate(start.filter, lane, first, events[0])) is not True:
                        if verdict:
                            failure = proto.FilterFailure(lane=lane_message(lane), offsets=[first], reason=verdict)
                            yield proto.SubscribeResponse(filter_failure=failure)
                        offsets[lane], skipped = end, proto.Skipped(lane=lane_message(lane), first=first, next=end)
                        yield proto.SubscribeResponse(skipped=skipped)
                        continue
                    records = [
                        encode_record(n, e.timestamp_ms, e.key, e.value, e.headers) for n, e in enumerate(events)
                    ]
                    data, offsets[lane] = encode_batch(records, 0, 0, "none", (-1, -1, -1)), end
                    batch = proto.Batch(lane=lane_message(lane), base_offset=first, events=len(events), batch=data)
                    batch.hlc = first
                    if stream.row.HasField("home"):
                        batch.stream_offset_delta = 0
                    yield proto.SubscribeResponse(batch=batch)
            yield proto.SubscribeResponse(mark=proto.Mark(cursor=_cursor.encode(stream.row.id, {}), caught_up=True))
            yield None

    def _heartbeat(self, stream: FakeStream, request: proto.HeartbeatRequest) -> Responses:
        if not (group := stream.groups.get(request.group)):
            group = stream.groups[request.group] = FakeGroup(stream.offsets_at(request.start), request.filter)
        if request.filter not in ("", group.filter):
            message = f"group {request.group} has the filter {group.filter!r}, not {request.filter!r}"
            raise MeridianError(Reason.INVALID_ARGUMENT, message)
        me, holds = request.member, {held.partition for held in request.holds}
        group.members = sorted({*group.members} - {me} if request.leaves else {*group.members, me})
        for number in set(request.uncommitted_partitions) - holds:
            if group.owners.get(number, ("", 0))[0] == me:
                group.repeated_before[number] = len(stream.log[stream.lane(number)])
        group.owners = {number: owner for number, owner in group.owners.items() if owner[0] != me or number in holds}
        count = stream.row.settings.partitions
        response = proto.HeartbeatResponse(stream_id=stream.row.id, stream_partitions=count, assignment_units=count)
        for number in range(0 if request.leaves else count):
            is_mine = group.members[number % len(group.members)] == me
            if is_mine:
                group.owners.setdefault(number, (me, next(self._ids)))
            if number in group.owners and group.owners[number][0] == me:
                row = response.partitions.add(partition=number, epoch=group.owners[number][1], give_up=not is_mine)
                row.repeated_before_hlc = group.repeated_before.get(number, 0)
        response.cursor, response.filter = _cursor.encode(stream.row.id, group.offsets), group.filter
        yield response

    def _lease(self, request: proto.ReceiveRequest) -> Iterator[proto.LeasedEvent]:
        queue = self._stream(request).queues[request.group]
        for lane, offset, event in self._stream(request).retained():
            if (lease := lease_of(lane, offset)) in queue.leased or lease in queue.finished:
                continue
            if isinstance(verdict := self._evaluate(queue.filter, lane, offset, event), str):
                self._dead_letter(request, queue, lease, event)
            elif not verdict:
                queue.finished.add(lease)
            elif (wait := seconds_until_due(event)) > 0:
                self._advance_after(wait)
            else:
                queue.leased[lease], queue.tries[lease] = event, (tries := queue.tries.get(lease, 0) + 1)
                stored = proto.StoredEvent(offset=offset, key=event.key, value=event.value)
                stored.timestamp_ms = event.timestamp_ms
                stored.headers.extend(proto.Header(key=name, value=value) for name, value in event.headers)
                lease_ms = request.lease_ms or 30_000
                yield proto.LeasedEvent(
                    lease=lease, lane=lane_message(lane), event=stored, tries=tries, lease_ms=lease_ms
                )

    def _redrive(self, stream: FakeStream, request: proto.RedriveRequest) -> proto.RedriveResponse:
        if not (queue := stream.queues.get(request.group)):
            raise MeridianError(Reason.GROUP_NOT_FOUND, f"queue {request.group} does not exist")
        leases = queue.dead[: request.max_events or None]
        del queue.dead[: len(leases)]
        for lease in leases:
            queue.finished.remove(lease)
            queue.tries.pop(lease, None)
        return proto.RedriveResponse(redriven=len(leases))

    def _settle(self, request: proto.SettleRequest, outcome: proto.Settlement) -> proto.SettledLease:
        queue, lease = self._stream(request).queues[request.group], outcome.lease
        if not outcome.extend_ms:
            event = queue.leased.pop(lease)
            queue.tries[lease] -= outcome.give_back.untried
            if outcome.done:
                queue.finished.add(lease)
            elif outcome.reject or queue.tries[lease] >= (queue.settings.max_tries or 5):
                self._dead_letter(request, queue, lease, event)
        return proto.SettledLease()

    def _dead_letter(self, request: Any, queue: FakeQueue, lease: bytes, event: RawEvent) -> None:
        queue.finished.add(lease)
        queue.dead.append(lease)
        default = f"{request.stream.stream}.{request.group.replace('.', '_')}.dead"
        self.create(queue.settings.dead_letters or default, 1).append(0, [event])


class FakeConnection:
    is_usable, is_closed = True, False

    def __init__(self, node: FakeNode) -> None:
        self._node = node
        self._calls: set[Call[Any]] = set()

    async def open[M: Message](
        self, path: str, response_type: type[M], fallback_from: str = "", timeout: float | None = None
    ) -> Call[M]:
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
            call.end(UnreachableError("the connection was closed"))
