package meridian.client;

import com.google.protobuf.ByteString;
import io.grpc.Status.Code;
import java.io.IOException;
import java.nio.ByteBuffer;
import java.util.List;
import java.util.zip.CRC32C;

/** Verifies a Kafka RecordBatch v2, and decodes its events one at a time. Corrupt data fails with the reason DAMAGED. */
final class BatchReader {
  private static final int FIRST_TIME_OFFSET = 27;
  private static final int COUNT_OFFSET = 57;

  private final ByteBuffer records;
  private final long firstTimeMs;
  private int remaining;
  private long offsetDelta;

  BatchReader(ByteString encoded) {
    ByteBuffer batch = encoded.asReadOnlyByteBuffer().slice();
    try {
      CRC32C crc = new CRC32C();
      crc.update(batch.position(BatchWriter.ATTRIBUTES_OFFSET));
      if (batch.get(BatchWriter.CRC_OFFSET - 1) != BatchWriter.MAGIC || batch.getInt(BatchWriter.CRC_OFFSET) != (int) crc.getValue()) {
        throw new IOException("wrong checksum or format");
      }
      firstTimeMs = batch.getLong(FIRST_TIME_OFFSET);
      remaining = batch.getInt(COUNT_OFFSET);
      Compression codec = Compression.values()[batch.getShort(BatchWriter.ATTRIBUTES_OFFSET) & 7];
      records = Codecs.decompress(codec, batch.position(BatchWriter.HEADER_BYTES));
    } catch (IOException | RuntimeException e) {
      throw damaged("a batch is corrupt (" + e + ")");
    }
  }

  static MeridianException damaged(String description) {
    return new MeridianException(Code.DATA_LOSS, "DAMAGED", description + "; run `meridian verify`, and resume from the last cursor");
  }

  int remaining() {
    return remaining;
  }

  /** Returns the offset of the last decoded event, relative to the batch's base offset. */
  long offsetDelta() {
    return offsetDelta;
  }

  Event next() {
    try {
      long end = varint() + records.position();
      // The record's attributes are unused.
      records.get();
      long timeMs = firstTimeMs + varint();
      offsetDelta = varint();
      byte[] key = bytes();
      byte[] value = bytes();
      int count = length();
      Header[] headers = count == 0 ? null : new Header[count];
      for (int i = 0; i < count; i++) {
        headers[i] = new Header(Event.decode(bytes()), bytes());
      }
      if (records.position() != end) {
        throw new IllegalArgumentException("wrong record length");
      }
      remaining--;
      return new Event(key, value, count == 0 ? List.of() : List.of(headers), timeMs, Event.UNSET);
    } catch (RuntimeException e) {
      throw damaged("a record is corrupt (" + e + ")");
    }
  }

  private long varint() {
    long zigzag = 0;
    for (int shift = 0; ; shift += 7) {
      byte next = records.get();
      zigzag |= (next & 0x7fL) << shift;
      if (next >= 0) {
        return zigzag >>> 1 ^ -(zigzag & 1);
      }
    }
  }

  private int length() {
    long length = varint();
    if (length < -1 || length > records.remaining()) {
      throw new IllegalArgumentException("invalid length " + length);
    }
    return (int) length;
  }

  private byte[] bytes() {
    int length = length();
    if (length < 0) {
      return null;
    }
    byte[] bytes = new byte[length];
    records.get(bytes);
    return bytes;
  }
}
