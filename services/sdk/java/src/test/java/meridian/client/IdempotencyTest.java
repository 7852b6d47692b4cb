package meridian.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.Map;
import meridian.client.IdempotentQueue.Outcome;
import meridian.client.PublishState.Attempt;
import meridian.client.shaded.v1.Error;
import meridian.client.shaded.v1.Position;
import meridian.client.shaded.v1.PublishBatchesResponse;
import meridian.client.shaded.v1.PublishedBatch;
import org.junit.jupiter.api.Test;

/** How the publisher's state machine handles events with idempotency keys, on a simulated clock. */
class IdempotencyTest implements PublishListener {
  private static final Lane LANE = new Lane(1, 0, 1, 1);
  private static final Outcome STORED = new Outcome(new Ack(LANE, 0, List.of(), 0), null);
  private static final Outcome LOST = new Outcome(null, Errors.unreachable("test"));

  private final List<String> outcomes = new ArrayList<>();
  private long nowMs = 1;
  private final PublishState state = new PublishState(1, 1, 1 << 10, this, () -> nowMs);

  @Override
  public void onStored(List<Delivery<Ack>> deliveries, Ack first) {
    outcomes.add("stored");
  }

  @Override
  public void onFailed(List<Delivery<Ack>> deliveries, PublishException error) {
    deliveries.forEach(delivery -> outcomes.add(error.reason() + " " + error.mayBeStored()));
  }

  private void add(Event event) {
    state.add(event, new Delivery<>(null, null));
  }

  private void addWithKeys(String... keys) {
    List.of(keys).forEach(key -> add(Event.of(key).withIdempotencyKey(key)));
  }

  private List<String> startCall() {
    return state.startPublishOnce().stream().map(entry -> Event.decode(entry.event.value)).toList();
  }

  private static Outcome refusal(String reason, Map<String, String> details) {
    return new Outcome(null, Errors.of(Error.newBuilder().setCode(3).setReason(reason).putAllMetadata(details).build()));
  }

  private void storeBatch() {
    Attempt attempt = state.next();
    state.onResponse(PublishBatchesResponse.newBuilder().setRequestId(attempt.id())
        .setPublished(PublishedBatch.newBuilder().setEvents(1).setFirst(Position.newBuilder().setLane(LANE.toProto()))).build());
  }

  @Test
  void aSwitchBetweenEventsWithAndWithoutKeysWaitsForTheEarlierOnes() {
    state.onSession(1, 0);
    add(Event.of("a"));
    addWithKeys("b", "c");
    add(Event.of("d"));
    addWithKeys("e");
    assertEquals(List.of(), startCall());
    storeBatch();
    assertEquals(List.of("b", "c"), startCall());
    assertTrue(state.endPublishOnce(List.of(STORED, LOST)).isRetryable());
    assertNull(state.next());
    assertEquals(List.of("c"), startCall());
    assertNull(state.endPublishOnce(List.of(STORED)));
    assertEquals(List.of(), startCall());
    storeBatch();
    assertEquals(List.of("e"), startCall());
    assertEquals(1, state.pending());
  }

  @Test
  void copiesEventsAndLimitsTheSizeOfACall() {
    byte[] value = new byte[600 << 10];
    add(Event.of(value).withIdempotencyKey("a"));
    add(Event.of(value).withIdempotencyKey("b"));
    value[0] = 1;
    assertEquals(List.of(0), state.startPublishOnce().stream().map(entry -> (int) entry.event.value[0]).toList());
  }

  @Test
  void anInvalidEventFailsAlone() {
    addWithKeys("a", "b", "c", "d");
    startCall();
    assertNull(state.endPublishOnce(Collections.nCopies(4, refusal("BAD_BATCH", Map.of("event_index", "1")))));
    assertEquals(List.of("BAD_BATCH false"), outcomes);
    assertEquals(List.of("a", "c"), startCall());
  }

  @Test
  void failoverFailsOnlyTheEventsInDoubt() {
    addWithKeys("a");
    startCall();
    addWithKeys("b");
    state.failOver(state.endPublishOnce(List.of(LOST)), false);
    assertEquals(List.of("UNREACHABLE true"), outcomes);
    assertEquals(List.of("b"), startCall());
    state.failOver(state.endPublishOnce(List.of(LOST)), true);
    assertEquals(List.of("b"), startCall());
  }

  @Test
  void followsARecreatedStreamAndTimesOut() {
    addWithKeys("a");
    startCall();
    assertTrue(state.endPublishOnce(List.of(refusal("STREAM_NOT_FOUND", Map.of()))).isRetryable());
    startCall();
    assertNull(state.endPublishOnce(List.of(refusal("STREAM_RECREATED", Map.of("stream_id", "2", "partitions", "1")))));
    assertEquals(2, state.streamId());
    nowMs += 1000;
    assertTrue(state.checkProgress(1000));
    assertEquals(List.of("UNREACHABLE false"), outcomes);
  }
}
