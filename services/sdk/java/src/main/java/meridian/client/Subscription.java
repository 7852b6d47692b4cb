package meridian.client;

import io.grpc.MethodDescriptor;
import java.lang.System.Logger.Level;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.function.ObjLongConsumer;
import meridian.client.Nodes.Node;
import meridian.v1.Batch;
import meridian.v1.Credit;
import meridian.v1.Gap;
import meridian.v1.Mark;
import meridian.v1.Skipped;
import meridian.v1.StalledTransaction;
import meridian.v1.SubscribeRequest;
import meridian.v1.SubscribeResponse;
import meridian.v1.SubscribeStart;

/**
 * Reads a stream on the calling thread, and resumes on another node after a failure. It is not thread-safe.
 *
 * <p>Invariant: every offset of a lane is returned once and in order, filtered out, or reported in a gap.
 */
final class Subscription {
  static final MethodDescriptor<SubscribeRequest, SubscribeResponse> SUBSCRIBE =
      Rpc.method("EventService/Subscribe", SubscribeRequest.getDefaultInstance(), SubscribeResponse.getDefaultInstance());
  static final int DEFAULT_CREDIT_BYTES = 8 << 20;
  /** Time for which a consumer waits for a deleted stream to be recreated. */
  private static final long RECREATE_TIMEOUT_MS = 2000;
  private static final long ZONE_POLL_MS = 10;

  /** Receives a lane's position after offsets that have no event to return, such as transaction markers and filtered events. */
  ObjLongConsumer<Lane> onSkipped = (key, position) -> {};
  /** If true, the position stays before the first gap, and every poll throws it. */
  boolean stopsAtGap;
  private final Cluster cluster;
  private final SubscribeStart start;
  private final Runnable onEvent;
  private final long timeoutMs;
  private final boolean untilCaughtUp;
  private final Retry retry = new Retry();
  /** The next offset of each lane, in a mutable cell. */
  private final Map<Lane, long[]> offsets = new HashMap<>();
  private long streamId;
  private long initialPurgeGeneration;
  private GapException stoppedAt;
  /** A report that the application has yet to get. No further message is processed until then. */
  private FilterFailure filterFailure;
  private boolean isCaughtUp;
  private int stalledTransactions;
  private long resumeAtMs;
  private Node node;
  private boolean mayMoveToZone;
  private Connection connection;
  private Connection.Call<SubscribeRequest, SubscribeResponse> call;
  private long usedCredit;
  // The batch that is being read.
  private Batch batch;
  private BatchReader events;
  private Lane lane;
  private long[] next;

  Subscription(Cluster cluster, SubscribeStart start, long timeoutMs, boolean untilCaughtUp, Runnable onEvent) {
    this.cluster = cluster;
    this.start = start;
    this.timeoutMs = timeoutMs;
    this.untilCaughtUp = untilCaughtUp;
    this.onEvent = onEvent;
    if (start.hasCursor()) {
      adopt(Cursor.decode(start.getCursor()));
    }
  }

  /** Returns the position after the last returned event, or null until the start position is known. */
  Cursor cursor() {
    Map<Lane, Long> copy = new HashMap<>();
    offsets.forEach((key, cell) -> copy.put(key, cell[0]));
    return streamId == 0 ? null : new Cursor(streamId, copy);
  }

  boolean isFinished() {
    return untilCaughtUp && isCaughtUp;
  }

  /** Returns how long to wait for {@code onEvent} after {@link #poll} returned null. */
  long delayMs() {
    return filterFailure != null ? 0 : call == null ? resumeAtMs - Time.nowMs() : Long.MAX_VALUE;
  }

  /** Returns the report at which {@link #poll} has stopped, or null. */
  FilterFailure takeFilterFailure() {
    FilterFailure taken = filterFailure;
    filterFailure = null;
    return taken;
  }

  /** Returns the next event, or null if none has arrived. It can be called again after any exception. */
  ConsumedEvent poll() {
    if (stoppedAt != null) {
      throw stoppedAt;
    }
    try {
      while (!isFinished() && filterFailure == null) {
        while (events != null && events.remaining() > 0) {
          Event event = events.next();
          long offset = batch.getBaseOffset() + events.offsetDelta();
          if (offset >= next[0]) {
            next[0] = offset + 1;
            // Nodes send whole batches, which are not sorted by time.
            if (event.timeMs >= start.getNotBeforeMs()) {
              long streamOffset = batch.hasStreamOffsetDelta() ? offset + batch.getStreamOffsetDelta() : ConsumedEvent.NO_STREAM_OFFSET;
              return new ConsumedEvent(event, lane, offset, streamOffset, batch.getHlc(), 1, false);
            }
          }
        }
        if (!receive()) {
          break;
        }
      }
    } catch (GapException e) {
      throw e;
    } catch (MeridianException e) {
      onFailure(e);
    }
    return null;
  }

  /** Processes the first message of a subscription, which confirms the start position. Returns false if it has not arrived. */
  boolean start() {
    try {
      return receive();
    } catch (MeridianException e) {
      onFailure(e);
      return false;
    }
  }

  private boolean receive() {
    if (call != null && mayMoveToZone && streamId != 0 && cluster.zone.node() != null) {
      disconnect();
    }
    if (call == null && Time.nowMs() >= resumeAtMs) {
      subscribe();
    }
    SubscribeResponse response = call == null ? null : call.poll();
    if (response != null) {
      handle(response);
    }
    return response != null;
  }

  void disconnect() {
    if (call != null) {
      call.cancel();
      connection.close();
    }
    call = null;
    events = null;
  }

  private void subscribe() {
    if (cluster.zone.awaitsFirstLookup()) {
      resumeAtMs = Time.nowMs() + ZONE_POLL_MS;
      return;
    }
    SubscribeStart.Builder request = start.toBuilder().setMaxMessageBytes(Rpc.MAX_MESSAGE_BYTES);
    if (streamId != 0) {
      request.setStreamId(streamId).setCursor(cursor().encode()).setAcceptsTranslatedCursor(true);
      request.setInitialPurgeGeneration(initialPurgeGeneration);
    }
    Node zoneNode = cluster.zone.node();
    node = zoneNode == null ? cluster.nodes.pick(null) : zoneNode;
    // A latest-by-key subscription stays where it is, because another node would repeat its scan.
    mayMoveToZone = zoneNode == null && !start.getLatestByKey();
    connection = cluster.connect(node);
    call = connection.stream(SUBSCRIBE, onEvent);
    SubscribeRequest.Builder message = SubscribeRequest.newBuilder();
    call.send((start.getFilter().isEmpty() ? message.setStart(request) : message.setFilteredStart(request)).build());
    usedCredit = 0;
  }

  private void onFailure(MeridianException error) {
    // After DAMAGED, the node will repair the data soon, or another node has it intact.
    if (error.is("DAMAGED")) {
      cluster.nodes.onFailure(node, error);
    } else if (call != null && call.hasResponse) {
      retry.reset();
    }
    disconnect();
    // An old node does not know filtered_start, so the first message seems empty to it.
    if (!start.getFilter().isEmpty() && error.is("INVALID_ARGUMENT") && error.description.startsWith("the first message of")) {
      throw Errors.tooOld("filters");
    }
    resumeAtMs = Time.nowMs() + retry.onFailure(error, Time.nowMs());
    boolean mayReappear = error.is("STREAM_NOT_FOUND") && streamId != 0 && retry.failingMs() < RECREATE_TIMEOUT_MS;
    if (!error.isRetryable() && !error.is("DAMAGED") && !mayReappear || retry.failingMs() >= timeoutMs) {
      MeridianException failure = error.isRetryable() ? retry.timeout(error) : error;
      retry.reset();
      throw failure;
    }
    cluster.zone.onFailure(node, error);
  }

  private void handle(SubscribeResponse response) {
    switch (response.getResponseCase()) {
      case STARTED -> {
        if (!start.getFilter().isEmpty() && !response.getStarted().getFiltered()) {
          throw Errors.tooOld("filters");
        }
        initialPurgeGeneration = response.getStarted().getInitialPurgeGeneration();
        if (streamId == 0 || response.getStarted().getCursorTranslated()) {
          adopt(Cursor.decode(response.getStarted().getCursor()));
        }
      }
      case BATCH -> onBatch(response.getBatch());
      case SKIPPED -> skip(response.getSkipped());
      case GAP -> onGap(response.getGap());
      case MARK -> onMark(response.getMark());
      case FILTER_FAILURE -> filterFailure = new FilterFailure(Lane.of(response.getFilterFailure().getLane()),
          List.copyOf(response.getFilterFailure().getOffsetsList()), response.getFilterFailure().getReason());
      default -> {
        // Newer nodes may send other messages.
      }
    }
  }

  private void adopt(Cursor cursor) {
    streamId = cursor.streamId;
    offsets.clear();
    cursor.offsets.forEach((key, offset) -> offsets.put(key, new long[] {offset}));
  }

  private void onBatch(Batch received) {
    usedCredit += received.getBatch().size();
    if (usedCredit >= start.getCreditBytes() / 4) {
      call.send(SubscribeRequest.newBuilder().setCredit(Credit.newBuilder().setBytes(usedCredit)).build());
      usedCredit = 0;
    }
    batch = received;
    lane = Lane.of(batch.getLane());
    next = expect(lane, Math.max(batch.getBaseOffset(), batch.getFirstWanted()));
    events = new BatchReader(batch.getBatch());
    retry.reset();
  }

  private void onGap(Gap gap) {
    Lane gapLane = Lane.of(gap.getLane());
    long[] cell = expect(gapLane, gap.getFirst());
    if (cell[0] < gap.getNext()) {
      GapException error = new GapException(gapLane, cell[0], gap.getNext(), gap.getReason());
      if (stopsAtGap) {
        stoppedAt = error;
        disconnect();
      } else {
        cell[0] = gap.getNext();
      }
      throw error;
    }
  }

  private void onMark(Mark mark) {
    List<Integer> assigned = start.getOnlyPartitionsList();
    Cursor.decode(mark.getCursor()).offsets.forEach((key, sent) -> {
      if (assigned.isEmpty() || assigned.contains(key.partition())) {
        expect(key, sent);
      }
    });
    isCaughtUp = mark.getCaughtUp();
    stalledTransactions = logStalled(mark.getStalledList(), stalledTransactions);
    if (!mark.getWarning().isEmpty()) {
      Errors.LOG.log(Level.WARNING, mark.getWarning());
    }
  }

  /** Logs the transactions that block delivery if there are more than before, and returns their number. */
  static int logStalled(List<StalledTransaction> stalled, int before) {
    if (stalled.size() > before) {
      stalled.forEach(transaction -> Errors.LOG.log(Level.WARNING, transaction.getMessage()));
    }
    return stalled.size();
  }

  private void skip(Skipped skipped) {
    Lane skippedLane = Lane.of(skipped.getLane());
    long[] cell = expect(skippedLane, skipped.getFirst());
    if (cell[0] < skipped.getNext()) {
      cell[0] = skipped.getNext();
      onSkipped.accept(skippedLane, skipped.getNext());
    }
  }

  /** Returns a lane's position, and checks that the node has omitted nothing before an offset. */
  private long[] expect(Lane key, long offset) {
    // After a start at the end or at a time, a new lane starts where the node says.
    long[] cell = offsets.computeIfAbsent(key, absent -> new long[] {start.hasLatest() || start.hasTimeMs() ? offset : 0});
    if (offset > cell[0] || key.streamId() != streamId) {
      throw BatchReader.damaged("lane " + key + " continues at offset " + offset + ", expected offset " + cell[0] + " of stream " + streamId);
    }
    return cell;
  }
}
