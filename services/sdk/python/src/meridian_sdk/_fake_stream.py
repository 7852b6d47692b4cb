"""A stream of `testing.FakeCluster`, with its events, idempotency keys, groups and queues."""

import time
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from . import _cursor, proto
from ._records import partition_for_key
from .errors import MeridianError
from .events import DELIVER_AT_HEADER, Event, Lane, RawEvent, lane_message
from .reasons import Reason

# A repeat may differ from the first event in these headers.
_PER_ATTEMPT_HEADERS = ("traceparent", "tracestate", "ce_time", DELIVER_AT_HEADER)


@dataclass
class FakeGroup:
    offsets: dict[Lane, int]
    filter: str = ""
    members: list[str] = field(default_factory=list)
    # The member and the epoch of each assigned partition.
    owners: dict[int, tuple[str, int]] = field(default_factory=dict)
    # The offset before which each partition's events may be redeliveries. Offsets also serve as clock values.
    repeated_before: dict[int, int] = field(default_factory=dict)


@dataclass
class FakeQueue:
    settings: proto.QueueSettings = field(default_factory=proto.QueueSettings)
    filter: str = ""
    tries: dict[bytes, int] = field(default_factory=dict)
    leased: dict[bytes, RawEvent] = field(default_factory=dict)
    finished: set[bytes] = field(default_factory=set)
    dead: list[bytes] = field(default_factory=list)


@dataclass
class FakeStream:
    row: proto.Stream
    log: dict[Lane, list[RawEvent]] = field(default_factory=lambda: defaultdict(list))
    groups: dict[str, FakeGroup] = field(default_factory=dict)
    queues: dict[str, FakeQueue] = field(default_factory=lambda: defaultdict(FakeQueue))
    # The offset of the first retained event of each lane, and the offset after each batch.
    starts: dict[Lane, int] = field(default_factory=dict)
    batch_ends: dict[Lane, list[int]] = field(default_factory=lambda: defaultdict(list))
    # The content and the position of the first event of each idempotency key.
    first_events: dict[str, tuple[object, proto.Position]] = field(default_factory=dict)

    def lane(self, partition: int) -> Lane:
        return Lane(self.row.id, 1, 1, partition)

    def append(self, partition: int, events: list[RawEvent]) -> proto.Position:
        log = self.log[lane := self.lane(partition)]
        log += events
        self.batch_ends[lane].append(len(log))
        return proto.Position(lane=lane_message(lane), offset=len(log) - len(events), regions=["fake"])

    def append_once(self, idempotency_key: str, event: proto.Event) -> proto.EventResult:
        key, value, partition = (_optional(event, name) for name in ("key", "value", "partition"))
        headers = [(header.key, _optional(header, "value")) for header in event.headers]
        content = key, value, partition, [each for each in headers if each[0] not in _PER_ATTEMPT_HEADERS]
        if first := self.first_events.get(idempotency_key):
            if first[0] == content:
                return proto.EventResult(position=first[1], duplicate=True)
            message = f"idempotency key {idempotency_key!r} was used for an event with other content; use a new key"
            cause = {"cause": "idempotency_key_reused"}
            return proto.EventResult(error=proto.Error(reason=Reason.INVALID_ARGUMENT, message=message, metadata=cause))
        count = self.row.settings.partitions
        if partition is None:
            partition = len(self.first_events) % count if key is None else partition_for_key(key, count)
        if partition >= count:
            message = f"stream {self.row.name.stream} has no partition {partition}"
            return proto.EventResult(error=proto.Error(reason=Reason.NO_SUCH_PARTITION, message=message))
        position = self.append(partition, [Event(self.lane(partition), 0, event.timestamp_ms, key, value, headers)])
        self.first_events[idempotency_key] = content, position
        return proto.EventResult(position=position)

    def retained(self) -> Iterator[tuple[Lane, int, RawEvent]]:
        for lane, log in self.log.items():
            for offset in range(self.starts.get(lane, 0), len(log)):
                yield lane, offset, log[offset]

    def offsets_at(self, start: proto.SubscribeStart | proto.GroupStart) -> dict[Lane, int]:
        if start.cursor:
            return _cursor.decode(start.cursor)[1]
        offsets = {lane: len(log) for lane, log in self.log.items()}
        for lane, offset, event in () if start.HasField("latest") else self.retained():
            if event.timestamp_ms >= start.time_ms:
                offsets[lane] = min(offsets[lane], offset)
        return offsets

    def describe_group(self, name: str) -> proto.Group:
        if queue := self.queues.get(name):
            due = [lease_of(lane, offset) for lane, offset, event in self.retained() if seconds_until_due(event) <= 0]
            lag = len(set(due) - queue.finished)
            return proto.Group(group=name, queue=queue.settings, filter=queue.filter, lag=proto.GroupLag(events=lag))
        offsets = self.group(name).offsets
        lag = sum(offset >= offsets.get(lane, 0) for lane, offset, _ in self.retained())
        return proto.Group(group=name, filter=self.group(name).filter, lag=proto.GroupLag(events=lag))

    def group(self, name: str) -> FakeGroup:
        if name not in self.groups:
            raise MeridianError(Reason.GROUP_NOT_FOUND, f"group {name} does not exist")
        return self.groups[name]

    def reset_group(self, request: proto.ResetGroupRequest) -> proto.ResetGroupResponse:
        group, offsets = self.group(request.group), self.offsets_at(request.to)
        if group.members:
            raise MeridianError(Reason.GROUP_IN_USE, f"group {request.group} has members; close them first")
        moves = [offsets.get(lane, 0) - group.offsets.get(lane, 0) for lane in self.log]
        before, after = (_cursor.encode(self.row.id, each) for each in (group.offsets, offsets))
        if not request.dry_run:
            group.offsets = offsets
        again, skipped = sum(max(-move, 0) for move in moves), sum(max(move, 0) for move in moves)
        return proto.ResetGroupResponse(before=before, after=after, again=again, skipped=skipped)


def _optional(message: proto.Event | proto.Header, name: str) -> Any:
    return getattr(message, name) if message.HasField(name) else None


def lease_of(lane: Lane, offset: int) -> bytes:
    return f"{lane}/{offset}".encode()


def seconds_until_due(event: RawEvent) -> float:
    """Returns the time until the event's delivery time. It is not positive if the event is due."""
    text = (event.header(DELIVER_AT_HEADER) or b"0").decode()
    at = int(text) / 1000 if text.isdecimal() else datetime.fromisoformat(text).timestamp()
    return at - time.time()
