"""Queues, numbers and resends a publisher's batches for one partition. It has no clock, network or lock."""

from collections import deque
from typing import Any, NamedTuple

from ._compression import Compression
from ._records import NO_PRODUCER, decode_batch, encode_batch
from ._threads import Future
from .errors import PublishError
from .events import Ack, Lane, RawEvent

# A node deduplicates only a producer's last five batches.
_MAX_IN_FLIGHT = 5
# While a request is in flight, a batch that is not full collects events for at most this many seconds.
_LINGER = 0.02


class Session(NamedTuple):
    """An idempotent producer. A partition never returns to a session that it has ended."""

    id: int
    epoch: int
    generation: int


class Batch:
    """Collects events, gets a sequence number, and is then resent unchanged until it has an outcome."""

    def __init__(self, timestamp_ms: int) -> None:
        # The encoded events. Those of a full batch are concatenated.
        self.records: list[bytes] = []
        self.first_time = self.last_time = timestamp_ms
        self.count = self.size = self.tries = 0
        self.producer = NO_PRODUCER
        # If not 0, every further attempt asks the node to abandon the batch.
        self.abandon_term = 0
        # Indexes of the events that have both a key and an explicit partition.
        self.pinned: set[int] = set()
        self.has_keys = self.is_closed = self.is_sent = self.was_first = self.must_move = False
        self.has_delivery_times = False
        self.rejection: PublishError | None = None
        # The first event's position, an error, or the batch and index to which each event was moved.
        self.outcome: Ack | PublishError | list[tuple[Batch, int]] | None = None
        self.settled: Future[None] = Future()
        # Callbacks alternating with their deliveries, for each event loop. None stands for the callback thread.
        self.callbacks: dict[object, deque[Any]] = {}
        # Indexes of the events whose failure the application has seen.
        self.reported: set[int] = set()

    def encode(self, codec: Compression) -> bytes:
        return encode_batch(self.records, self.first_time, self.last_time, codec, self.producer, self.count)

    def events(self) -> list[RawEvent]:
        return decode_batch(self.encode("none"), Lane(0, 0, 0, 0), 0)


class Partition:
    def __init__(self) -> None:
        self.session: Session | None = None
        self._generation = self._sequence = 0
        # Numbered batches in order. An acknowledged batch stays until all earlier ones are acknowledged.
        self.window: list[Batch] = []
        # Batches without a sequence number. The last one accepts more events.
        self.queue: deque[Batch] = deque()
        self.in_flight = 0
        # Nothing is sent until this time has passed and all in-flight batches are answered.
        self.resume_at: float | None = None
        # Consecutive errors of each kind since the last acknowledgement.
        self.rejections = self.violations = self.sequence_errors = 0
        self.first_sequence_error_at = self.last_used_at = self._sent_at = 0.0

    def pending(self) -> list[Batch]:
        return [batch for batch in (*self.window, *self.queue) if batch.outcome is None]

    def in_doubt(self) -> list[Batch]:
        """Returns the batches that an unanswered attempt may have stored."""
        return [batch for batch in self.window if batch.outcome is None and batch.tries and not batch.must_move]

    def _can_start_batch(self) -> bool:
        return bool(self.queue) and len(self.window) < _MAX_IN_FLIGHT and not any(b.rejection for b in self.window)

    def needs_session(self, latest: Session | None) -> bool:
        return not self.session and self._can_start_batch() and (not latest or latest.generation <= self._generation)

    def next_batch(self, now: float, latest: Session | None, resend_only: bool) -> Batch | None:
        """Returns the batch to send now, and counts it as sent."""
        if self.resume_at is not None and (self.in_flight or now < self.resume_at):
            return None
        self.resume_at = None
        for batch in self.window:
            if batch.rejection:
                return None
            if not (batch.is_sent or batch.outcome or batch.must_move):
                break
        else:
            if resend_only or not latest or not self._can_start_batch() or self.needs_session(latest):
                return None
            if self.in_flight and len(self.queue) == 1 and now < self._sent_at + _LINGER:
                return None
            if not self.session:
                self.session, self._generation, self._sequence = latest, latest.generation, 0
            batch = self.queue.popleft()
            batch.is_closed, batch.producer = True, (self.session.id, self.session.epoch, self._sequence)
            self._sequence = (self._sequence + batch.count) & 0x7FFFFFFF
            self.window.append(batch)
        batch.is_sent, batch.was_first = True, self.window[0] is batch
        batch.tries += 1
        self.in_flight += 1
        self._sent_at = now
        return batch

    def next_deadline(self) -> float:
        """Returns the time at which a pause or the lingering of a batch ends. It may be in the past."""
        return self.resume_at or (self._sent_at + _LINGER if self.queue else 0)

    def pause(self, until: float = 0) -> None:
        self.resume_at = max(self.resume_at or 0, until)

    def on_acknowledged(self) -> None:
        while self.window and self.window[0].outcome:
            del self.window[0]
        self.rejections = self.violations = self.sequence_errors = 0

    def on_partitions_changed(self, rejected: Batch, abandon_term: int) -> None:
        # Later batches cannot be stored either, because their sequence numbers would leave a gap.
        for batch in self.window[self.window.index(rejected) :]:
            if abandon_term:
                # A replaced home may have stored the batch, so it is resent and needs its own rejection.
                batch.abandon_term = max(batch.abandon_term, abandon_term)
            elif batch is rejected or not batch.abandon_term:
                batch.must_move = True

    def renew(self) -> list[Batch]:
        """Ends the session and requeues its batches, except those that may be stored, which it returns."""
        # If the first batch was not stored, no later one was.
        in_doubt = self.in_doubt() if self.window and self.window[0].tries else []
        self.queue = deque(batch for batch in self.take_all() if batch not in in_doubt)
        for batch in self.queue:
            batch.is_sent, batch.tries, batch.rejection = False, 0, None
        return in_doubt

    def take_all(self) -> list[Batch]:
        """Removes all pending batches. The next session waits for in-flight requests, so none can overtake it."""
        batches = self.pending()
        self.session, self.window, self.queue, self.sequence_errors = None, [], deque(), 0
        self.pause()
        return batches
