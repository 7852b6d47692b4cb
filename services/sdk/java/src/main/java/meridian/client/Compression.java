package meridian.client;

/** The codec with which a publisher compresses its batches. Consumers read all of them. */
public enum Compression {
  // The ordinal is the codec's number in a batch.
  NONE, GZIP, SNAPPY, LZ4, ZSTD
}
