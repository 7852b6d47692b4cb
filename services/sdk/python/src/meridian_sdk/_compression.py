"""Compresses and decompresses the records of a batch. cramjam is imported on first use, to save memory."""

import zlib
from typing import Literal

Compression = Literal["none", "gzip", "snappy", "lz4", "zstd"]

# The index is the codec's number in a batch's attributes.
CODECS: tuple[Compression, ...] = ("none", "gzip", "snappy", "lz4", "zstd")
_GZIP_WINDOW = 31
# Start of snappy-java's framing. Two version numbers and length-prefixed blocks follow.
_JAVA_SNAPPY = b"\x82SNAPPY\x00"


def compress(codec: Compression, plain: bytes) -> bytes:
    if codec == "none":
        return plain
    if codec == "gzip":
        gzip = zlib.compressobj(wbits=_GZIP_WINDOW)
        return gzip.compress(plain) + gzip.flush()
    import cramjam

    if codec == "snappy":
        return bytes(cramjam.snappy.compress_raw(plain))
    if codec == "zstd":
        return bytes(cramjam.zstd.compress(plain, level=3))
    # Kafka's Java client reads only independent blocks.
    lz4 = cramjam.lz4.Compressor(level=0, content_checksum=False, block_linked=False)
    lz4.compress(plain)
    return bytes(lz4.finish())


def decompress(codec: Compression, data: bytes) -> bytes:
    if codec == "gzip":
        import gzip

        return gzip.decompress(data)
    import cramjam

    if codec == "lz4":
        return bytes(cramjam.lz4.decompress(data))
    if codec == "zstd":
        return bytes(cramjam.zstd.decompress(data))
    if not data.startswith(_JAVA_SNAPPY):
        return bytes(cramjam.snappy.decompress_raw(data))
    blocks, start = [], 16
    while start < len(data):
        end = start + 4 + int.from_bytes(data[start : start + 4], "big")
        blocks.append(bytes(cramjam.snappy.decompress_raw(data[start + 4 : end])))
        start = end
    return b"".join(blocks)
