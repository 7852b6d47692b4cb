package meridian.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import meridian.client.PublishState.Attempt;
import meridian.client.shaded.v1.AssignedPartition;
import meridian.client.shaded.v1.Error;
import meridian.client.shaded.v1.HeartbeatResponse;
import meridian.client.shaded.v1.PublishBatchesResponse;
import org.junit.jupiter.api.Test;

/** The state machines of the publisher and the group member, on a simulated clock. */
class StateTest implements PublishState.Listener {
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

  @Test
  void aMemberDeliversNothingAfterSleep() {
    GroupState group = new GroupState(10_000, 2 * HOUR_MS, () -> {});
    group.onHeartbeat(HeartbeatResponse.newBuilder().setStreamId(1).addPartitions(AssignedPartition.getDefaultInstance()).build(), 1, 0, 1);
    group.announced.putAll(group.held);
    assertTrue(group.deliver(new Lane(1, 0, 1, 1), 1, 2));
    assertFalse(group.deliver(new Lane(1, 0, 1, 1), 2, HOUR_MS));
    assertTrue(group.held.isEmpty());
  }
}
