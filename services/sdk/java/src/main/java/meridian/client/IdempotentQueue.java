package meridian.client;

import io.grpc.Status.Code;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.List;
import java.util.Set;
import meridian.v1.EventResult;
import meridian.v1.IdempotentEvent;

/**
 * A publisher's events that have idempotency keys, and all events that were sent after them. It performs no I/O, and its user locks it.
 *
 * <p>Invariants: at most one PublishOnce call is in flight, and it has the first events of the queue. An event leaves the queue with its
 * outcome or, if it has no idempotency key, once all earlier events have theirs.
 */
final class IdempotentQueue {
  private static final int MAX_CALL_EVENTS = 10_000;
  private static final int MAX_CALL_BYTES = 1 << 20;
  /** Bytes counted for each event and header, which keeps a call below the node's limit of 100,000 headers. */
  private static final int FIELD_OVERHEAD_BYTES = 16;
  /** Final errors that concern only their own event. Any other final error also fails the later events. */
  private static final Set<String> EVENT_FAULTS = Set.of("INVALID_ARGUMENT", "BAD_BATCH", "EVENT_TOO_LARGE", "NO_SUCH_PARTITION");

  /** A queued event. */
  static final class Entry {
    final Event event;
    final Delivery<Ack> delivery;
    /** Number of attempts that may have stored the event. */
    private int tries;

    private Entry(Event event, Delivery<Ack> delivery) {
      this.event = event;
      this.delivery = delivery;
    }

    IdempotentEvent toProto() {
      return IdempotentEvent.newBuilder().setIdempotencyKey(event.idempotencyKey).setEvent(event.toProto()).build();
    }
  }

  /** The result of one event, which has either an acknowledgement or an error. */
  record Outcome(Ack ack, MeridianException error) {
    static Outcome of(EventResult result) {
      if (result.hasPosition()) {
        return new Outcome(Ack.of(result.getPosition(), result.getDuplicate()), null);
      }
      return new Outcome(null, result.hasError() ? Errors.of(result.getError()) : Errors.protocol("the response has an empty result"));
    }

    /** Returns the index of the event that made the node reject a whole batch, or -1. */
    long invalidIndex() {
      return error == null || error.isRetryable() ? -1 : error.number("event_index");
    }
  }

  private final Deque<Entry> entries = new ArrayDeque<>();
  private final PublishListener listener;
  /** A node reports one invalid event per batch. Smaller calls limit how often the other events are resent. */
  private int maxCallEvents = MAX_CALL_EVENTS;

  IdempotentQueue(PublishListener listener) {
    this.listener = listener;
  }

  int size() {
    return entries.size();
  }

  List<Delivery<Ack>> deliveries() {
    return entries.stream().map(entry -> entry.delivery).toList();
  }

  /** Queues a copy of an event. */
  void add(Event event, Delivery<Ack> delivery) {
    entries.add(new Entry(event.snapshot(), delivery));
  }

  /** Returns the events of the next call, which then count as possibly stored. */
  List<Entry> startCall() {
    List<Entry> call = new ArrayList<>();
    long bytes = 0;
    for (Entry entry : entries) {
      Event event = entry.event;
      if (event.idempotencyKey == null) {
        break;
      }
      bytes += event.size() + event.idempotencyKey.length() + (1L + event.headers.size()) * FIELD_OVERHEAD_BYTES;
      if (call.size() >= maxCallEvents || !call.isEmpty() && bytes > MAX_CALL_BYTES) {
        break;
      }
      entry.tries++;
      call.add(entry);
    }
    return call;
  }

  /** Applies one outcome to each event of the call. Returns the error that holds up the remaining events, or null. */
  MeridianException endCall(List<Outcome> outcomes) {
    Deque<Entry> kept = new ArrayDeque<>();
    MeridianException obstacle = null;
    boolean hasInvalidEvent = false;
    for (int index = 0; index < outcomes.size(); index++) {
      Entry entry = entries.removeFirst();
      MeridianException error = outcomes.get(index).error();
      if (error == null) {
        listener.onStored(List.of(entry.delivery), outcomes.get(index).ack());
        continue;
      }
      entry.tries -= leavesDoubt(error) ? 0 : 1;
      long invalid = outcomes.get(index).invalidIndex();
      if (invalid != index && invalid >= 0 && invalid < outcomes.size() && outcomes.get((int) invalid).invalidIndex() == invalid) {
        hasInvalidEvent = true;
        kept.push(entry);
      } else if (invalid == index || EVENT_FAULTS.contains(error.reason())) {
        fail(entry, error);
      } else {
        obstacle = obstacle == null ? error : obstacle;
        kept.push(entry);
      }
    }
    kept.forEach(entries::addFirst);
    maxCallEvents = Math.min(hasInvalidEvent ? (outcomes.size() + 1) / 2 : 2 * maxCallEvents, MAX_CALL_EVENTS);
    return obstacle;
  }

  private static boolean leavesDoubt(MeridianException error) {
    return !Errors.excludesRegion(error) && (error.isRetryable() || Errors.isAmbiguous(error) || error.is(MeridianException.FOREIGN)
        || error.code == Code.CANCELLED);
  }

  /** Removes and returns the first event if it has no idempotency key, and so no longer has to wait. Otherwise returns null. */
  Entry pollUnblocked() {
    return entries.isEmpty() || entries.getFirst().event.idempotencyKey != null ? null : entries.removeFirst();
  }

  /** Fails the events that may be stored. No call may be in flight. */
  void failInDoubt(MeridianException cause) {
    entries.stream().filter(entry -> entry.tries > 0).forEach(entry -> fail(entry, cause));
    entries.removeIf(entry -> entry.tries > 0);
  }

  /** Fails all events. The caller must discard the response to a call in flight. */
  void failAll(MeridianException cause) {
    failInDoubt(cause);
    if (!entries.isEmpty()) {
      listener.onFailed(deliveries(), new PublishException(cause, false));
      entries.clear();
    }
  }

  private void fail(Entry entry, MeridianException cause) {
    listener.onFailed(List.of(entry.delivery), new PublishException(cause, entry.tries > 0));
  }
}
