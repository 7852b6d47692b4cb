package meridian.client;

import com.google.protobuf.ByteString;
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
import meridian.v1.EventResult;
import meridian.v1.Gap;
import meridian.v1.GetGroupResponse;
import meridian.v1.GroupLag;
import meridian.v1.GroupStart;
import meridian.v1.HeartbeatRequest;
import meridian.v1.HeartbeatResponse;
import meridian.v1.HomeStatus;
import meridian.v1.IdempotentEvent;
import meridian.v1.Mark;
import meridian.v1.Position;
import meridian.v1.PublishBatchesRequest;
import meridian.v1.PublishBatchesResponse;
import meridian.v1.PublishedBatch;
import meridian.v1.ResetGroupRequest;
import meridian.v1.ResetGroupResponse;
import meridian.v1.Skipped;
import meridian.v1.Stream;
import meridian.v1.SubscribeResponse;
import meridian.v1.SubscribeStart;
import meridian.v1.SubscribeStarted;

/** A stream of {@link FakeBus}, with its groups and queues. The bus locks it. */
final class FakeStream {
  /** {@code repeatedBefore} has the clock value before which a partition's events may be redeliveries. */
  private record Group(Set<String> members, Cursor committed, Map<Integer, Long> repeatedBefore, String filter) {}

  /** The first event with an idempotency key, without the fields in which a repeat may differ. */
  private record Original(meridian.v1.Event content, Position position) {}

  private static final Set<String> VOLATILE_HEADERS = Set.of("traceparent", "tracestate", "ce_time", Event.DELIVER_AT_HEADER);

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
  private final Map<String, Original> originals = new HashMap<>();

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
    ByteString bytes = request.getBatch().isEmpty() ? request.getBatchWithDeliveryTimes() : request.getBatch();
    BatchReader reader = new BatchReader(bytes);
    int count = reader.remaining();
    IntStream.range(0, count).forEach(i -> events.add(
        new ConsumedEvent(reader.next(), lane, first + i, info.hasHome() ? first + i : ConsumedEvent.NO_STREAM_OFFSET, 0, 1, false)));
    ends.put(lane, first + count);
    Batch.Builder batch = Batch.newBuilder().setLane(lane.toProto()).setBaseOffset(first).setEvents(count).setBatch(bytes)
        .setHlc(responses.size());
    responses.add(SubscribeResponse.newBuilder().setBatch(info.hasHome() ? batch.setStreamOffsetDelta(0) : batch).build());
    return PublishBatchesResponse.newBuilder().setRequestId(request.getRequestId()).setPartitions(info.getSettings().getPartitions())
        .setPublished(PublishedBatch.newBuilder().setEvents(count)
            .setFirst(Position.newBuilder().setLane(lane.toProto()).setOffset(first).addRegions("fake"))).build();
  }

  EventResult publishOnce(IdempotentEvent request) {
    meridian.v1.Event proto = request.getEvent();
    meridian.v1.Event content = proto.toBuilder().clearTimestampMs().clearHeaders()
        .addAllHeaders(proto.getHeadersList().stream().filter(header -> !VOLATILE_HEADERS.contains(header.getKey())).toList()).build();
    Original original = originals.get(request.getIdempotencyKey());
    if (original != null && original.content().equals(content)) {
      return EventResult.newBuilder().setPosition(original.position()).setDuplicate(true).build();
    }
    if (original != null) {
      return EventResult.newBuilder().setError(meridian.v1.Error.newBuilder().setCode(Code.INVALID_ARGUMENT.value()).setReason("INVALID_ARGUMENT")
          .setMessage("idempotency key " + request.getIdempotencyKey() + " was used for another event; use a new key")
          .putMetadata("cause", "idempotency_key_reused")).build();
    }
    int count = info.getSettings().getPartitions();
    byte[] key = proto.hasKey() ? proto.getKey().toByteArray() : null;
    int partition = proto.hasPartition() ? proto.getPartition() : key == null ? events.size() % count : Hashes.partition(key, count);
    if (partition >= count) {
      return EventResult.newBuilder().setError(meridian.v1.Error.newBuilder().setCode(Code.OUT_OF_RANGE.value()).setReason("NO_SUCH_PARTITION")
          .setMessage("partition " + partition + " does not exist")).build();
    }
    Event event = new Event(key, proto.hasValue() ? proto.getValue().toByteArray() : null, Header.listOf(proto.getHeadersList()),
        proto.getTimestampMs(), Event.UNSET);
    Position position = publish(PublishBatchesRequest.newBuilder().setPartition(partition).setBatch(batchOf(event)).build())
        .getPublished().getFirst();
    originals.put(request.getIdempotencyKey(), new Original(content, position));
    return EventResult.newBuilder().setPosition(position).build();
  }

  private static ByteString batchOf(Event event) {
    BatchWriter writer = new BatchWriter(new byte[0]);
    writer.add(event, 0);
    return writer.encode(Compression.NONE, -1, -1, -1);
  }

  /** Starts a subscription, and returns the action that sends its new batches. The client skips the events before its cursor. */
  Runnable subscribe(SubscribeStart start, Predicate<ConsumedEvent> matches, Consumer<SubscribeResponse> send) {
    boolean isFiltered = !start.getFilter().isEmpty();
    Cursor from = start.hasCursor() ? Cursor.decode(start.getCursor()) : cursor(start.hasLatest());
    send.accept(SubscribeResponse.newBuilder()
        .setStarted(SubscribeStarted.newBuilder().setCursor(cursor(start.hasLatest()).encode()).setFiltered(isFiltered)).build());
    Predicate<Lane> isWanted = lane -> start.getOnlyPartitionsCount() == 0 || start.getOnlyPartitionsList().contains(lane.partition());
    starts.keySet().stream().filter(isWanted).forEach(lane -> send.accept(SubscribeResponse.newBuilder()
        .setGap(Gap.newBuilder().setLane(lane.toProto()).setNext(starts.get(lane)).setReason("the stream was trimmed")).build()));
    int[] sent = {0};
    return () -> {
      while (sent[0] < responses.size()) {
        SubscribeResponse response = responses.get(sent[0]++);
        if (response.hasBatch() && !isWanted.test(Lane.of(response.getBatch().getLane()))) {
          continue;
        }
        if (response.hasBatch() && isFiltered) {
          sendFiltered(response.getBatch(), isAfter(from).and(this::isRetained).and(matches), send);
        } else {
          send.accept(response);
        }
      }
      send.accept(SubscribeResponse.newBuilder().setMark(Mark.newBuilder().setCaughtUp(true).setCursor(cursor(true).encode())).build());
    };
  }

  /** Sends each event that matches in a batch of its own, and skips the others. */
  private static void sendFiltered(Batch batch, Predicate<ConsumedEvent> matches, Consumer<SubscribeResponse> send) {
    BatchReader reader = new BatchReader(batch.getBatch());
    for (long offset = batch.getBaseOffset(); reader.remaining() > 0; offset++) {
      long streamOffset = batch.hasStreamOffsetDelta() ? offset : ConsumedEvent.NO_STREAM_OFFSET;
      ConsumedEvent event = new ConsumedEvent(reader.next(), Lane.of(batch.getLane()), offset, streamOffset, batch.getHlc(), 1, false);
      boolean isMatch = false;
      try {
        isMatch = matches.test(event);
      } catch (RuntimeException e) {
        send.accept(SubscribeResponse.newBuilder()
            .setFilterFailure(meridian.v1.FilterFailure.newBuilder().setLane(batch.getLane()).addOffsets(offset).setReason(e.toString())).build());
      }
      SubscribeResponse.Builder response = SubscribeResponse.newBuilder();
      send.accept((isMatch ? response.setBatch(batch.toBuilder().setBaseOffset(offset).setEvents(1).setBatch(batchOf(event.event)))
          : response.setSkipped(Skipped.newBuilder().setLane(batch.getLane()).setFirst(offset).setNext(offset + 1))).build());
    }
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
    Group group = groups.computeIfAbsent(request.getGroup(),
        absent -> new Group(new LinkedHashSet<>(), cursor(request.getStart()), new HashMap<>(), request.getFilter()));
    if (!request.getFilter().isEmpty() && !request.getFilter().equals(group.filter())) {
      throw new MeridianException(Code.INVALID_ARGUMENT, "INVALID_ARGUMENT", "group " + request.getGroup() + " has another filter; omit the filter");
    }
    request.getUncommittedPartitionsList().forEach(number -> group.repeatedBefore().put(number, (long) responses.size()));
    String member = request.getInstance().isEmpty() ? request.getMember() : request.getInstance();
    group.members().add(member);
    int partitions = info.getSettings().getPartitions();
    HeartbeatResponse.Builder response = HeartbeatResponse.newBuilder().setStreamId(info.getId()).setStreamPartitions(partitions)
        .setAssignmentUnits(partitions).setFilter(group.filter());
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
    return GetGroupResponse.newBuilder().setGroup(queues.containsKey(name) ? group.setQueue(queue(name).settings).setFilter(queue(name).filter)
        : group.setFilter(groups.get(name).filter())).build();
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
      groups.put(name, new Group(new LinkedHashSet<>(), to, new HashMap<>(), groups.get(name).filter()));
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
