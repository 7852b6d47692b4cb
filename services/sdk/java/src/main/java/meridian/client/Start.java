package meridian.client;

import java.time.Instant;
import java.util.Objects;
import meridian.v1.Earliest;
import meridian.v1.GroupStart;
import meridian.v1.Latest;

/** The position at which a consumer or a new group starts reading. */
public final class Start {
  final GroupStart position;

  private Start(GroupStart.Builder position) {
    this.position = position.build();
  }

  /** Starts at the oldest retained event. */
  public static Start earliest() {
    return new Start(GroupStart.newBuilder().setEarliest(Earliest.getDefaultInstance()));
  }

  /** Starts at the end of the stream, so that only new events are delivered. */
  public static Start latest() {
    return new Start(GroupStart.newBuilder().setLatest(Latest.getDefaultInstance()));
  }

  /** Starts at a timestamp. A consumer without a group also omits older events that arrive later. */
  public static Start at(Instant time) {
    return new Start(GroupStart.newBuilder().setTimeMs(Math.max(Objects.requireNonNull(time, "time").toEpochMilli(), 0)));
  }

  /** Resumes from a cursor, which may come from any region. */
  public static Start at(Cursor cursor) {
    return new Start(GroupStart.newBuilder().setCursor(Objects.requireNonNull(cursor, "cursor").encode()));
  }
}
