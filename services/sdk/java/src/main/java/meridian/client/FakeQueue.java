package meridian.client;

import com.google.protobuf.ByteString;
import java.time.Instant;
import java.time.OffsetDateTime;
import java.time.format.DateTimeParseException;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.function.Predicate;
import java.util.stream.IntStream;
import meridian.v1.LeasedEvent;
import meridian.v1.ReceiveRequest;
import meridian.v1.ReceiveResponse;
import meridian.v1.RedriveResponse;
import meridian.v1.SettleRequest;
import meridian.v1.SettleResponse;
import meridian.v1.SettledLease;
import meridian.v1.Settlement;
import meridian.v1.StoredEvent;

/** A work queue of {@link FakeStream}. It identifies an event by its index in the stream's list of events. */
final class FakeQueue {
  meridian.v1.QueueSettings settings = QueueSettings.defaults().proto;
  String filter = "";
  private final List<ConsumedEvent> events;
  private final Map<Integer, Integer> tries = new HashMap<>();
  private final Set<Integer> leased = new HashSet<>();
  /** Events that are acknowledged, dead or skipped. */
  private final Set<Integer> settled = new HashSet<>();
  private final List<Integer> dead = new ArrayList<>();

  FakeQueue(List<ConsumedEvent> events) {
    this.events = events;
  }

  ReceiveResponse receive(ReceiveRequest request, Predicate<ConsumedEvent> isRetained, Predicate<ConsumedEvent> matches, Instant now) {
    ReceiveResponse.Builder response = ReceiveResponse.newBuilder().setRegion("fake");
    Set<ByteString> busyKeys = new HashSet<>();
    for (int index = 0; index < events.size() && response.getEventsCount() < request.getMaxEvents(); index++) {
      ConsumedEvent event = events.get(index);
      if (settled.contains(index) || !isRetained.test(event) || !leased.contains(index) && !applyFilter(matches, index)) {
        continue;
      }
      boolean isBehindKey = settings.getOrderedByKey() && event.key() != null && !busyKeys.add(ByteString.copyFrom(event.key()));
      if (!isBehindKey && !deliveryTimeOf(event).isAfter(now) && leased.add(index)) {
        response.addEvents(LeasedEvent.newBuilder().setLease(ByteString.copyFromUtf8(Integer.toString(index))).setLeaseMs(settings.getLeaseMs())
            .setTries(tries.merge(index, 1, Integer::sum)).setLane(event.lane().toProto()).setEvent(toProto(event)));
      }
    }
    return response.build();
  }

  /** Returns true if an event matches, and otherwise settles it. */
  private boolean applyFilter(Predicate<ConsumedEvent> matches, int index) {
    try {
      if (matches.test(events.get(index))) {
        return true;
      }
    } catch (RuntimeException e) {
      dead.add(index);
    }
    settled.add(index);
    return false;
  }

  private static Instant deliveryTimeOf(ConsumedEvent event) {
    String text = event.header(Event.DELIVER_AT_HEADER).map(Header::text).orElse("0");
    try {
      return text.matches("\\d{1,18}") ? Instant.ofEpochMilli(Long.parseLong(text)) : OffsetDateTime.parse(text).toInstant();
    } catch (DateTimeParseException e) {
      return Instant.EPOCH;
    }
  }

  SettleResponse settle(SettleRequest request) {
    SettleResponse.Builder response = SettleResponse.newBuilder();
    for (Settlement settlement : request.getSettlementsList()) {
      int index = Integer.parseInt(settlement.getLease().toStringUtf8());
      if (!settlement.hasExtendMs() && leased.remove(index)) {
        int count = tries.merge(index, settlement.getGiveBack().getUntried() ? -1 : 0, Integer::sum);
        if (settlement.hasDone()) {
          settled.add(index);
        } else if (settlement.hasReject() || count >= settings.getMaxTries()) {
          settled.add(index);
          dead.add(index);
        }
      }
      response.addLeases(SettledLease.getDefaultInstance());
    }
    return response.build();
  }

  RedriveResponse redrive(int maxEvents, Predicate<ConsumedEvent> isRetained) {
    List<Integer> taken = dead.subList(0, maxEvents == 0 ? dead.size() : Math.min(maxEvents, dead.size()));
    int redriven = (int) taken.stream().map(events::get).filter(isRetained).count();
    RedriveResponse response = RedriveResponse.newBuilder().setRedriven(redriven).setGone(taken.size() - redriven).build();
    taken.forEach(settled::remove);
    taken.forEach(tries::remove);
    taken.clear();
    return response;
  }

  List<ConsumedEvent> deadLetters() {
    return dead.stream().map(events::get).toList();
  }

  List<ConsumedEvent> unsettled() {
    return IntStream.range(0, events.size()).filter(index -> !settled.contains(index)).mapToObj(events::get).toList();
  }

  boolean hasLeases() {
    return !leased.isEmpty();
  }

  /** Starts again with the events that match. */
  void reset(Predicate<ConsumedEvent> isPending) {
    tries.clear();
    dead.clear();
    settled.clear();
    IntStream.range(0, events.size()).filter(index -> !isPending.test(events.get(index))).forEach(settled::add);
  }

  private static StoredEvent toProto(ConsumedEvent event) {
    StoredEvent.Builder stored = StoredEvent.newBuilder().setOffset(event.offset()).setTimestampMs(event.event.timeMs);
    Event.ifPresent(event.key(), stored::setKey);
    Event.ifPresent(event.value(), stored::setValue);
    return stored.addAllHeaders(event.event.toProto().getHeadersList()).build();
  }
}
