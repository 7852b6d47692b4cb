package meridian.client;

import io.airlift.compress.v3.Compressor;
import io.airlift.compress.v3.lz4.Lz4JavaCompressor;
import io.airlift.compress.v3.lz4.Lz4JavaDecompressor;
import io.airlift.compress.v3.snappy.SnappyJavaCompressor;
import io.airlift.compress.v3.snappy.SnappyJavaDecompressor;
import io.airlift.compress.v3.zstd.ZstdInputStream;
import io.airlift.compress.v3.zstd.ZstdJavaCompressor;
import java.io.ByteArrayInputStream;
import java.io.ByteArrayOutputStream;
import java.io.IOException;
import java.io.InputStream;
import java.io.UncheckedIOException;
import java.nio.ByteBuffer;
import java.nio.ByteOrder;
import java.util.Arrays;
import java.util.zip.GZIPInputStream;
import java.util.zip.GZIPOutputStream;

/** Compresses and decompresses the records of a batch, in the framing that Kafka uses for each codec. */
final class Codecs {
  /** Size limit of a batch after decompression. */
  static final int MAX_BATCH_BYTES = 8 << 20;
  /** Magic number, and the descriptor of a frame with independent 64 KiB blocks and no checksums. */
  private static final byte[] LZ4_HEADER = {0x04, 0x22, 0x4d, 0x18, 0x60, 0x40, (byte) 0x82};
  private static final int LZ4_BLOCK_BYTES = 64 << 10;
  private static final long JAVA_SNAPPY_MAGIC = 0x82534e4150505900L;

  private Codecs() {}

  /** Returns the compressed bytes, preceded by {@code start} bytes of free space. */
  static ByteBuffer compress(Compression codec, byte[] plain, int start, int end) {
    int length = end - start;
    if (codec == Compression.GZIP) {
      ByteArrayOutputStream out = new ByteArrayOutputStream(start + length / 2);
      out.write(plain, 0, start);
      try (GZIPOutputStream gzip = new GZIPOutputStream(out)) {
        gzip.write(plain, start, length);
      } catch (IOException e) {
        throw new UncheckedIOException(e);
      }
      return ByteBuffer.wrap(out.toByteArray());
    }
    if (codec == Compression.LZ4) {
      return compressLz4(plain, start, end);
    }
    Compressor compressor = codec == Compression.SNAPPY ? new SnappyJavaCompressor() : new ZstdJavaCompressor();
    byte[] out = new byte[start + compressor.maxCompressedLength(length)];
    return ByteBuffer.wrap(out, 0, start + compressor.compress(plain, start, length, out, start, out.length - start));
  }

  private static ByteBuffer compressLz4(byte[] plain, int start, int end) {
    Compressor compressor = new Lz4JavaCompressor();
    // The margin covers the frame's header and end mark, each block's length, and the worst case of the last block.
    ByteBuffer out = ByteBuffer.allocate(end + end / 128 + 64).order(ByteOrder.LITTLE_ENDIAN).position(start).put(LZ4_HEADER);
    for (int from = start; from < end; from += LZ4_BLOCK_BYTES) {
      int length = Math.min(end - from, LZ4_BLOCK_BYTES);
      int size = compressor.compress(plain, from, length, out.array(), out.position() + 4, out.remaining() - 4);
      if (size < length) {
        out.putInt(size).position(out.position() + size);
      } else {
        out.putInt(length | Integer.MIN_VALUE).put(plain, from, length);
      }
    }
    return out.putInt(0).flip().order(ByteOrder.BIG_ENDIAN);
  }

  static ByteBuffer decompress(Compression codec, ByteBuffer records) throws IOException {
    if (codec == Compression.NONE) {
      return records;
    }
    byte[] bytes = new byte[records.remaining()];
    records.get(bytes);
    if (codec == Compression.LZ4 || codec == Compression.SNAPPY) {
      return (codec == Compression.LZ4 ? decompressLz4(ByteBuffer.wrap(bytes)) : decompressSnappy(ByteBuffer.wrap(bytes))).flip();
    }
    InputStream compressed = new ByteArrayInputStream(bytes);
    try (InputStream in = codec == Compression.GZIP ? new GZIPInputStream(compressed) : new ZstdInputStream(compressed)) {
      return ByteBuffer.wrap(in.readNBytes(MAX_BATCH_BYTES));
    }
  }

  private static ByteBuffer decompressLz4(ByteBuffer in) throws IOException {
    int flags = in.order(ByteOrder.LITTLE_ENDIAN).get(4);
    int maxBlockBytes = 1 << 8 + 2 * (in.get(5) >> 4 & 7);
    boolean hasContentSize = (flags & 0x08) != 0;
    int blockChecksumBytes = (flags & 0x10) != 0 ? 4 : 0;
    in.position(LZ4_HEADER.length + (hasContentSize ? 8 : 0));
    ByteBuffer out = ByteBuffer.allocate(0);
    for (int header = in.getInt(); header != 0; header = in.getInt()) {
      int size = header & Integer.MAX_VALUE;
      // LZ4 compresses by at most 255 to 1.
      out = reserve(out, (int) Math.min(maxBlockBytes, 255L * size));
      if (header < 0) {
        out.put(in.array(), in.position(), size);
      } else {
        int length = new Lz4JavaDecompressor().decompress(in.array(), in.position(), size, out.array(), out.position(), out.remaining());
        out.position(out.position() + length);
      }
      in.position(in.position() + size + blockChecksumBytes);
    }
    return out;
  }

  /** Reads one raw block, or snappy-java's framing: a 16-byte header and length-prefixed blocks. */
  private static ByteBuffer decompressSnappy(ByteBuffer in) throws IOException {
    boolean isFramed = in.limit() >= 16 && in.getLong(0) == JAVA_SNAPPY_MAGIC;
    SnappyJavaDecompressor decompressor = new SnappyJavaDecompressor();
    ByteBuffer out = ByteBuffer.allocate(0);
    in.position(isFramed ? 16 : 0);
    while (in.hasRemaining()) {
      int size = isFramed ? in.getInt() : in.remaining();
      out = reserve(out, decompressor.getUncompressedLength(in.array(), in.position()));
      int length = decompressor.decompress(in.array(), in.position(), size, out.array(), out.position(), out.remaining());
      out.position(out.position() + length);
      in.position(in.position() + size);
    }
    return out;
  }

  private static ByteBuffer reserve(ByteBuffer out, int bytes) throws IOException {
    if (bytes > MAX_BATCH_BYTES || out.position() > MAX_BATCH_BYTES) {
      throw new IOException("the decompressed size exceeds " + MAX_BATCH_BYTES + " bytes");
    }
    return out.remaining() >= bytes ? out
        : ByteBuffer.wrap(Arrays.copyOf(out.array(), Math.max(out.position() + bytes, 2 * out.capacity()))).position(out.position());
  }
}
