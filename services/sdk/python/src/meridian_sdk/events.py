"""The values that publishers and consumers return."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any, NamedTuple

from . import _tracing, proto
from ._clock import elapsed_time

if TYPE_CHECKING:
    from opentelemetry.context import Context

Headers = Sequence[tuple[str, bytes | None]]
DELIVER_AT_HEADER = "meridian-deliver-at"


class Lane(NamedTuple):
    """The log that one incarnation of a region writes for one partition. Its offsets are contiguous."""

    stream_id: int
    region: int
    incarnation: int
    partition: int

    def __str__(self) -> str:
        return f"{self.stream_id}:{self.partition}@r{self.region}.{self.incarnation}"


class Ack(NamedTuple):
    """The position of a stored event."""

    lane: Lane
    offset: int
    regions: tuple[str, ...]
    """The regions that are known to have the event."""
    missing_regions: int
    """The number of required regions that did not confirm the event in time. Mirroring continues."""

    @property
    def duplicate(self) -> bool:
        """Whether the event was already stored: by an attempt whose response was lost, or under its idempotency key."""
        return False


class _DuplicateAck(Ack):
    """A fifth field in `Ack` would break programs that unpack it."""

    __slots__ = ()

    @property
    def duplicate(self) -> bool:
        return True


class FilterFailure(NamedTuple):
    """Events that were not delivered, because the filter could not be evaluated on them."""

    lane: Lane
    offsets: tuple[int, ...]
    reason: str
    """Why the first event could not be evaluated."""

    def __str__(self) -> str:
        return f"the filter failed on offset {self.offsets[0]} of lane {self.lane}: {self.reason}"


class Gap(NamedTuple):
    """The offsets from `first` up to, but excluding, `next` are missing from every reachable region."""

    lane: Lane
    first: int
    next: int
    reason: str

    def __str__(self) -> str:
        return f"events {self.first} to {self.next - 1} of lane {self.lane} are missing: {self.reason}"


@dataclass(slots=True)
class Event[T = bytes]:
    """A consumed event."""

    lane: Lane
    offset: int
    timestamp_ms: int
    key: bytes | None
    value: T | None
    """The payload, or None for a tombstone."""
    headers: Headers = ()
    may_be_repeated: bool = False
    """In a group or queue: whether the event may have been processed before."""
    stream_offset: int | None = None
    """In a home stream or an ordered stream: the Kafka offset, which is the same in every region. None in a queue."""

    @property
    def time(self) -> datetime:
        """The timestamp, in UTC."""
        return datetime(1970, 1, 1, tzinfo=UTC) + timedelta(milliseconds=self.timestamp_ms)

    def header(self, name: str) -> bytes | None:
        """Returns the value of the last header with this name."""
        return next((value for key, value in reversed(self.headers) if key == name), None)

    def trace_context(self) -> Context:
        """Returns the publisher's OpenTelemetry context, to use as the parent of a span."""
        return _tracing.extract(self.headers)


@dataclass(slots=True)
class Job[T = bytes](Event[T]):
    """An event that is leased to a queue worker."""

    tries: int = 1
    """The number of this attempt, starting at 1."""
    is_cancelled: bool = False
    """Becomes true if `max_handling` expires, the lease is lost or a shutdown times out. The event is then retried
    even if the handler returns normally, so a long handler should then return."""
    _deadline: float = field(default=0, repr=False, compare=False)

    def extend(self, seconds: float) -> None:
        """Lets the handler run for this long from now, even beyond `max_handling`. Too late once it is cancelled."""
        self._deadline = max(self._deadline, elapsed_time() + seconds)

    def _time_left(self) -> float:
        return max(self._deadline - elapsed_time(), 0)


RawEvent = Event[bytes]
AnyEvent = Event[Any]


def lane_of(message: proto.Lane) -> Lane:
    origin = message.origin
    return Lane(message.stream_id, origin.region, origin.incarnation, message.partition)


def ack_of(position: proto.Position, is_duplicate: bool) -> Ack:
    kind = _DuplicateAck if is_duplicate else Ack
    return kind(lane_of(position.lane), position.offset, tuple(position.regions), position.missing_regions)


def lane_message(lane: Lane) -> proto.Lane:
    origin = proto.Origin(region=lane.region, incarnation=lane.incarnation)
    return proto.Lane(stream_id=lane.stream_id, partition=lane.partition, origin=origin)
