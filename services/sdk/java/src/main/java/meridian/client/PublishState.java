package meridian.client;

import io.grpc.Status.Code;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.function.LongSupplier;
import java.util.stream.Stream;
import meridian.client.IdempotentQueue.Entry;
import meridian.client.IdempotentQueue.Outcome;
import meridian.client.PartitionQueue.Batch;
import meridian.client.PartitionQueue.Session;
import meridian.v1.Position;
import meridian.v1.PublishBatchesResponse;

/**
 * The state machine of a publisher: partitioning, batching, and the handling of responses. It performs no I/O.
 *
 * <p>Invariants: each event gets exactly one outcome. No event moves to another partition, stream or region before all requests are
 * answered, so the events of a key stay in order. Events with idempotency keys are sent only while there are no batches, and later events
 * wait for them.
 */
final class PublishState {
  /** A deposed leader rejects valid sequence numbers, and a deleted stream may be recreated, so these errors are retried for this long. */
  private static final long DOUBTFUL_ERROR_RETRY_MS = 5000;
  /** A node reports one contract violation per request. After this many in a row, a partition's remaining events fail together. */
  private static final int MAX_VIOLATIONS = 100;
  private static final int MAX_SPARE_BUFFERS = 64;

  /** A request. {@code partitions} is the count that mapped its keys, or 0. It has no batch if a new session is needed first. */
  record Attempt(long id, long streamId, int partition, int partitions, int abandonTerm, Session session, Batch batch) {}

  /** A pending move to a recreated stream or to another region. */
  private record Switch(int partitions, MeridianException cause, boolean republish) {}

  private final PublishListener listener;
  private final IdempotentQueue idempotent;
  private final LongSupplier clock;
  private final int batchBytes;
  private final List<PartitionQueue> partitions = new ArrayList<>();
  private final Map<Long, Attempt> attempts = new HashMap<>();
  private final Deque<byte[]> spareBuffers = new ArrayDeque<>();
  private final Retry notFound = new Retry();
  private long streamId;
  /** Partition count for hashing keys. It is lower than the list's size until pending events have moved to the added partitions. */
  private int keyPartitions;
  private int keylessPartition;
  private int scanStart;
  private Session session;
  private long requests;
  /** Number of pending events that are in batches. */
  private long batched;
  private long progressMs;
  private long lastTickMs;
  private int rejections;
  /** Time of the first rejection for unavailability since the last acknowledgement or attempt to fail over, or null. */
  private Long unavailableSinceMs;
  private Switch pendingSwitch;
  private MeridianException lastError;
  private MeridianException exclusion;
  private MeridianException failure;

  PublishState(long streamId, int partitionCount, int batchBytes, PublishListener listener, LongSupplier clock) {
    this.streamId = streamId;
    this.keyPartitions = partitionCount;
    this.batchBytes = batchBytes;
    this.listener = listener;
    this.idempotent = new IdempotentQueue(listener);
    this.clock = clock;
    grow(partitionCount);
  }

  /** Queues an event, and returns true if the sender may have a new request. */
  synchronized boolean add(Event event, Delivery<Ack> delivery) {
    if (failure != null) {
      throw new PublishException(failure, false);
    }
    // PublishOnce does not report added partitions, so only the node can check the partition of an event with an idempotency key.
    if (event.partition >= partitions.size() && event.idempotencyKey == null) {
      throw new PublishException(new MeridianException(Code.OUT_OF_RANGE, "NO_SUCH_PARTITION",
          "partition " + event.partition + " does not exist: the stream has " + partitions.size() + ", numbered from 0"), false);
    }
    if (pending() == 0) {
      progressMs = clock.getAsLong();
    }
    if (event.idempotencyKey == null && idempotent.size() == 0) {
      return addToBatch(event, delivery);
    }
    idempotent.add(event, delivery);
    return idempotent.size() == 1;
  }

  /** Returns true if the event started a batch. */
  private boolean addToBatch(Event event, Delivery<Ack> delivery) {
    delivery.isPinned = event.partition != Event.UNSET;
    if (event.key == null && partitions.get(keylessPartition).openBatch(event.size(), batchBytes) == null) {
      keylessPartition = (keylessPartition + 1) % keyPartitions;
    }
    batched++;
    int partition = delivery.isPinned ? event.partition : event.key == null ? keylessPartition : Hashes.partition(event.key, keyPartitions);
    return append(partitions.get(partition), event, delivery, batchBytes);
  }

  private boolean append(PartitionQueue partition, Event event, Delivery<Ack> delivery, int limit) {
    Batch batch = partition.openBatch(event.size(), limit);
    if (batch == null) {
      batch = new Batch(spareBuffers.isEmpty() ? new byte[0] : spareBuffers.pop(), clock.getAsLong());
      partition.queue.add(batch);
    }
    batch.writer.add(event, limit + 64);
    batch.hasKeys |= event.key != null && !delivery.isPinned;
    batch.hasDeliveryTimes |= event.hasDeliveryTime();
    batch.deliveries.add(delivery);
    return batch.deliveries.size() == 1;
  }

  synchronized long pending() {
    return batched + idempotent.size();
  }

  synchronized long streamId() {
    return streamId;
  }

  synchronized long unavailableMs() {
    return unavailableSinceMs == null ? 0 : clock.getAsLong() - unavailableSinceMs;
  }

  synchronized void resetUnavailability() {
    unavailableSinceMs = null;
  }

  synchronized List<Delivery<Ack>> pendingDeliveries() {
    return Stream.concat(partitions.stream().flatMap(partition -> partition.pending().stream()).flatMap(batch -> batch.deliveries.stream()),
        idempotent.deliveries().stream()).toList();
  }

  /** Returns the events of the next PublishOnce call, or an empty list if none is due. */
  synchronized List<Entry> startPublishOnce() {
    return batched == 0 && idempotent.size() > 0 && attempts.isEmpty() ? idempotent.startCall() : List.of();
  }

  /** Applies the outcomes of that call. Returns the error that holds up its remaining events, or null. Unless it is retryable, it is final. */
  synchronized MeridianException endPublishOnce(List<Outcome> outcomes) {
    MeridianException error = idempotent.endCall(outcomes);
    if (outcomes.stream().anyMatch(outcome -> outcome.error() == null)) {
      onProgress();
    }
    if (error != null && isNewerStream(error)) {
      onRecreated(error);
      repartition();
      error = null;
    } else if (error != null && (error.is("STREAM_RECREATED") || error.is("STREAM_NOT_FOUND"))) {
      notFound.onFailure(error, clock.getAsLong());
      error = notFound.failingMs() < DOUBTFUL_ERROR_RETRY_MS ? Errors.asRetryable(error) : error;
    } else if (error != null && !error.isLocal()) {
      error = Errors.isAmbiguous(error) ? Errors.asRetryable(error) : error;
      recordUnavailability(error);
    }
    batchUnblocked();
    return error;
  }

  private void batchUnblocked() {
    for (Entry entry = idempotent.pollUnblocked(); entry != null; entry = idempotent.pollUnblocked()) {
      if (entry.event.partition < partitions.size()) {
        addToBatch(entry.event, entry.delivery);
      } else {
        listener.onFailed(List.of(entry.delivery), new PublishException(new MeridianException(Code.FAILED_PRECONDITION, "STREAM_RECREATED",
            "the stream was recreated without partition " + entry.event.partition), false));
      }
    }
  }

  /** Returns the next request, or null if none is due. */
  synchronized Attempt next() {
    long nowMs = clock.getAsLong();
    for (int step = 0; step < partitions.size() && pendingSwitch == null; step++) {
      int index = (scanStart + step) % partitions.size();
      PartitionQueue partition = partitions.get(index);
      if (partition.readyAtMs(keyPartitions == partitions.size()) <= nowMs) {
        Batch batch = partition.next(session, nowMs);
        int hashedAmong = batch != null && batch.hasKeys ? keyPartitions : 0;
        Attempt attempt = new Attempt(++requests, streamId, index, hashedAmong, batch == null ? 0 : batch.abandonTerm, partition.session, batch);
        if (batch != null) {
          attempts.put(attempt.id(), attempt);
          scanStart = index + 1;
        }
        return attempt;
      }
    }
    return null;
  }

  /** Returns the time until a request is due, if no response or event arrives. */
  synchronized long delayMs() {
    long readyAtMs = Long.MAX_VALUE;
    for (int i = 0; i < partitions.size() && pendingSwitch == null; i++) {
      readyAtMs = Math.min(readyAtMs, partitions.get(i).readyAtMs(keyPartitions == partitions.size()));
    }
    return readyAtMs - clock.getAsLong();
  }

  synchronized void onSession(long producerId, int epoch) {
    session = new Session(producerId, epoch, session == null ? 1 : session.generation() + 1);
  }

  /** Fails all pending events if none was acknowledged within the timeout, and returns true if it did. */
  synchronized boolean checkProgress(long timeoutMs) {
    long nowMs = clock.getAsLong();
    // Time during which the process was suspended does not count.
    progressMs = Math.min(nowMs, progressMs + Math.max(nowMs - Math.max(lastTickMs, progressMs) - Retry.MAX_STEP_MS, 0));
    lastTickMs = nowMs;
    if (pending() == 0 || nowMs - progressMs < timeoutMs) {
      return false;
    }
    failPending(Errors.unreachable("no event was acknowledged for " + timeoutMs + " ms" + lastErrorNote()));
    return true;
  }

  synchronized String lastErrorNote() {
    return lastError == null ? "" : " (last error: " + lastError.getMessage() + ")";
  }

  /** Returns the reason to leave the current node, or null. */
  synchronized MeridianException reasonToReconnect() {
    if (!attempts.isEmpty()) {
      return null;
    }
    // A region that is being removed still tells whether it has stored a batch, so resend those in doubt first.
    if (exclusion != null && !(exclusion.isRetryable() && partitions.stream().flatMap(partition -> partition.window.stream())
        .anyMatch(batch -> !batch.isDone && !batch.mustMove && batch.tries > 0))) {
      return exclusion;
    }
    return rejections < 8 ? null : Errors.unreachable("the node keeps rejecting batches" + lastErrorNote());
  }

  synchronized void onDisconnected(MeridianException cause) {
    attempts.clear();
    rejections = 0;
    exclusion = null;
    lastError = cause;
    for (PartitionQueue partition : partitions) {
      partition.inFlight = 0;
      partition.window.forEach(batch -> batch.isSent = false);
    }
    repartition();
  }

  synchronized void onResponse(PublishBatchesResponse response) {
    Attempt attempt = attempts.remove(response.getRequestId());
    if (attempt == null) {
      throw Errors.protocol("received a response to unknown request " + response.getRequestId());
    }
    MeridianException error = response.hasError() ? explainRejection(Errors.of(response.getError()), attempt.batch()) : null;
    if (pendingSwitch == null && (error == null || !error.is("STREAM_RECREATED"))) {
      // The partition's leader may know a higher count than the responding node.
      grow(Math.max(response.getPartitions(), error != null && error.is("PARTITIONS_CHANGED") ? (int) error.number("partitions") : 0));
    }
    PartitionQueue partition = partitions.get(attempt.partition());
    Batch batch = attempt.batch();
    partition.inFlight--;
    // If the batch has failed in the meantime, the response only frees its slot.
    if (batch.isSent && partition.window.contains(batch)) {
      batch.isSent = false;
      if (error != null) {
        onRejected(partition, batch, error);
      } else if (response.getPublished().getEvents() == batch.deliveries.size()) {
        onStored(partition, batch, response.getPublished().getFirst());
      } else {
        throw Errors.protocol("a batch of " + batch.deliveries.size() + " events was acknowledged as " + response.getPublished().getEvents());
      }
      failRejected(partition);
    }
    repartition();
  }

  /** An old node does not know the field for a batch with delivery times, and so finds the request's batch malformed. */
  private static MeridianException explainRejection(MeridianException error, Batch batch) {
    return batch.hasDeliveryTimes && error.is("BAD_BATCH") && error.number("event_index") < 0
        ? new MeridianException(error, "; the node may be too old for delivery times, which need release 0.4.0") : error;
  }

  private void onProgress() {
    progressMs = clock.getAsLong();
    lastError = null;
    unavailableSinceMs = null;
    rejections = 0;
    notFound.reset();
  }

  private void recordUnavailability(MeridianException error) {
    if (unavailableSinceMs == null && error.isRetryable() && !error.is("QUOTA_EXCEEDED") && !error.is("UNAUTHENTICATED")) {
      unavailableSinceMs = clock.getAsLong();
    }
  }

  private boolean isNewerStream(MeridianException error) {
    return error.is("STREAM_RECREATED") && error.number("stream_id") > streamId && error.number("partitions") > 0;
  }

  private void onRecreated(MeridianException error) {
    streamId = error.number("stream_id");
    startSwitch((int) error.number("partitions"), error, false);
  }

  private void onStored(PartitionQueue partition, Batch batch, Position first) {
    onProgress();
    partition.onStored(batch);
    batched -= batch.deliveries.size();
    if (spareBuffers.size() < MAX_SPARE_BUFFERS && batch.writer.buffer().length <= batchBytes + 64) {
      spareBuffers.push(batch.writer.buffer());
    }
    listener.onStored(batch.deliveries, Ack.of(first, false));
  }

  private void onRejected(PartitionQueue partition, Batch batch, MeridianException error) {
    long nowMs = clock.getAsLong();
    lastError = error;
    if (error.isRetryable() && !Errors.excludesRegion(error)) {
      rejections += error.is("QUOTA_EXCEEDED") ? 0 : 1;
      recordUnavailability(error);
      partition.sequenceErrors.reset();
      retryLater(partition, error);
      return;
    }
    // Unless the error is ambiguous, this attempt stored nothing.
    batch.tries -= Errors.isAmbiguous(error) ? 0 : 1;
    if (Errors.excludesRegion(error)) {
      // With this detail, the shard's leader confirms that no attempt stored the batch.
      batch.tries = error.details().containsKey("closed") ? 0 : batch.tries;
      exclusion = error;
      partitions.forEach(each -> each.pauseUntil(nowMs + Math.max(error.retryAfter().toMillis(), 50)));
    } else if (isNewerStream(error)) {
      onRecreated(error);
    } else if (error.is("STREAM_RECREATED") || error.is("STREAM_NOT_FOUND")) {
      notFound.onFailure(error, nowMs);
      retryLater(partition, error);
      if (notFound.failingMs() >= DOUBTFUL_ERROR_RETRY_MS) {
        failPending(error);
      }
    } else if (error.is("OUT_OF_SEQUENCE") || error.is("PRODUCER_EXPIRED")) {
      onSequenceError(partition, batch, error);
    } else if (error.is("PARTITIONS_CHANGED") && (pendingSwitch != null || keyPartitions < partitions.size())) {
      // Later batches cannot be stored either, because their sequence numbers would leave a gap.
      int abandonTerm = (int) error.number("abandon_term");
      partition.window.stream().dropWhile(other -> other != batch).forEach(other -> {
        if (abandonTerm > 0) {
          // A replaced home may have stored the batch, so it is resent and needs its own rejection.
          other.abandonTerm = Math.max(other.abandonTerm, abandonTerm);
        } else if (other == batch || other.abandonTerm == 0) {
          other.mustMove = !other.isDone;
        }
      });
    } else {
      batch.rejection = new PublishException(error, batch.tries > 0);
    }
  }

  private void onSequenceError(PartitionQueue partition, Batch batch, MeridianException error) {
    long nowMs = clock.getAsLong();
    if (!batch.wasFirstInWindow) {
      // The preceding batch was rejected, and will be resent first.
      partition.pauseUntil(nowMs);
      return;
    }
    partition.sequenceErrors.onFailure(error, nowMs);
    if (partition.sequenceErrors.failingMs() < DOUBTFUL_ERROR_RETRY_MS || partition.sequenceErrors.failures() < 4) {
      rejections++;
      retryLater(partition, error);
    } else {
      partition.renew(nowMs).forEach(inDoubt -> fail(inDoubt.deliveries, error, true));
    }
  }

  private void retryLater(PartitionQueue partition, MeridianException error) {
    partition.pauseUntil(clock.getAsLong() + Math.max(Retry.backoffMs(partition.rejections++), error.retryAfter().toMillis()));
  }

  /** Handles a partition whose oldest batch was rejected. Unless the cause is a single event, all its pending batches fail. */
  private void failRejected(PartitionQueue partition) {
    Batch first = partition.window.peekFirst();
    PublishException error = first == null ? null : first.rejection;
    if (error == null) {
      return;
    }
    long invalid = error.is("BAD_BATCH") && !error.mayBeStored() ? error.number("event_index") : -1;
    List<Batch> later = partition.takeAll(clock.getAsLong());
    later.remove(first);
    if (invalid < 0 || invalid >= first.deliveries.size() || partition.violations++ >= MAX_VIOLATIONS) {
      partition.violations = 0;
      fail(first.deliveries, error);
      // A node accepts no sequence number after one that it rejected.
      MeridianException abandoned = new MeridianException(error, " (for an earlier event of the partition)");
      later.forEach(batch -> fail(batch.deliveries, new PublishException(abandoned, batch.tries > 0 && error.mayBeStored(), "")));
      return;
    }
    BatchReader events = first.events();
    for (int i = 0; i < first.deliveries.size(); i++) {
      Event event = events.next();
      if (i == invalid) {
        fail(List.of(first.deliveries.get(i)), error);
        // The earlier events get their own batch, whose acknowledgement resets the count of violations.
        partition.queue.forEach(batch -> batch.isClosed = true);
      } else {
        // Halving the rest limits how often an event is copied if the batch has many violations.
        append(partition, event, first.deliveries.get(i), i < invalid ? batchBytes : first.writer.size() / 2);
      }
    }
    later.forEach(partition::requeue);
  }

  /** Moves the pending events to another region. Those that may be stored in the old region fail, unless {@code republish} is set. */
  synchronized void failOver(MeridianException cause, boolean republish) {
    startSwitch(partitions.size(), cause, republish);
    repartition();
    if (!republish) {
      idempotent.failInDoubt(cause);
      batchUnblocked();
    }
  }

  private void startSwitch(int partitionCount, MeridianException cause, boolean republish) {
    notFound.reset();
    grow(partitionCount);
    pendingSwitch = new Switch(partitionCount, cause, republish);
  }

  private void grow(int count) {
    while (partitions.size() < count) {
      partitions.add(new PartitionQueue());
    }
  }

  /** Moves pending events to their new partitions, once no request is in flight and resending can clarify no more outcomes. */
  private void repartition() {
    if (!attempts.isEmpty() || pendingSwitch == null && (keyPartitions == partitions.size()
        || partitions.stream().flatMap(partition -> partition.window.stream()).anyMatch(batch -> !batch.isDone && !batch.mustMove))) {
      return;
    }
    Switch move = pendingSwitch == null ? new Switch(partitions.size(), null, false) : pendingSwitch;
    List<List<Batch>> taken = partitions.stream().map(partition -> partition.takeAll(clock.getAsLong())).toList();
    pendingSwitch = null;
    keyPartitions = move.partitions();
    keylessPartition = 0;
    partitions.subList(keyPartitions, partitions.size()).clear();
    for (int from = 0; from < taken.size(); from++) {
      for (Batch batch : taken.get(from)) {
        if (batch.tries > 0 && !batch.mustMove && !move.republish()) {
          fail(batch.deliveries, move.cause(), true);
          continue;
        }
        BatchReader events = batch.events();
        for (Delivery<Ack> delivery : batch.deliveries) {
          Event event = events.next();
          int to = delivery.isPinned ? from : event.key == null ? from % keyPartitions : Hashes.partition(event.key, keyPartitions);
          if (to < keyPartitions) {
            append(partitions.get(to), event, delivery, batchBytes);
          } else {
            fail(List.of(delivery), move.cause(), false);
          }
        }
      }
    }
  }

  /** Fails all pending events. Later events are published under new sessions. */
  synchronized void failPending(MeridianException error) {
    for (PartitionQueue partition : partitions) {
      partition.takeAll(clock.getAsLong()).forEach(batch -> fail(batch.deliveries, error, batch.tries > 0 && !batch.mustMove));
    }
    idempotent.failAll(error);
    repartition();
  }

  /** Fails all future events with this error, unless an earlier call has set one. */
  synchronized void rejectNewEvents(MeridianException error) {
    failure = failure == null ? error : failure;
  }

  private void fail(List<Delivery<Ack>> deliveries, MeridianException cause, boolean mayBeStored) {
    fail(deliveries, new PublishException(cause, mayBeStored));
  }

  private void fail(List<Delivery<Ack>> deliveries, PublishException error) {
    batched -= deliveries.size();
    listener.onFailed(deliveries, error);
  }
}
