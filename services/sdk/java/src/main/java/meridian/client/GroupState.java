package meridian.client;

import java.util.ArrayList;
import java.util.Collection;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.TreeMap;
import java.util.stream.IntStream;
import meridian.v1.AssignedPartition;
import meridian.v1.HeartbeatResponse;
import meridian.v1.HeldPartition;

/**
 * The state machine of a group member. It has no clock or I/O, and its user locks it.
 *
 * <p>Invariants: no event is delivered after the session has expired by the member's own clock, counted from when the last answered
 * heartbeat was sent. No offset is committed for an event that the application has not processed.
 */
final class GroupState {
  /** One assignment of a partition to this member. A reassignment creates a new object. */
  static final class Assignment {
    final Map<Lane, Progress> lanes = new HashMap<>();
    AssignedPartition latest;
    boolean isPaused;

    int partition() {
      return latest.getPartition();
    }
  }

  /** The offsets after a lane's last delivered, processed and committed event. */
  static final class Progress {
    long delivered;
    long processed;
    long committed;

    Progress(long start) {
      delivered = start;
      processed = start;
      committed = start;
    }
  }

  /** The partitions that the cluster has assigned. */
  final Map<Integer, Assignment> held = new TreeMap<>();
  /** The partitions that were announced to the application. Only these are read. */
  final Map<Integer, Assignment> announced = new TreeMap<>();
  final long sessionMs;
  long streamId;
  int streamPartitions;
  /** The group's filter, or an empty string. */
  volatile String filter = "";
  long generation;
  /** Send time of the last answered heartbeat, or 0 if the member has to join. */
  long renewedMs;
  /** Increases when the partitions change. That makes a heartbeat in flight stale. */
  int version;
  /** Increases when the partitions change or are paused or resumed. That restarts the subscription. */
  int readVersion;
  /** True while the application has exceeded the time limit for one event. */
  boolean isStuck;
  private final long maxHandlingMs;
  private final Runnable onChange;
  /** The offset after the last event that the application has received from each lane, in any assignment. */
  private final Map<Lane, Long> receivedEnds = new HashMap<>();
  /** The highest HLC of the events that the application has received. */
  long receivedHlc;
  /** The group's committed offsets, as far as this member knows them. */
  private final Map<Lane, Long> committedEnds = new HashMap<>();
  /** A lost partition stays here until the next response, because the partitions that it holds back may be lost too. */
  private final Set<Assignment> pausedInKeyOrder = new HashSet<>();
  /** Partitions that are equal modulo this number may share keys. */
  private int units = 1;
  /** Time at which the application received its current event, or 0 while it waits for one. */
  private long busySinceMs;
  private Progress current;

  GroupState(long sessionMs, long maxHandlingMs, Runnable onChange) {
    this.sessionMs = sessionMs;
    this.maxHandlingMs = maxHandlingMs;
    this.onChange = onChange;
  }

  static List<HeldPartition> holds(Collection<Assignment> assignments) {
    return assignments.stream().map(each -> HeldPartition.newBuilder().setPartition(each.partition()).setEpoch(each.latest.getEpoch()).build())
        .toList();
  }

  /** Applies the timeouts: the member loses its partitions if its session has expired or the application is stuck. */
  void advance(long nowMs) {
    isStuck = busySinceMs != 0 && nowMs - busySinceMs >= maxHandlingMs;
    if (renewedMs != 0 && (isStuck || nowMs - renewedMs >= sessionMs)) {
      renewedMs = 0;
      release(List.copyOf(held.values()));
    }
  }

  /** Applies the response to a heartbeat that was sent at {@code sentMs}, when the state had {@code sentVersion}. */
  void onHeartbeat(HeartbeatResponse response, long sentMs, int sentVersion, long nowMs) {
    advance(nowMs);
    if (sentVersion != version || isStuck || nowMs - sentMs >= sessionMs) {
      // The assignment is stale. The heartbeat still renewed the session, unless that has ended since.
      renewedMs = renewedMs == 0 ? 0 : Math.max(renewedMs, sentMs);
      return;
    }
    renewedMs = sentMs;
    generation = response.getGeneration();
    Map<Lane, Long> committed = response.getCursor().isEmpty() ? Map.of() : Cursor.decode(response.getCursor()).offsets;
    committed.forEach(this::onCommitted);
    boolean hasChanged = streamPartitions != response.getStreamPartitions() || !filter.equals(response.getFilter());
    filter = response.getFilter();
    Map<Integer, Assignment> next = new TreeMap<>();
    for (AssignedPartition row : response.getPartitionsList()) {
      Assignment old = held.get(row.getPartition());
      boolean isRetained = old != null && old.latest.getEpoch() == row.getEpoch() && response.getStreamId() == streamId;
      // A revoked partition from which nothing was read is released by the next heartbeat.
      if (!row.getGiveUp() || isRetained && announced.get(row.getPartition()) == old) {
        Assignment assignment = isRetained ? old : new Assignment();
        hasChanged |= isRetained && old.latest.getGiveUp() != row.getGiveUp();
        assignment.latest = row;
        committed.entrySet().stream().filter(lane -> !isRetained && lane.getKey().partition() == row.getPartition())
            .forEach(lane -> assignment.lanes.put(lane.getKey(), new Progress(lane.getValue())));
        next.put(row.getPartition(), assignment);
      }
    }
    streamId = response.getStreamId();
    streamPartitions = response.getStreamPartitions();
    if (hasChanged || !next.equals(held)) {
      release(held.values().stream().filter(old -> next.get(old.partition()) != old).toList());
      held.putAll(next);
    }
    List<Integer> readBefore = readable();
    units = Math.max(response.getAssignmentUnits(), 1);
    pausedInKeyOrder.removeIf(each -> !isHeld(each));
    restartIfChanged(readBefore);
  }

  /** Gives up partitions, so that the next heartbeat omits them. */
  void release(Collection<Assignment> assignments) {
    assignments.forEach(assignment -> held.remove(assignment.partition(), assignment));
    version++;
    readVersion++;
    onChange.run();
  }

  /** Pauses these partitions, or all if there are none. Partitions that the member does not hold are ignored. */
  void pause(int[] partitions, boolean inKeyOrder) {
    List<Integer> readBefore = readable();
    if (inKeyOrder) {
      pausedInKeyOrder.addAll(select(partitions));
    } else {
      select(partitions).forEach(assignment -> assignment.isPaused = true);
    }
    restartIfChanged(readBefore);
  }

  void resume(int[] partitions) {
    List<Integer> readBefore = readable();
    for (Assignment assignment : select(partitions)) {
      assignment.isPaused = false;
      pausedInKeyOrder.remove(assignment);
    }
    restartIfChanged(readBefore);
  }

  private List<Assignment> select(int[] partitions) {
    return held.values().stream().filter(each -> partitions.length == 0 || IntStream.of(partitions).anyMatch(n -> n == each.partition())).toList();
  }

  private void restartIfChanged(List<Integer> readBefore) {
    if (!readable().equals(readBefore)) {
      readVersion++;
      onChange.run();
    }
  }

  /** Returns the announced partitions that are not paused. */
  List<Integer> readable() {
    return announced.values().stream().filter(each -> !each.isPaused).map(Assignment::partition)
        .filter(number -> pausedInKeyOrder.stream().noneMatch(paused -> paused.partition() % units == number % units)).toList();
  }

  boolean isHeld(Assignment assignment) {
    return assignment != null && held.get(assignment.partition()) == assignment;
  }

  /** Returns the position from which to read some of the announced partitions. */
  Cursor readPosition(List<Integer> partitions) {
    Cursor cursor = new Cursor(streamId, new HashMap<>());
    partitions.forEach(number -> announced.get(number).lanes.forEach((lane, progress) -> cursor.offsets.put(lane, progress.delivered)));
    return cursor;
  }

  /** Records that a lane is delivered up to an offset. Returns false if its partition may no longer be read. */
  boolean deliver(Lane lane, long nextOffset, long nowMs) {
    advance(nowMs);
    Assignment assignment = announced.get(lane.partition());
    if (!isHeld(assignment) || assignment.latest.getGiveUp() || lane.streamId() != streamId) {
      return false;
    }
    current = assignment.lanes.computeIfAbsent(lane, absent -> new Progress(0));
    current.delivered = nextOffset;
    busySinceMs = nowMs;
    return true;
  }

  /** Like {@link #deliver}, for offsets without events. With a filter, they count as processed if all earlier events do. */
  boolean skip(Lane lane, long nextOffset, long nowMs) {
    Assignment assignment = announced.get(lane.partition());
    Progress before = assignment == null ? null : assignment.lanes.get(lane);
    boolean isProcessed = !filter.isEmpty() && (before == null || before.processed >= before.delivered);
    boolean isReadable = deliver(lane, nextOffset, nowMs);
    if (isReadable && isProcessed) {
      current.processed = nextOffset;
    }
    return isReadable;
  }

  /** Records that the application receives a delivered event. Returns true if this member or another may have processed it before. */
  boolean onReceived(ConsumedEvent event) {
    AssignedPartition row = announced.get(event.lane().partition()).latest;
    if (hasReceived(event)) {
      return true;
    }
    receivedEnds.put(event.lane(), event.offset() + 1);
    receivedHlc = Math.max(receivedHlc, event.hlc);
    return event.hlc < row.getRepeatedBeforeHlc() || event.lane().region() == row.getRepeatedRegion();
  }

  boolean hasReceived(ConsumedEvent event) {
    return event.offset() < receivedEnds.getOrDefault(event.lane(), 0L);
  }

  void onCommitted(Lane lane, long nextOffset) {
    committedEnds.merge(lane, nextOffset, Math::max);
  }

  /**
   * Returns the partitions whose next owner will get events that the application has received. Unless the member is leaving, these are only
   * partitions that it no longer holds. The coordinator ignores those whose release it has already recorded.
   */
  List<Integer> uncommittedPartitions(boolean isLeaving) {
    return receivedEnds.keySet().stream().filter(lane -> lane.streamId() == streamId && receivedEnds.get(lane) > committedEnds.getOrDefault(lane, 0L))
        .map(Lane::partition).filter(number -> isLeaving || !held.containsKey(number)).distinct().sorted().toList();
  }

  /** Records that the application is waiting for an event, and whether it has thereby processed the previous one. */
  void onPoll(boolean isProcessed, long nowMs) {
    advance(nowMs);
    if (current != null && isProcessed) {
      current.processed = current.delivered;
    }
    current = null;
    busySinceMs = 0;
    if (isStuck) {
      isStuck = false;
      onChange.run();
    }
  }

  void markAllProcessed() {
    announced.values().forEach(assignment -> assignment.lanes.values().forEach(progress -> progress.processed = progress.delivered));
  }

  /** Marks a lane as processed up to and including an event, unless the current assignment has not delivered that event. */
  void markProcessed(ConsumedEvent event) {
    Assignment assignment = announced.get(event.lane().partition());
    Progress progress = assignment == null ? null : assignment.lanes.get(event.lane());
    if (progress != null && event.offset() < progress.delivered) {
      // The filtered events that follow the last received one need no commit of their own.
      boolean isLast = !filter.isEmpty() && event.offset() + 1 >= receivedEnds.getOrDefault(event.lane(), 0L);
      progress.processed = Math.max(progress.processed, isLast ? progress.delivered : event.offset() + 1);
    }
  }

  boolean isCommitted(ConsumedEvent event) {
    return event.offset() < committedEnds.getOrDefault(event.lane(), 0L);
  }

  /** Returns the partitions with processed but uncommitted events, including lost ones. Adds the offsets of the others to a cursor. */
  List<Assignment> uncommitted(Cursor cursor) {
    List<Assignment> due = new ArrayList<>();
    for (Assignment assignment : announced.values()) {
      if (assignment.lanes.values().stream().anyMatch(progress -> progress.processed > progress.committed)) {
        due.add(assignment);
        assignment.lanes.entrySet().stream().filter(lane -> isHeld(assignment) && lane.getValue().processed > lane.getValue().committed)
            .forEach(lane -> cursor.offsets.put(lane.getKey(), lane.getValue().processed));
      }
    }
    return due;
  }
}
