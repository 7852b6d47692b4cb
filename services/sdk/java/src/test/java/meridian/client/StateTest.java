package meridian.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.stream.IntStream;
import meridian.client.Leases.Job;
import meridian.client.PublishState.Attempt;
import meridian.client.shaded.v1.AssignedPartition;
import meridian.client.shaded.v1.Error;
import meridian.client.shaded.v1.HeartbeatResponse;
import meridian.client.shaded.v1.LeasedEvent;
import meridian.client.shaded.v1.PublishBatchesResponse;
import meridian.client.shaded.v1.Settlement;
import org.junit.jupiter.api.Test;

/** The state machines of the publisher, the group member and the worker, on a simulated clock. */
class StateTest implements PublishListener {
  private static final long HOUR_MS = 3_600_000;

  private final List<String> failures = new ArrayList<>();
  private long nowMs = 1;
  private long producers;
  private final PublishState state = new PublishState(1, 1, 1 << 10, this, () -> nowMs);

  @Override
  public void onStored(List<Delivery<Ack>> deliveries, Ack first) {}

  @Override
  public void onFailed(List<Delivery<Ack>> deliveries, PublishException error) {
    failures.add(deliveries.size() + " " + error.reason() + " " + error.mayBeStored());
  }

  private void add(String... values) {
    List.of(values).forEach(value -> state.add(Event.of(value), new Delivery<>(null, null)));
  }

  private Attempt send() {
    nowMs += 2000;
    Attempt attempt = state.next();
    if (attempt.batch() == null) {
      state.onSession(++producers, 0);
      return state.next();
    }
    return attempt;
  }

  private void reject(Attempt attempt, String reason, Map<String, String> details) {
    state.onResponse(PublishBatchesResponse.newBuilder().setRequestId(attempt.id())
        .setError(Error.newBuilder().setCode(9).setReason(reason).putAllMetadata(details)).build());
  }

  @Test
  void resendsWithTheSameSequenceUntilTheProducerHasExpired() {
    add("a");
    Attempt first = send();
    state.onDisconnected(Errors.unreachable("test"));
    while (failures.isEmpty()) {
      Attempt again = send();
      assertEquals(List.of(first.session(), 0), List.of(again.session(), again.batch().sequence));
      reject(again, "PRODUCER_EXPIRED", Map.of());
    }
    assertEquals(List.of("1 PRODUCER_EXPIRED true"), failures);
  }

  @Test
  void failoverFailsOnlyTheEventsInDoubt() {
    add("a", "b");
    send();
    add("c");
    state.onDisconnected(Errors.unreachable("test"));
    state.failOver(Errors.unreachable("test"), false);
    assertEquals(List.of("2 UNREACHABLE true"), failures);
    assertEquals("c", Event.decode(send().batch().events().next().value));
  }

  @Test
  void abandonsEveryBatchInDoubtBeforeRepartitioning() {
    add("a");
    Attempt first = send();
    add("b");
    Attempt second = send();
    reject(first, "PARTITIONS_CHANGED", Map.of("partitions", "2", "abandon_term", "3"));
    for (Attempt original : List.of(first, second)) {
      state.onDisconnected(Errors.unreachable("test"));
      Attempt again = send();
      assertEquals(List.of(original.batch(), original.session(), 3), List.of(again.batch(), again.session(), again.abandonTerm()));
      reject(again, "PARTITIONS_CHANGED", Map.of());
    }
    Attempt moved = send();
    assertEquals(List.of(2L, 0, 2), List.of(moved.session().id(), moved.abandonTerm(), moved.batch().deliveries.size()));
    assertEquals(List.of(), failures);
  }

  @Test
  void aContractViolationFailsAlone() {
    add("a", "bad", "c");
    reject(send(), "BAD_BATCH", Map.of("event_index", "1"));
    assertEquals(List.of("1 BAD_BATCH false"), failures);
    assertEquals("a", Event.decode(send().batch().events().next().value));
    assertEquals("c", Event.decode(send().batch().events().next().value));
  }

  @Test
  void sleepDoesNotCountTowardsTheProgressTimeout() {
    add("a");
    nowMs += HOUR_MS;
    assertFalse(state.checkProgress(20_000));
    nowMs += 10_000;
    assertTrue(state.checkProgress(20_000));
  }

  private static void assign(GroupState group, int partitions, int units) {
    HeartbeatResponse.Builder response = HeartbeatResponse.newBuilder().setStreamId(1).setAssignmentUnits(units);
    IntStream.range(0, partitions).forEach(number -> response.addPartitions(AssignedPartition.newBuilder().setPartition(number)));
    group.onHeartbeat(response.build(), 1, group.version, 1);
    group.announced.putAll(group.held);
  }

  /** Delivers an event of partition 0, and returns whether it is flagged. */
  private static boolean receive(GroupState group, long offset) {
    Lane lane = new Lane(1, 0, 1, 1);
    assertTrue(group.deliver(lane, offset + 1, 2));
    return group.onReceived(new ConsumedEvent(Event.of("a"), lane, offset, 0, 0, 1, false));
  }

  @Test
  void aPartitionIsUncommittedUntilACommitPassesItsReceivedEvents() {
    GroupState group = new GroupState(10_000, HOUR_MS, () -> {});
    assign(group, 2, 2);
    assertEquals(List.of(false, false), List.of(receive(group, 0), receive(group, 1)));
    assertTrue(group.deliver(new Lane(1, 1, 1, 1), 9, 2), "a gap");
    assertEquals(List.of(), group.uncommittedPartitions(false));
    group.release(List.copyOf(group.held.values()));
    assertEquals(List.of(0), group.uncommittedPartitions(false));
    assign(group, 2, 2);
    assertTrue(receive(group, 0));
    group.onCommitted(new Lane(1, 0, 1, 1), 1);
    assertEquals(List.of(0), group.uncommittedPartitions(true));
    assertEquals(List.of(true, false), List.of(receive(group, 1), receive(group, 2)));
    group.onCommitted(new Lane(1, 0, 1, 1), 3);
    assertEquals(List.of(), group.uncommittedPartitions(true));
  }

  @Test
  void aPauseInKeyOrderHoldsBackAddedPartitions() {
    GroupState group = new GroupState(10_000, HOUR_MS, () -> {});
    assign(group, 2, 2);
    group.pause(new int[] {1}, true);
    assign(group, 4, 2);
    assertEquals(List.of(0, 2), group.readable());
    int readVersion = group.readVersion;
    assign(group, 4, 4);
    assertEquals(List.of(0, 2, 3), group.readable());
    assertTrue(group.readVersion > readVersion);
    group.resume(new int[0]);
    assertEquals(List.of(0, 1, 2, 3), group.readable());
  }

  @Test
  void aJobFailsOnceAtItsExtendedDeadlineOrAfterACancellation() {
    Leases leases = new Leases();
    List<Job> jobs = IntStream.range(0, 3).mapToObj(n -> new Job(LeasedEvent.getDefaultInstance(), 0, 100)).toList();
    jobs.forEach(leases::add);
    assertTrue(leases.extend(jobs.get(1), 50, 200) && leases.extend(jobs.get(2), 50, HOUR_MS));
    assertFalse(leases.extend(jobs.get(0), 100, 200));
    leases.onFinished(jobs.get(0), Settlement.newBuilder().setDone(true), 100);
    assertFalse(leases.abandonOverdue(249));
    assertTrue(leases.abandonOverdue(250));
    leases.cancelAll("closed", 1000);
    jobs.forEach(job -> leases.onFinished(job, Settlement.newBuilder().setDone(true), 300));
    assertEquals(List.of("the handler exceeded its time limit of 100 ms", "the handler exceeded its time limit of 250 ms", "closed"),
        leases.due(300).stream().map(update -> update.settlement().getGiveBack().getReason()).toList());
  }

  @Test
  void aForcedShutdownKeepsOutcomesOtherThanSuccess() {
    Leases leases = new Leases();
    Job job = new Job(LeasedEvent.getDefaultInstance(), 0, HOUR_MS);
    leases.add(job);
    leases.cancelAll("closed", 1000);
    assertFalse(leases.onStarted(job));
    leases.onFinished(job, Leases.untried(), 1);
    assertEquals(Leases.untried().build(), leases.due(1).get(0).settlement());
  }

  @Test
  void aMemberDeliversNothingAfterSleep() {
    GroupState group = new GroupState(10_000, 2 * HOUR_MS, () -> {});
    assign(group, 1, 1);
    assertTrue(group.deliver(new Lane(1, 0, 1, 1), 1, 2));
    assertFalse(group.deliver(new Lane(1, 0, 1, 1), 2, HOUR_MS));
    assertTrue(group.held.isEmpty());
  }
}
