package meridian.client;

import com.google.protobuf.ByteString;
import io.grpc.Status.Code;
import java.nio.ByteBuffer;
import java.nio.ByteOrder;
import java.util.Base64;
import java.util.Comparator;
import java.util.HashMap;
import java.util.Map;

/** A position in a stream. Store its {@link #toString() text}, which is valid in every region and every client, and in the CLI. */
public final class Cursor {
  // services/common/types/src/cursor.rs defines the encoding.
  private static final byte VERSION = 1;
  private static final int HEADER_BYTES = 13;
  private static final int LANE_BYTES = 16;
  private static final Comparator<Lane> LANE_ORDER =
      Comparator.comparingInt(Lane::region).thenComparingInt(Lane::incarnation).thenComparingInt(Lane::partition);

  final long streamId;
  /** The next offset to read in each lane. */
  final Map<Lane, Long> offsets;

  Cursor(long streamId, Map<Lane, Long> offsets) {
    this.streamId = streamId;
    this.offsets = offsets;
  }

  /** Parses a cursor's text. Fails with {@code BAD_CURSOR} if it is malformed. */
  public static Cursor parse(String text) {
    try {
      return decode(ByteString.copyFrom(Base64.getUrlDecoder().decode(text.strip())));
    } catch (IllegalArgumentException e) {
      throw malformed();
    }
  }

  static Cursor decode(ByteString encoded) {
    ByteBuffer in = ByteBuffer.wrap(encoded.toByteArray()).order(ByteOrder.LITTLE_ENDIAN);
    int end = in.limit() - Long.BYTES;
    if (end < HEADER_BYTES || in.get() != VERSION || in.getLong(end) != Hashes.xxh64(in.array(), end)) {
      throw malformed();
    }
    Cursor cursor = new Cursor(in.getLong(), new HashMap<>());
    if (HEADER_BYTES + (long) in.getInt() * LANE_BYTES != end) {
      throw malformed();
    }
    while (in.position() < end) {
      int origin = in.getInt();
      cursor.offsets.put(new Lane(cursor.streamId, in.getInt(), origin >>> 16, origin & 0xffff), in.getLong());
    }
    return cursor;
  }

  ByteString encode() {
    ByteBuffer out = ByteBuffer.allocate(HEADER_BYTES + LANE_BYTES * offsets.size() + Long.BYTES).order(ByteOrder.LITTLE_ENDIAN);
    out.put(VERSION).putLong(streamId).putInt(offsets.size());
    offsets.keySet().stream().sorted(LANE_ORDER).forEach(
        lane -> out.putInt(lane.region() << 16 | lane.incarnation()).putInt(lane.partition()).putLong(offsets.get(lane)));
    return ByteString.copyFrom(out.putLong(Hashes.xxh64(out.array(), out.position())).array());
  }

  private static MeridianException malformed() {
    return new MeridianException(Code.INVALID_ARGUMENT, "BAD_CURSOR", "the cursor is malformed; pass the text of a cursor unchanged");
  }

  @Override
  public String toString() {
    return Base64.getUrlEncoder().withoutPadding().encodeToString(encode().toByteArray());
  }

  @Override
  public boolean equals(Object other) {
    return other instanceof Cursor cursor && streamId == cursor.streamId && offsets.equals(cursor.offsets);
  }

  @Override
  public int hashCode() {
    return offsets.hashCode();
  }
}
