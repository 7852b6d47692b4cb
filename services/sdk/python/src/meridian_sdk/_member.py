"""The state machine of a group member. It has no clock, network or lock.

Invariants: no event is delivered after the session has expired, counted from when the last answered heartbeat was
sent. No offset is committed for an event that the application has not processed.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from . import _cursor, proto
from ._reader import Progress
from .events import Lane


@dataclass(eq=False)
class Assignment:
    """One assignment of a partition to this member. A reassignment creates a new object."""

    partition: int
    epoch: int
    lanes: dict[Lane, Progress]
    repeated_before_hlc: int = 0
    repeated_region: int = 0
    is_revoked: bool = False
    is_paused: bool = False
    # Whether the partition may share keys with one in `Member.paused_in_key_order`.
    is_held_back: bool = False


def holds_of(assignments: Iterable[Assignment]) -> list[proto.HeldPartition]:
    return [proto.HeldPartition(partition=each.partition, epoch=each.epoch) for each in assignments]


class Member:
    def __init__(self) -> None:
        self.stream_id = self.stream_partitions = self.generation = 0
        # The group's filter, according to the last assignment.
        self.filter = ""
        # 0 if the member has to join.
        self.expires_at = 0.0
        self.held: dict[int, Assignment] = {}
        # The assignments that the application knows about. Only these are read.
        self.announced: dict[int, Assignment] = {}
        # Partitions that are equal modulo this number may share keys.
        self.unit_count = 1
        # A lost partition stays here until the next response, because a commit can report its loss before that of the
        # partitions that it holds back.
        self.paused_in_key_order: set[Assignment] = set()
        # The end of the received but uncommitted events of former assignments.
        self.redelivered_before: dict[Lane, int] = {}
        # The highest HLC of the batches that were loaded for the application.
        self.received_hlc = 0
        # The partitions that the node may still count as this member's, including those that are being released.
        self._owned: set[int] = set()
        # Changes with `held`. The response to a heartbeat of an older version is stale.
        self.version = 0
        # Changes when the subscription must be replaced.
        self.read_version = 0

    def drop(self, assignments: Iterable[Assignment]) -> None:
        """Stops holding partitions, so that the next heartbeat omits them."""
        for each in list(assignments):
            if self.is_held(each):
                for lane, progress in each.lanes.items():
                    if (end := max(progress.received, self.redelivered_before.pop(lane, 0))) > progress.committed:
                        self.redelivered_before[lane] = end
                del self.held[each.partition]
                self._changed()

    def expire(self) -> None:
        if self.expires_at:
            self.drop(self.held.values())
            self.expires_at = 0
            self._changed()

    def _changed(self) -> None:
        self.version += 1
        self.read_version += 1

    def is_held(self, assignment: Assignment) -> bool:
        return self.held.get(assignment.partition) is assignment

    def on_response(self, response: proto.HeartbeatResponse, version: int, expires_at: float) -> None:
        if version != self.version:
            # The assignment is stale, but the heartbeat has renewed the session, unless that has ended since.
            self.expires_at = self.expires_at and expires_at
            return
        offsets = _cursor.decode(response.cursor)[1] if response.cursor else {}
        rows = {row.partition: row for row in response.partitions}
        self._owned = set(rows)
        self.drop(
            each
            for number, each in self.held.items()
            if response.stream_id != self.stream_id or number not in rows or rows[number].epoch != each.epoch
        )
        self.redelivered_before = {
            lane: end
            for lane, end in self.redelivered_before.items()
            if lane.stream_id == response.stream_id and end > offsets.get(lane, 0)
        }
        for number, row in rows.items():
            assignment = self.held.get(number)
            if row.give_up and (not assignment or self.announced.get(number) is not assignment):
                # Nothing was read from this partition, so the next heartbeat can release it.
                self.drop([assignment] if assignment else [])
                continue
            if not assignment:
                lanes = {lane: Progress(at, at, at) for lane, at in offsets.items() if lane.partition == number}
                assignment = self.held[number] = Assignment(number, row.epoch, lanes)
                self._changed()
            if assignment.is_revoked != row.give_up:
                assignment.is_revoked = row.give_up
                self._changed()
            assignment.repeated_before_hlc = row.repeated_before_hlc
            assignment.repeated_region = row.repeated_region
        # After a partition increase, the old subscription gets no more events.
        self.read_version += self.stream_partitions != response.stream_partitions
        self.read_version += self.filter != response.filter
        self.filter = response.filter
        self.stream_id, self.stream_partitions = response.stream_id, response.stream_partitions
        self.generation, self.expires_at = response.generation, expires_at
        self.unit_count = response.assignment_units or 1
        self.set_paused_in_key_order(set(filter(self.is_held, self.paused_in_key_order)))

    def set_paused_in_key_order(self, assignments: set[Assignment]) -> None:
        """Holds back exactly these partitions and those that may share their keys."""
        self.paused_in_key_order = assignments
        paused_units = {each.partition % self.unit_count for each in assignments}
        for number, each in self.held.items():
            is_held_back = number % self.unit_count in paused_units
            self.read_version += each.is_held_back != is_held_back
            each.is_held_back = is_held_back

    def changes(self) -> tuple[list[Assignment], list[Assignment], list[Assignment]]:
        """Returns the lost, revoked and new assignments that the application has not been told about."""
        return (
            [each for each in self.announced.values() if not self.is_held(each)],
            [each for each in self.announced.values() if self.is_held(each) and each.is_revoked],
            [each for number, each in self.held.items() if number not in self.announced],
        )

    def uncommitted_partitions(self) -> list[int]:
        """Returns the partitions whose next owner would get events that the application has already received."""
        lanes = {lane: progress for each in self.held.values() for lane, progress in each.lanes.items()}
        ends = [*self.redelivered_before.items(), *((lane, progress.received) for lane, progress in lanes.items())]
        partitions = {lane.partition for lane, end in ends if end > lanes.get(lane, Progress()).committed}
        return sorted(partitions & self._owned)

    def uncommitted(self) -> list[tuple[Assignment, Lane, int]]:
        return [
            (assignment, lane, progress.processed)
            for assignment in self.announced.values()
            for lane, progress in assignment.lanes.items()
            if progress.processed > progress.committed
        ]
