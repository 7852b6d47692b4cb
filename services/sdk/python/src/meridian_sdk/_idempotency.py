"""Extends a publisher's state machine to events with idempotency keys, which go through one PublishOnce call at a time.

Invariant: batches and PublishOnce calls are never in flight together, so events keep the order in which they were sent.
"""

from collections import deque
from collections.abc import Sequence
from itertools import islice
from typing import NamedTuple

from . import proto
from ._cluster import backoff
from ._outbox import Outbox, excludes_region, invalid_event, is_ambiguous
from ._partition import Batch
from .errors import MeridianError, PublishError, from_message, protocol_error
from .events import Headers, ack_of
from .reasons import Reason

# Limits of one call. A larger event is sent alone.
_MAX_CALL_EVENTS, _MAX_CALL_HEADERS, _MAX_CALL_BYTES = 10_000, 100_000, 1 << 20
# Approximate memory of an event in the backlog beyond its size.
_EVENT_OVERHEAD = 1024


class BacklogEvent(NamedTuple):
    # Only tracks the outcome, and the attempts that may have stored the event.
    batch: Batch
    idempotency_key: str | None
    key: bytes | None
    value: bytes | None
    headers: Headers
    time: int
    size: int
    partition: int | None

    def message(self) -> proto.IdempotentEvent:
        event = proto.Event(key=self.key, value=self.value, timestamp_ms=int(self.time))
        if self.partition is not None:
            event.partition = int(self.partition)
        event.headers.extend(proto.Header(key=name, value=value) for name, value in self.headers)
        return proto.IdempotentEvent(idempotency_key=self.idempotency_key, event=event)


class IdempotentOutbox(Outbox):
    def __init__(self, name: str, batch_bytes: int) -> None:
        super().__init__(name, batch_bytes)
        # The pending events from the oldest one with an idempotency key on. Those without a key wait for their turn.
        self.backlog: deque[BacklogEvent] = deque()
        # No call starts before this time.
        self.resume_at = 0.0
        # The size of the next call shrinks when one event makes the node reject others, and grows again afterwards.
        self._call_events = _MAX_CALL_EVENTS
        # Consecutive calls that must be repeated, and the highest partition that an acknowledgement has named.
        self._retries = self._highest_partition = 0

    def add_to_backlog(self, event: BacklogEvent) -> tuple[Batch, int]:
        event.batch.count, event.batch.size = 1, event.size + _EVENT_OVERHEAD
        # As in `add`, Ctrl-C cannot split these lines.
        self.has_new_work = self.has_new_work or not self.backlog
        self.used_bytes += event.batch.size
        self.backlog += (event,)
        return event.batch, 0

    def pending(self) -> list[Batch]:
        return super().pending() + [event.batch for event in self.backlog]

    def fail_pending(self, error: MeridianError) -> None:
        while self.backlog:
            batch = self.backlog.popleft().batch
            self._settle(batch, PublishError(error, batch.tries > 0))
        super().fail_pending(error)

    def _fail_in_doubt(self, cause: MeridianError) -> None:
        super()._fail_in_doubt(cause)
        # The new log does not know the idempotency keys of the old one.
        for event in self.backlog:
            if event.batch.tries:
                self._settle(event.batch, PublishError(cause, may_be_stored=True))
        self._remove_settled(len(self.backlog))

    def _remove_settled(self, count: int) -> None:
        first = [self.backlog.popleft() for _ in range(count)]
        self.backlog.extendleft(event for event in reversed(first) if event.batch.outcome is None)

    def release_backlog(self) -> bool:
        """Moves the events that no longer follow an idempotency key to their partitions. Returns whether any moved."""
        count = len(self.backlog)
        while self.backlog and self.backlog[0].idempotency_key is None:
            batch, _, key, value, headers, time, size, partition = self.backlog.popleft()
            if (partition or 0) < len(self.partitions):
                self._settle(batch, [self.add(key, value, headers, time, size, partition)])
            else:
                message = f"stream {self._name} was recreated without partition {partition}"
                self._settle(batch, PublishError(MeridianError(Reason.NO_SUCH_PARTITION, message)))
        return len(self.backlog) < count

    def next_call(self, now: float) -> list[BacklogEvent]:
        """Returns the events to publish now, and counts them as sent."""
        if not self.backlog or now < self.resume_at or self.attempts or super().pending():
            return []
        events: list[BacklogEvent] = []
        size = headers = 0
        for event in islice(self.backlog, self._call_events):
            size, headers = size + event.size, headers + len(event.headers)
            # A partition that may not exist could fail the whole call.
            goes_alone = (event.partition or 0) > max(len(self.partitions) - 1, self._highest_partition)
            is_full = size > _MAX_CALL_BYTES or headers > _MAX_CALL_HEADERS
            if event.idempotency_key is None or (events and (goes_alone or is_full)):
                break
            event.batch.tries += 1
            events.append(event)
            if goes_alone:
                break
        return events

    def on_call_response(self, now: float, count: int, response: proto.PublishResponse) -> None:
        results = response.results
        if len(results) != count or not all(result.WhichOneof("result") for result in results):
            raise protocol_error(f"a call with {count} events has {len(results)} results, or an empty one")
        errors = [from_message(result.error) if result.HasField("error") else None for result in results]
        for event, result, error in zip(self.backlog, results, errors, strict=False):
            if not error:
                self._record_ack(now)
                self._highest_partition = max(self._highest_partition, result.position.lane.partition)
                self._settle(event.batch, ack_of(result.position, result.duplicate))
        self.on_call_errors(now, errors)

    def on_call_errors(self, now: float, errors: Sequence[MeridianError | None]) -> None:
        """Ends a call. `errors` has an entry for each of its events, which is None if the event is acknowledged."""
        self._call_events, transient = min(2 * self._call_events, _MAX_CALL_EVENTS), None
        for index, (event, error) in enumerate(zip(self.backlog, errors, strict=False)):
            if not error:
                continue
            is_unknown = error.is_retryable or is_ambiguous(error)
            if not is_unknown or excludes_region(error) or error.reason == Reason.QUOTA_EXCEEDED:
                # This attempt stored nothing.
                event.batch.tries -= 1
            invalid = invalid_event(error, len(errors))
            if invalid is not None and invalid != index and invalid_event(errors[invalid], len(errors)) == invalid:
                # Another event caused the rejection.
                self._call_events = min(self._call_events, max(invalid, 1))
            elif (
                is_unknown
                or excludes_region(error)
                or error.reason == Reason.STREAM_RECREATED
                or (error.reason == Reason.STREAM_NOT_FOUND and self._awaits_recreation(now))
            ):
                transient = error
            else:
                self._progress_at = now
                is_reused = error.details.get("cause") == "idempotency_key_reused"
                self._settle(event.batch, PublishError(error, event.batch.tries > 0 and not is_reused))
        self._remove_settled(len(errors))
        if not transient:
            self._retries = 0
            return
        self.resume_at, self.last_error = now + max(backoff(self._retries), transient.retry_after), transient
        self._retries += 1
        if transient.reason == Reason.STREAM_RECREATED:
            self._on_recreated(transient)
        elif excludes_region(transient):
            self.excluded_by = transient
        elif transient.reason != Reason.STREAM_NOT_FOUND:
            self._record_retryable(now, transient)
