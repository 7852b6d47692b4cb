package meridian.client;

import java.nio.ByteBuffer;
import java.nio.ByteOrder;

/** The hash functions that all Meridian clients share: murmur2 for partitioning, and XXH64 for the checksum of a cursor. */
final class Hashes {
  private static final long P1 = 0x9E3779B185EBCA87L;
  private static final long P2 = 0xC2B2AE3D27D4EB4FL;
  private static final long P3 = 0x165667B19E3779F9L;
  private static final long P4 = 0x85EBCA77C2B2AE63L;
  private static final long P5 = 0x27D4EB2F165667C5L;

  private Hashes() {}

  /** Returns a key's partition, as Kafka's default partitioner does. */
  static int partition(byte[] key, int partitions) {
    final int m = 0x5bd1e995;
    int hash = 0x9747b28c ^ key.length;
    int whole = key.length & ~3;
    for (int i = 0; i < whole; i += 4) {
      int word = (key[i] & 0xff | (key[i + 1] & 0xff) << 8 | (key[i + 2] & 0xff) << 16 | key[i + 3] << 24) * m;
      hash = hash * m ^ (word ^ word >>> 24) * m;
    }
    for (int i = whole; i < key.length; i++) {
      hash ^= (key[i] & 0xff) << 8 * (i - whole);
    }
    hash *= whole < key.length ? m : 1;
    hash = (hash ^ hash >>> 13) * m;
    return ((hash ^ hash >>> 15) & 0x7fffffff) % partitions;
  }

  static long xxh64(byte[] bytes, int length) {
    ByteBuffer in = ByteBuffer.wrap(bytes, 0, length).order(ByteOrder.LITTLE_ENDIAN);
    long hash = P5;
    if (length >= 32) {
      long[] state = {P1 + P2, P2, 0, -P1};
      while (in.remaining() >= 32) {
        for (int i = 0; i < state.length; i++) {
          state[i] = round(state[i], in.getLong());
        }
      }
      hash = Long.rotateLeft(state[0], 1) + Long.rotateLeft(state[1], 7) + Long.rotateLeft(state[2], 12) + Long.rotateLeft(state[3], 18);
      for (long part : state) {
        hash = (hash ^ round(0, part)) * P1 + P4;
      }
    }
    hash += length;
    while (in.remaining() >= 8) {
      hash = Long.rotateLeft(hash ^ round(0, in.getLong()), 27) * P1 + P4;
    }
    if (in.remaining() >= 4) {
      hash = Long.rotateLeft(hash ^ Integer.toUnsignedLong(in.getInt()) * P1, 23) * P2 + P3;
    }
    while (in.hasRemaining()) {
      hash = Long.rotateLeft(hash ^ (in.get() & 0xffL) * P5, 11) * P1;
    }
    hash = (hash ^ hash >>> 33) * P2;
    hash = (hash ^ hash >>> 29) * P3;
    return hash ^ hash >>> 32;
  }

  private static long round(long state, long input) {
    return Long.rotateLeft(state + input * P2, 31) * P1;
  }
}
