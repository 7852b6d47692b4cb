package meridian.client;

import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.List;

/** A publisher's batches for one partition. They are numbered, sent and resent in order. */
final class PartitionQueue {
  /** Time for which a batch that is not full waits for more events, if an earlier batch is in flight. */
  static final long LINGER_MS = 5;
  /** A node deduplicates only a producer's last five batches. */
  private static final int MAX_WINDOW = 5;
  /** A partition that was idle for this long starts a new session, well before the node expires the old one. */
  private static final long SESSION_IDLE_MS = 30 * 60_000;

  /** The ID of an idempotent producer. A partition never returns to a session that it has ended. */
  record Session(long id, int epoch, int generation) {}

  /** Collects events, gets a sequence number, and is then resent unchanged until it has an outcome. */
  static final class Batch {
    final BatchWriter writer;
    final List<Delivery<Ack>> deliveries = new ArrayList<>();
    final long createdMs;
    boolean isClosed;
    /** True if any event was partitioned by its key. */
    boolean hasKeys;
    boolean hasDeliveryTimes;
    int sequence;
    /** Number of attempts that may have stored the batch. */
    int tries;
    boolean isSent;
    boolean wasFirstInWindow;
    boolean isDone;
    /** True if the batch is not stored, and its events must be assigned to partitions again. */
    boolean mustMove;
    /** If not 0, every further attempt asks the node to abandon the batch. */
    int abandonTerm;
    PublishException rejection;

    Batch(byte[] buffer, long createdMs) {
      this.writer = new BatchWriter(buffer);
      this.createdMs = createdMs;
    }

    BatchReader events() {
      return new BatchReader(writer.encode(Compression.NONE, -1, -1, -1));
    }
  }

  /** Numbered batches. An acknowledged batch stays until all earlier ones are acknowledged. */
  final Deque<Batch> window = new ArrayDeque<>();
  /** Batches without a sequence number. */
  final Deque<Batch> queue = new ArrayDeque<>();
  /** Consecutive sequence errors of the first batch. */
  final Retry sequenceErrors = new Retry();
  Session session;
  int inFlight;
  /** Numbers of rejections and of contract violations since the last acknowledgement. */
  int rejections;
  int violations;
  private int generation;
  private int sequence;
  /** If not 0, nothing is sent until this time has passed and all requests are answered. */
  private long resumeAtMs;
  private long lastSentMs;

  /** Returns the batch that has room for more bytes, or null. */
  Batch openBatch(long bytes, int limit) {
    Batch last = queue.peekLast();
    return last != null && !last.isClosed && last.writer.size() + bytes <= limit ? last : null;
  }

  /** Returns the time at which {@link #next} has a batch, or Long.MAX_VALUE if that depends on a response. */
  long readyAtMs(boolean mayStartBatch) {
    if (resumeAtMs != 0 && inFlight > 0) {
      return Long.MAX_VALUE;
    }
    for (Batch batch : window) {
      if (batch.rejection != null) {
        return Long.MAX_VALUE;
      }
      if (isUnsent(batch)) {
        return resumeAtMs;
      }
    }
    if (!mayStartBatch || queue.isEmpty() || window.size() >= MAX_WINDOW) {
      return Long.MAX_VALUE;
    }
    return Math.max(resumeAtMs, window.isEmpty() || queue.size() > 1 ? 0 : queue.getFirst().createdMs + LINGER_MS);
  }

  private static boolean isUnsent(Batch batch) {
    return !batch.isSent && !batch.isDone && !batch.mustMove;
  }

  /** Returns the batch to send once the partition is ready, or null if that needs a newer session than {@code current}. */
  Batch next(Session current, long nowMs) {
    Batch next = window.stream().filter(PartitionQueue::isUnsent).findFirst().orElse(null);
    if (next == null) {
      if (session == null || window.isEmpty() && nowMs - lastSentMs >= SESSION_IDLE_MS) {
        if (current == null || current.generation() <= generation) {
          return null;
        }
        session = current;
        generation = current.generation();
        sequence = 0;
      }
      next = queue.removeFirst();
      next.isClosed = true;
      next.sequence = sequence;
      // Kafka's sequence numbers wrap around to 0.
      sequence = sequence + next.deliveries.size() & Integer.MAX_VALUE;
      window.add(next);
    }
    next.isSent = true;
    next.wasFirstInWindow = window.getFirst() == next;
    next.tries++;
    inFlight++;
    resumeAtMs = 0;
    lastSentMs = nowMs;
    return next;
  }

  void pauseUntil(long timeMs) {
    resumeAtMs = Math.max(resumeAtMs, timeMs);
  }

  void onStored(Batch batch) {
    batch.isDone = true;
    while (!window.isEmpty() && window.getFirst().isDone) {
      window.removeFirst();
    }
    rejections = 0;
    violations = 0;
    sequenceErrors.reset();
  }

  /** Ends the session and requeues its batches for the next one. Removes and returns those that may have been stored. */
  List<Batch> renew(long nowMs) {
    // If the first batch was not stored, no later one was.
    boolean noneStored = window.isEmpty() || window.getFirst().tries == 0;
    List<Batch> inDoubt = new ArrayList<>();
    for (Batch batch : takeAll(nowMs)) {
      if (batch.tries > 0 && !noneStored) {
        inDoubt.add(batch);
      } else {
        requeue(batch);
      }
    }
    return inDoubt;
  }

  /** Queues a batch that is known not to be stored. */
  void requeue(Batch batch) {
    batch.isSent = false;
    batch.tries = 0;
    batch.rejection = null;
    batch.mustMove = false;
    queue.add(batch);
  }

  /** Ends the session and removes all pending batches. The next session waits for all responses, so that it cannot overtake this one. */
  List<Batch> takeAll(long nowMs) {
    List<Batch> all = pending();
    window.clear();
    queue.clear();
    session = null;
    sequenceErrors.reset();
    pauseUntil(nowMs);
    return all;
  }

  List<Batch> pending() {
    List<Batch> all = new ArrayList<>(window);
    all.removeIf(batch -> batch.isDone);
    all.addAll(queue);
    return all;
  }
}
