package meridian.client;

import io.grpc.Status.Code;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HashSet;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.function.Consumer;
import java.util.function.Predicate;
import java.util.stream.IntStream;
import meridian.v1.AssignedPartition;
import meridian.v1.Batch;
import meridian.v1.CommitRequest;
import meridian.v1.CommitResponse;
import meridian.v1.Gap;
import meridian.v1.GetGroupResponse;
import meridian.v1.GroupLag;
import meridian.v1.GroupStart;
import meridian.v1.HeartbeatRequest;
import meridian.v1.HeartbeatResponse;
import meridian.v1.HomeStatus;
import meridian.v1.Mark;
import meridian.v1.Position;
import meridian.v1.PublishBatchesRequest;
import meridian.v1.PublishBatchesResponse;
import meridian.v1.PublishedBatch;
import meridian.v1.ResetGroupRequest;
import meridian.v1.ResetGroupResponse;
import meridian.v1.Stream;
import meridian.v1.SubscribeResponse;
import meridian.v1.SubscribeStart;
import meridian.v1.SubscribeStarted;

/** A stream of {@link FakeBus}, with its groups and queues. The bus locks it. */
final class FakeStream {
  /** {@code repeatedBefore} has the clock value before which a partition's events may be redeliveries. */
  private record Group(Set<String> members, Cursor committed, Map<Integer, Long> repeatedBefore) {}

  final Stream.Builder info;
  /** All events, including trimmed ones. */
  final List<ConsumedEvent> events = new ArrayList<>();
  /** The responses that every subscription receives. A batch's index is also its clock value. */
  final List<SubscribeResponse> responses = new ArrayList<>();
  /** The first retained offset of each trimmed lane. */
  private final Map<Lane, Long> starts = new HashMap<>();
  private final Map<Lane, Long> ends = new HashMap<>();
  private final Map<String, Group> groups = new HashMap<>();
  /** An abandoned heartbeat can arrive after its member has left. It must not rejoin, because sessions never expire here. */
  private final Set<String> departedMembers = new HashSet<>();
  private final Map<String, FakeQueue> queues = new HashMap<>();

  FakeStream(Stream.Builder info) {
    this.info = info;
    if (info.getSettings().hasHome()) {
      info.setHome(HomeStatus.newBuilder().setTerm(1));
    }
  }

  Stream.Builder update(meridian.v1.StreamSettings settings) {
    if (settings.hasHome()) {
      throw new MeridianException(Code.INVALID_ARGUMENT, "INVALID_ARGUMENT", "an update cannot change the stream's home");
    }
    return info.setSettings(info.hasHome() ? settings.toBuilder().setHome(info.getSettings().getHome()).build() : settings);
  }

  PublishBatchesResponse publish(PublishBatchesRequest request) {
    Lane lane = new Lane(info.getId(), request.getPartition(), 1, 1);
    long first = ends.getOrDefault(lane, 0L);
    BatchReader reader = new BatchReader(request.getBatch());
    int count = reader.remaining();
    IntStream.range(0, count).forEach(i -> events.add(
        new ConsumedEvent(reader.next(), lane, first + i, info.hasHome() ? first + i : ConsumedEvent.NO_STREAM_OFFSET, 0, 1, false)));
    ends.put(lane, first + count);
    Batch.Builder batch = Batch.newBuilder().setLane(lane.toProto()).setBaseOffset(first).setEvents(count).setBatch(request.getBatch())
        .setHlc(responses.size());
    responses.add(SubscribeResponse.newBuilder().setBatch(info.hasHome() ? batch.setStreamOffsetDelta(0) : batch).build());
    return PublishBatchesResponse.newBuilder().setRequestId(request.getRequestId()).setPartitions(info.getSettings().getPartitions())
        .setPublished(PublishedBatch.newBuilder().setEvents(count)
            .setFirst(Position.newBuilder().setLane(lane.toProto()).setOffset(first).addRegions("fake"))).build();
  }

  /** Starts a subscription, and returns the action that sends its new batches. The client skips the events before its cursor. */
  Runnable subscribe(SubscribeStart start, Consumer<SubscribeResponse> send) {
    send.accept(SubscribeResponse.newBuilder().setStarted(SubscribeStarted.newBuilder().setCursor(cursor(start.hasLatest()).encode())).build());
    Predicate<Lane> isWanted = lane -> start.getOnlyPartitionsCount() == 0 || start.getOnlyPartitionsList().contains(lane.partition());
    starts.keySet().stream().filter(isWanted).forEach(lane -> send.accept(SubscribeResponse.newBuilder()
        .setGap(Gap.newBuilder().setLane(lane.toProto()).setNext(starts.get(lane)).setReason("the stream was trimmed")).build()));
    int[] sent = {0};
    return () -> {
      while (sent[0] < responses.size()) {
        SubscribeResponse response = responses.get(sent[0]++);
        if (!response.hasBatch() || isWanted.test(Lane.of(response.getBatch().getLane()))) {
          send.accept(response);
        }
      }
      send.accept(SubscribeResponse.newBuilder().setMark(Mark.newBuilder().setCaughtUp(true).setCursor(cursor(true).encode())).build());
    };
  }

  private Cursor cursor(boolean atEnd) {
    return new Cursor(info.getId(), new HashMap<>(atEnd ? ends : starts));
  }

  private Cursor cursor(GroupStart start) {
    if (!start.hasTimeMs()) {
      return start.hasCursor() ? Cursor.decode(start.getCursor()) : cursor(start.hasLatest());
    }
    Cursor cursor = cursor(true);
    events.stream().filter(event -> isRetained(event) && event.event.timeMs >= start.getTimeMs())
        .forEach(event -> cursor.offsets.merge(event.lane(), event.offset(), Math::min));
    return cursor;
  }

  void trim() {
    starts.putAll(ends);
  }

  boolean isRetained(ConsumedEvent event) {
    return event.offset() >= starts.getOrDefault(event.lane(), 0L);
  }

  HeartbeatResponse heartbeat(HeartbeatRequest request) {
    Group group = groups.computeIfAbsent(request.getGroup(), absent -> new Group(new LinkedHashSet<>(), cursor(request.getStart()), new HashMap<>()));
    request.getUncommittedPartitionsList().forEach(number -> group.repeatedBefore().put(number, (long) responses.size()));
    String member = request.getInstance().isEmpty() ? request.getMember() : request.getInstance();
    group.members().add(member);
    int partitions = info.getSettings().getPartitions();
    HeartbeatResponse.Builder response = HeartbeatResponse.newBuilder().setStreamId(info.getId()).setStreamPartitions(partitions)
        .setAssignmentUnits(partitions);
    if (request.getLeaves() || departedMembers.contains(request.getMember())) {
      departedMembers.add(request.getMember());
      group.members().remove(member);
    } else if (group.members().iterator().next().equals(member)) {
      IntStream.range(0, partitions).forEach(number -> response.addPartitions(AssignedPartition.newBuilder().setPartition(number)
          .setRepeatedBeforeHlc(group.repeatedBefore().getOrDefault(number, 0L))));
    }
    return response.setGeneration(1).setCursor(group.committed().encode()).build();
  }

  CommitResponse commit(CommitRequest request) {
    Map<Lane, Long> committed = groups.get(request.getGroup()).committed().offsets;
    Cursor.decode(request.getCursor()).offsets.forEach((lane, offset) -> committed.merge(lane, offset, Math::max));
    return CommitResponse.getDefaultInstance();
  }

  /** Returns a queue, and creates it if necessary. */
  FakeQueue queue(String name) {
    return queues.computeIfAbsent(name, absent -> new FakeQueue(events));
  }

  GetGroupResponse describe(String name) {
    List<ConsumedEvent> pending = pending(name);
    meridian.v1.Group.Builder group = meridian.v1.Group.newBuilder()
        .setLag(GroupLag.newBuilder().setEvents(pending.size()).setBytes(pending.stream().mapToLong(event -> event.event.size()).sum()));
    return GetGroupResponse.newBuilder().setGroup(queues.containsKey(name) ? group.setQueue(queue(name).settings) : group).build();
  }

  ResetGroupResponse reset(ResetGroupRequest request) {
    String name = request.getGroup();
    Set<ConsumedEvent> before = Set.copyOf(pending(name));
    if (queues.containsKey(name) ? queue(name).hasLeases() : !groups.get(name).members().isEmpty()) {
      throw new MeridianException(Code.FAILED_PRECONDITION, "GROUP_IN_USE", "group " + name + " has members; close them first");
    }
    Cursor to = cursor(request.getTo());
    if (queues.containsKey(name)) {
      queue(name).reset(isAfter(to));
    } else {
      groups.put(name, new Group(new LinkedHashSet<>(), to, new HashMap<>()));
    }
    List<ConsumedEvent> after = pending(name);
    long kept = after.stream().filter(before::contains).count();
    return ResetGroupResponse.newBuilder().setAgain(after.size() - kept).setSkipped(before.size() - kept).build();
  }

  void checkExists(String name) {
    if (!groups.containsKey(name) && !queues.containsKey(name)) {
      throw new MeridianException(Code.NOT_FOUND, "GROUP_NOT_FOUND", "group " + name + " does not exist; start a member or a worker first");
    }
  }

  /** Returns the retained events that a group or queue has yet to process. */
  private List<ConsumedEvent> pending(String name) {
    checkExists(name);
    return (queues.containsKey(name) ? queue(name).unsettled().stream() : events.stream().filter(isAfter(groups.get(name).committed())))
        .filter(this::isRetained).toList();
  }

  private static Predicate<ConsumedEvent> isAfter(Cursor cursor) {
    return event -> event.offset() >= cursor.offsets.getOrDefault(event.lane(), 0L);
  }
}
