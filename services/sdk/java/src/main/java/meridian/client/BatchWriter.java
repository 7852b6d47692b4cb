package meridian.client;

import com.google.protobuf.ByteString;
import com.google.protobuf.UnsafeByteOperations;
import java.nio.ByteBuffer;
import java.util.Arrays;
import java.util.zip.CRC32C;

/** Encodes events into a Kafka RecordBatch v2 as they are added. services/common/batch/src/layout.rs describes the format. */
final class BatchWriter {
  static final int HEADER_BYTES = 61;
  static final int CRC_OFFSET = 17;
  static final int ATTRIBUTES_OFFSET = 21;
  static final byte MAGIC = 2;

  private byte[] buffer;
  private int size = HEADER_BYTES;
  private int count;
  private long firstTimeMs;
  private long maxTimeMs;

  /** Takes ownership of a buffer, which grows as needed. */
  BatchWriter(byte[] buffer) {
    this.buffer = buffer;
  }

  int size() {
    return size;
  }

  byte[] buffer() {
    return buffer;
  }

  /** Adds an event. The buffer grows beyond {@code sizeHint} only as far as necessary. */
  void add(Event event, int sizeHint) {
    long timeMs = event.timeMs == Event.UNSET ? System.currentTimeMillis() : event.timeMs;
    firstTimeMs = count == 0 ? timeMs : firstTimeMs;
    maxTimeMs = Math.max(maxTimeMs, timeMs);
    int headers = event.headers.size();
    int length = 1 + sizeOf(timeMs - firstTimeMs) + sizeOf(count) + sizeOf(event.key) + sizeOf(event.value) + sizeOf(headers);
    for (int i = 0; i < headers; i++) {
      length += sizeOf(Event.encode(event.headers.get(i).name())) + sizeOf(event.headers.get(i).value());
    }
    int needed = size + sizeOf(length) + length;
    if (needed > buffer.length) {
      buffer = Arrays.copyOf(buffer, Math.max(needed, Math.min(2 * needed, sizeHint)));
    }
    write(length);
    buffer[size++] = 0;
    write(timeMs - firstTimeMs);
    write(count++);
    write(event.key);
    write(event.value);
    write(headers);
    for (int i = 0; i < headers; i++) {
      write(Event.encode(event.headers.get(i).name()));
      write(event.headers.get(i).value());
    }
  }

  /** Returns the batch, which may share this writer's buffer. It skips compression that saves less than 1/16 of the size. */
  ByteString encode(Compression compression, long producerId, int epoch, int sequence) {
    ByteBuffer out = compression == Compression.NONE ? null : Codecs.compress(compression, buffer, HEADER_BYTES, size);
    Compression codec = compression;
    if (out == null || out.limit() > size - size / 16) {
      out = ByteBuffer.wrap(buffer, 0, size);
      codec = Compression.NONE;
    }
    // Base offset, length, leader epoch, format and a placeholder for the checksum.
    out.putLong(0).putInt(out.limit() - 12).putInt(-1).put(MAGIC).putInt(0);
    out.putShort((short) codec.ordinal()).putInt(count - 1).putLong(firstTimeMs).putLong(maxTimeMs);
    out.putLong(producerId).putShort((short) epoch).putInt(sequence).putInt(count);
    CRC32C crc = new CRC32C();
    crc.update(out.position(ATTRIBUTES_OFFSET));
    return UnsafeByteOperations.unsafeWrap(out.putInt(CRC_OFFSET, (int) crc.getValue()).array(), 0, out.limit());
  }

  private static int sizeOf(long number) {
    return (70 - Long.numberOfLeadingZeros(number << 1 ^ number >> 63 | 1)) / 7;
  }

  private static int sizeOf(byte[] bytes) {
    return bytes == null ? 1 : sizeOf(bytes.length) + bytes.length;
  }

  /** Writes a zigzag varint. */
  private void write(long number) {
    long rest = number << 1 ^ number >> 63;
    for (; rest >>> 7 != 0; rest >>>= 7) {
      buffer[size++] = (byte) (rest | 0x80);
    }
    buffer[size++] = (byte) rest;
  }

  private void write(byte[] bytes) {
    write(bytes == null ? -1 : bytes.length);
    if (bytes != null) {
      System.arraycopy(bytes, 0, buffer, size, bytes.length);
      size += bytes.length;
    }
  }
}
