"""The state machine of a publisher: partitioning, responses, and moving events when the stream or region changes.

Invariant: no event moves to another partition or log while a request is in flight, so the events of a key stay in
order. An event that may be in the old log fails with `may_be_stored`, unless the application allows repeats.
"""

from collections import deque
from typing import NamedTuple

from . import proto
from ._cluster import backoff
from ._partition import Batch, Partition, Session
from ._records import KEY_HASHES, encode_record
from ._runtime import log
from .errors import MeridianError, PublishError, from_message, protocol_error
from .events import DELIVER_AT_HEADER, Ack, Headers, ack_of
from .reasons import Reason

# Approximate memory of a buffered event beyond its encoded size.
EVENT_OVERHEAD = 64
# A deposed leader rejects valid sequence numbers, so such an error is final only after this many seconds and tries.
SEQUENCE_RETRY_PERIOD, _MIN_SEQUENCE_ERRORS = 5.0, 4
_RECREATE_TIMEOUT = 5.0
# A node reports one invalid event per request. After this many in a row, a partition's events fail together.
_MAX_VIOLATIONS = 100


class Switch(NamedTuple):
    """A pending move to a recreated stream or to another region."""

    partitions: int
    cause: MeridianError
    repeat: bool = False


def excludes_region(error: MeridianError) -> bool:
    """Whether the region is being removed, or does not store the stream."""
    return bool(error.details.get("closed") or error.details.get("allowed_regions"))


def is_ambiguous(error: MeridianError) -> bool:
    """Whether a node may have stored the events, although the error is not retryable."""
    return error.reason in (Reason.INTERNAL, Reason.DAMAGED, "")


def invalid_event(error: MeridianError | None, count: int) -> int | None:
    """Returns the index of the event for which a request with `count` events was rejected."""
    index = int(error.details.get("event_index", -1)) if error and error.reason == Reason.BAD_BATCH else -1
    return index if 0 <= index < count else None


class Outbox:
    def __init__(self, name: str, batch_bytes: int) -> None:
        self._name, self._batch_bytes = name, batch_bytes
        self.stream_id = 0
        self.partitions: list[Partition] = []
        # The count with which keys are hashed. It includes new partitions only after the pending events have moved.
        self.key_partitions = 0
        self.used_bytes = 0
        self.session: Session | None = None
        self.attempts: dict[int, tuple[int, Batch]] = {}
        self.switch: Switch | None = None
        # Set when a partition gets work, so that the sender must be woken.
        self.has_new_work = False
        # Since when events have been waiting for an acknowledgement. None until the sender has seen them.
        self._progress_at: float | None = None
        self.retryable_errors = 0
        # Time of the first rejection for unavailability since the last acknowledgement or attempt to fail over.
        self.unavailable_since: float | None = None
        self.last_error: MeridianError | None = None
        self.excluded_by: MeridianError | None = None
        # The most recent failed batches, and the number of unreported events in older ones.
        self._failed: deque[Batch] = deque()
        self._older_failures: tuple[int, PublishError | None] = 0, None
        self._not_found_since: float | None = None
        self._sticky = self._scan = self._request_id = 0

    def open(self, stream_id: int, partitions: int) -> None:
        self.stream_id, self.key_partitions = stream_id, partitions
        self._grow(partitions)

    def _grow(self, count: int) -> None:
        self.partitions += [Partition() for _ in range(count - len(self.partitions))]

    @property
    def _is_moving(self) -> bool:
        return bool(self.switch) or len(self.partitions) > self.key_partitions

    def add(
        self, key: bytes | None, value: bytes | None, headers: Headers, time: int, size: int, partition: int | None
    ) -> tuple[Batch, int]:
        """Queues an event, and returns its batch and index."""
        if partition is not None:
            number = partition
        elif key is None:
            number = self._sticky
        else:
            # This inlines `partition_for_key`.
            number = KEY_HASHES[key] % self.key_partitions
        queue = self.partitions[number].queue
        if queue and not (batch := queue[-1]).is_closed and batch.size + size <= self._batch_bytes:
            is_new = False
        else:
            if queue:
                # Concatenating is cheapest while the records are in the CPU's cache, and frees memory for the next.
                batch.records = [b"".join(batch.records)]
                if partition is None and key is None:
                    self._sticky = (number + 1) % len(self.partitions)
                    return self.add(key, value, headers, time, size, self._sticky)
            # The first batch can be sent, and the second ends its lingering. Later ones change nothing for the sender.
            self.has_new_work = self.has_new_work or len(queue) < 2
            batch, is_new = Batch(time), True
        index = batch.count
        record = encode_record(index, time - batch.first_time, key, value, headers)
        cost = len(record) + EVENT_OVERHEAD
        if time > batch.last_time:
            batch.last_time = time
        if key is not None:
            if partition is None:
                batch.has_keys = True
            else:
                batch.pinned.add(index)
        if headers:
            for name, _ in headers:
                if name == DELIVER_AT_HEADER:
                    batch.has_delivery_times = True
        # CPython raises KeyboardInterrupt only after calls and in loops, so Ctrl-C cannot split these lines.
        batch.count = index + 1
        batch.size += cost
        self.used_bytes += cost
        if is_new:
            queue += (batch,)
        batch.records.append(record)
        return batch, index

    def pending(self) -> list[Batch]:
        return [batch for partition in self.partitions for batch in partition.pending()]

    def stalled_for(self, now: float) -> float:
        """Returns the seconds without an acknowledgement. The first call that finds pending events starts the timer."""
        if self._progress_at is None and self.used_bytes:
            self._progress_at = now
        return 0 if self._progress_at is None else now - self._progress_at

    def needs_session(self) -> bool:
        return not self._is_moving and any(partition.needs_session(self.session) for partition in self.partitions)

    def next_request(self, now: float) -> tuple[proto.PublishBatchesRequest, Batch] | None:
        count = len(self.partitions)
        for step in range(0 if self.switch else count):
            number = (self._scan + step) % count
            if batch := self.partitions[number].next_batch(now, self.session, resend_only=self._is_moving):
                self._scan, self._request_id = (number + 1) % count, self._request_id + 1
                if number == self._sticky:
                    self._sticky = self._scan
                self.attempts[self._request_id] = number, batch
                hashed_with = self.key_partitions if batch.has_keys else 0
                return proto.PublishBatchesRequest(
                    request_id=self._request_id,
                    partition=number,
                    stream_id=self.stream_id,
                    partitions=hashed_with,
                    abandon_term=batch.abandon_term,
                ), batch
        return None

    def on_disconnected(self) -> None:
        self.attempts.clear()
        self.retryable_errors = 0
        for partition in self.partitions:
            partition.in_flight = 0
            for batch in partition.window:
                batch.is_sent = False
        self._move_events()

    def on_response(self, now: float, response: proto.PublishBatchesResponse) -> None:
        if response.request_id not in self.attempts:
            raise protocol_error(f"received a response to unknown request {response.request_id}")
        number, batch = self.attempts.pop(response.request_id)
        partition, published = self.partitions[number], response.published
        partition.in_flight -= 1
        if not self.switch:
            # The partition's leader may know a higher count than the responding node.
            has_changed = response.error.reason == Reason.PARTITIONS_CHANGED
            self._grow(max(response.partitions, int(response.error.metadata.get("partitions", 0)) * has_changed))
        if batch.is_sent and batch.outcome is None and batch in partition.window:
            batch.is_sent = False
            if response.HasField("error"):
                self._on_rejected(now, partition, batch, from_message(response.error))
            elif (published.first.lane.partition, published.events) != (number, batch.count):
                raise protocol_error(f"a batch of {batch.count} events was acknowledged as {published}")
            else:
                self._record_ack(now)
                self._settle(batch, ack_of(published.first, published.duplicate))
                partition.on_acknowledged()
            if partition.window and (rejection := partition.window[0].rejection):
                self._fail_rejected(number, rejection)
        self._move_events()

    def _record_ack(self, now: float) -> None:
        self._progress_at, self.retryable_errors, self.last_error = now, 0, None
        self._not_found_since = self.unavailable_since = None

    def _record_retryable(self, now: float, error: MeridianError) -> None:
        if error.reason != Reason.QUOTA_EXCEEDED:
            self.unavailable_since = self.unavailable_since or now
        self.retryable_errors += 1

    def _awaits_recreation(self, now: float) -> bool:
        """Records that the stream was not found, and returns whether to keep waiting for it."""
        self._not_found_since = self._not_found_since or now
        return now - self._not_found_since < _RECREATE_TIMEOUT

    def _on_recreated(self, error: MeridianError) -> None:
        if (stream_id := int(error.details.get("stream_id", 0))) > self.stream_id:
            self.stream_id = stream_id
            self.start_switch(Switch(int(error.details["partitions"]), error))

    def _on_rejected(self, now: float, partition: Partition, batch: Batch, error: MeridianError) -> None:
        self.last_error, retry = error, False
        if error.reason == Reason.STREAM_RECREATED:
            # `tries` counts only the attempts that may have stored the batch.
            batch.tries -= 1
            self._on_recreated(error)
            retry = not self.switch
        elif error.reason == Reason.STREAM_NOT_FOUND:
            batch.tries -= 1
            if not (retry := self._awaits_recreation(now)):
                self.fail_pending(error)
        elif excludes_region(error):
            # With `closed`, the shard's leader confirms that no attempt stored the batch.
            batch.tries = 0 if error.details.get("closed") else batch.tries - 1
            self.excluded_by = error
            for each in self.partitions:
                each.pause(now + max(error.retry_after, 0.05))
        elif error.is_retryable:
            partition.sequence_errors, retry = 0, True
            self._record_retryable(now, error)
        elif error.reason in (Reason.OUT_OF_SEQUENCE, Reason.PRODUCER_EXPIRED):
            batch.tries -= 1
            retry = self._on_sequence_error(now, partition, batch, error)
        elif error.reason == Reason.PARTITIONS_CHANGED and self._is_moving:
            partition.on_partitions_changed(batch, int(error.details.get("abandon_term", 0)))
        else:
            if batch.has_delivery_times and error.reason == Reason.BAD_BATCH and "event_index" not in error.details:
                error.message += " (the batch has delivery times, which nodes before 0.4.0 refuse; upgrade them)"
            batch.rejection = PublishError(error, batch.tries > 1 or is_ambiguous(error))
        if retry:
            partition.pause(now + max(backoff(partition.rejections), error.retry_after))
            partition.rejections += 1

    def _on_sequence_error(self, now: float, partition: Partition, batch: Batch, error: MeridianError) -> bool:
        """Returns whether to resend the batch after a backoff."""
        if not batch.was_first:
            # An earlier batch was rejected, and is resent first.
            partition.pause()
            return False
        if not partition.sequence_errors:
            partition.first_sequence_error_at = now
        partition.sequence_errors += 1
        waited = now - partition.first_sequence_error_at
        if waited < SEQUENCE_RETRY_PERIOD or partition.sequence_errors < _MIN_SEQUENCE_ERRORS:
            self.retryable_errors += 1
            return True
        for in_doubt in partition.renew():
            self._settle(in_doubt, PublishError(error, may_be_stored=True))
        return False

    def _fail_rejected(self, number: int, rejection: PublishError) -> None:
        """Fails the one event that the node refuses, or else all pending events of the partition."""
        partition, batch = self.partitions[number], self.partitions[number].window[0]
        invalid = invalid_event(rejection, batch.count)
        if invalid is None or rejection.may_be_stored or partition.violations >= _MAX_VIOLATIONS:
            self._settle(batch, rejection)
            for later in partition.take_all():
                may_be_stored = rejection.may_be_stored and later.tries > 0
                self._settle(later, PublishError(rejection, may_be_stored, "an earlier event failed: "))
            partition.violations = 0
            return
        batch.tries = 0
        partition.renew()
        (_, *later_batches), partition.queue = partition.queue, deque()
        self._requeue(number, batch, rejection, invalid)
        partition.queue += later_batches
        partition.violations += 1

    def _requeue(self, number: int, batch: Batch, cause: MeridianError | None, invalid: int | None = None) -> None:
        """Queues a batch's events again. Fails the invalid event, and those whose partition no longer exists."""
        moved = []
        for index, event in enumerate(batch.events()):
            explicit = number if event.key is None or index in batch.pinned else None
            if cause and (index == invalid or (explicit or 0) >= len(self.partitions)):
                failed = Batch(0)
                failed.count = 1
                self._settle(failed, PublishError(cause))
                moved.append((failed, 0))
                if index == invalid and (queue := self.partitions[number].queue):
                    # The acknowledgement of the valid events before this one resets the count of violations.
                    queue[-1].is_closed = True
            else:
                time_delta = event.timestamp_ms - batch.first_time
                size = len(encode_record(index, time_delta, event.key, event.value, event.headers))
                moved.append(self.add(event.key, event.value, event.headers, event.timestamp_ms, size, explicit))
        self._settle(batch, moved)

    def start_switch(self, switch: Switch) -> None:
        self.switch, self._not_found_since, self.excluded_by = switch, None, None
        self._grow(switch.partitions)
        self._move_events()

    def _move_events(self) -> None:
        """Completes a switch or a partition increase, once that is safe."""
        switch = self.switch
        if not self._is_moving or self.attempts:
            return
        if not switch and any(not (b.outcome or b.must_move) for each in self.partitions for b in each.window):
            return
        self.switch, self.key_partitions = None, switch.partitions if switch else len(self.partitions)
        if switch and not switch.repeat:
            self._fail_in_doubt(switch.cause)
        taken = [partition.take_all() for partition in self.partitions]
        del self.partitions[self.key_partitions :]
        self._sticky = self._scan = 0
        for number, batches in enumerate(taken):
            for batch in batches:
                self._requeue(number, batch, switch.cause if switch else None)

    def _fail_in_doubt(self, cause: MeridianError) -> None:
        for batch in [batch for partition in self.partitions for batch in partition.in_doubt()]:
            self._settle(batch, PublishError(cause, may_be_stored=True))

    def take_exclusion(self) -> MeridianError | None:
        """Returns the error that excludes the region, once resending cannot tell whether any batch was stored."""
        error = self.excluded_by
        if not error or self.attempts or (error.is_retryable and any(each.in_doubt() for each in self.partitions)):
            return None
        self.excluded_by = None
        return error

    def fail_pending(self, error: MeridianError) -> None:
        for partition in self.partitions:
            for batch in partition.take_all():
                self._settle(batch, PublishError(error, batch.tries > 0))
        self._move_events()

    def _settle(self, batch: Batch, outcome: Ack | PublishError | list[tuple[Batch, int]]) -> None:
        self.used_bytes -= batch.size
        if not self.used_bytes:
            self._progress_at = None
        batch.outcome, batch.records = outcome, []
        if isinstance(outcome, PublishError):
            log.warning("failed to publish %d event(s) to stream %s: %s", batch.count, self._name, outcome)
            self._failed.append(batch)
            if len(self._failed) > 1000:
                self._count_oldest_failure()
        batch.settled.set_result(None)

    def _count_oldest_failure(self) -> None:
        batch, (count, first) = self._failed.popleft(), self._older_failures
        if isinstance(batch.outcome, PublishError) and (unreported := batch.count - len(batch.reported)):
            may_be_stored = batch.outcome.may_be_stored or bool(first and first.may_be_stored)
            self._older_failures = count + unreported, PublishError(first or batch.outcome, may_be_stored)

    def take_failure(self) -> PublishError | None:
        """Returns one error for all failed events whose deliveries the application has not checked."""
        while self._failed:
            self._count_oldest_failure()
        (count, first), self._older_failures = self._older_failures, (0, None)
        subject = "1 event was" if count == 1 else f"{count} events were"
        prefix = f"{subject} not published to stream {self._name}; the first error: "
        return PublishError(first, first.may_be_stored, prefix) if first else None
