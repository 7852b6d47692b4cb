"""Encodes and decodes Kafka's RecordBatch v2, and maps keys to partitions.

This code runs for every event, so it inlines the common cases instead of calling helpers.
"""

import struct
from collections.abc import Iterable, Iterator
from io import SEEK_CUR, BytesIO

import google_crc32c

from ._compression import CODECS, Compression, compress, decompress
from .errors import MeridianError
from .events import Event, Headers, Lane, RawEvent
from .reasons import Reason

# Base offset, length, leader epoch, magic byte and checksum.
_PREFIX = struct.Struct(">QIiBI")
# Attributes, last offset delta, first and highest timestamp, producer ID, epoch, sequence number and event count.
_FIELDS = struct.Struct(">HiqqqhiI")
_HEADER_BYTES = _PREFIX.size + _FIELDS.size
_MAGIC = 2
NO_PRODUCER = (-1, -1, -1)
_MAX_CACHED_KEYS, _MAX_CACHED_KEY_BYTES = 4096, 256


def varint(number: int) -> bytes:
    """Encodes a zigzag varint."""
    return unsigned_varint((number << 1) ^ (number >> 63))


def unsigned_varint(rest: int) -> bytes:
    encoded = []
    while rest > 0x7F:
        encoded.append(rest & 0x7F | 0x80)
        rest >>= 7
    encoded.append(rest)
    return bytes(encoded)


_SMALL = [varint(number) for number in range(4096)]


def read_varint(data: bytes, at: int) -> tuple[int, int]:
    """Returns a zigzag varint and the position after it."""
    number = shift = 0
    while (byte := data[at]) > 0x7F:
        number |= (byte & 0x7F) << shift
        shift += 7
        at += 1
    number |= byte << shift
    return (number >> 1) ^ -(number & 1), at + 1


def encode_record(index: int, time_delta: int, key: bytes | None, value: bytes | None, headers: Headers) -> bytes:
    time = _SMALL[time_delta] if 0 <= time_delta < 4096 else varint(time_delta)
    delta = _SMALL[index] if index < 4096 else varint(index)
    if key is None:
        key, key_size, key_prefix = b"", 0, b"\1"
    else:
        key_prefix = _SMALL[key_size] if (key_size := len(key)) < 4096 else varint(key_size)
    if value is None:
        value, value_size, value_prefix = b"", 0, b"\1"
    else:
        value_prefix = _SMALL[value_size] if (value_size := len(value)) < 4096 else varint(value_size)
    tail = _encode_headers(headers) if headers else b"\0"
    size = 1 + len(time) + len(delta) + len(key_prefix) + len(value_prefix) + len(tail) + key_size + value_size
    length = _SMALL[size] if size < 4096 else varint(size)
    return b"".join((length, b"\0", time, delta, key_prefix, key, value_prefix, value, tail))


def _encode_headers(headers: Headers) -> bytes:
    return varint(len(headers)) + b"".join([_sized(name.encode()) + _sized(content) for name, content in headers])


def _sized(data: bytes | None) -> bytes:
    return b"\1" if data is None else (_SMALL[size] if (size := len(data)) < 4096 else varint(size)) + data


def encode_batch(
    records: list[bytes],
    first_time: int,
    last_time: int,
    codec: Compression,
    producer: tuple[int, int, int],
    count: int | None = None,
) -> bytes:
    """`count` is the number of records, if some are already concatenated."""
    plain, count = b"".join(records), count or len(records)
    content = compress(codec, plain)
    if len(content) > len(plain) - len(plain) // 16:
        content, codec = plain, "none"
    fields = _FIELDS.pack(CODECS.index(codec), count - 1, first_time, last_time, *producer, count)
    checksum = google_crc32c.extend(google_crc32c.value(fields), content)
    return b"".join((_PREFIX.pack(0, _HEADER_BYTES - 12 + len(content), -1, _MAGIC, checksum), fields, content))


def decode_batch(batch: bytes, lane: Lane, base_offset: int) -> list[RawEvent]:
    try:
        _, length, _, magic, checksum = _PREFIX.unpack_from(batch)
        data = batch[_PREFIX.size :]
        if magic != _MAGIC or length != len(batch) - 12 or checksum != google_crc32c.value(data):
            raise ValueError("wrong format, length or checksum")
        attributes, last_delta, first_time, *_, count = _FIELDS.unpack_from(data)
        start = _FIELDS.size
        if attributes & 7:
            data, start = decompress(CODECS[attributes & 7], data[start:]), 0
        offsets: Iterable[int] = range(base_offset, base_offset + count)
        if count <= last_delta:
            offsets = _read_offsets(data, start, base_offset, count)
        return _decode_records(data, start, lane, offsets, first_time)
    except Exception as error:  # Each codec has its own exception types.
        message = f"the batch at offset {base_offset} of lane {lane} is corrupt: {error}"
        raise MeridianError(Reason.DAMAGED, message) from error


def _read_offsets(data: bytes, at: int, base_offset: int, count: int) -> Iterator[int]:
    """Yields the offsets of a batch from which a filter has omitted events."""
    for _ in range(count):
        length, at = read_varint(data, at)
        _, after_time = read_varint(data, at + 1)
        yield base_offset + read_varint(data, after_time)[0]
        at += length


def _decode_records(data: bytes, at: int, lane: Lane, offsets: Iterable[int], first_time: int) -> list[RawEvent]:
    # A stream is faster than indexing, which allocates an integer for each position. It shares the memory of `data`.
    stream = BytesIO(data)
    read, seek, tell, new = stream.read, stream.seek, stream.tell, object.__new__
    seek(at)
    events = []
    # The last time delta that had one byte, and its timestamp.
    known_time, known_timestamp = 0, first_time
    for offset in offsets:
        # Calling `Event` would take twice as long as setting its fields.
        event: RawEvent = new(Event)
        event.lane = lane
        event.offset = offset
        event.may_be_repeated = False
        event.stream_offset = None

        # Skip the length and the attributes. Read three more bytes: usually the two deltas and the key's size.
        low, high = read(2)
        if low < 0x80:
            time, delta, size = read(3)
        else:
            while high > 0x7F:
                high = read(1)[0]
            _, time, delta, size = read(4)

        if time == known_time:
            event.timestamp_ms = known_timestamp
        elif time < 0x80:
            known_time = time
            event.timestamp_ms = known_timestamp = first_time + ((time >> 1) ^ -(time & 1))
        else:
            time, at = read_varint(data, tell() - 3)
            event.timestamp_ms = first_time + time
            seek(at)
            delta, size = read(2)

        while delta > 0x7F:
            delta = size
            size = read(1)[0]

        if size == 1:
            event.key = None
        elif size < 0x80:
            event.key = read(size >> 1)
        else:
            event.key, at = _read_bytes(data, tell() - 1)
            seek(at)

        low, high = read(2)
        if low < 0x80:
            seek(-1, SEEK_CUR)
            event.value = None if low == 1 else read(low >> 1)
        elif high < 0x80:
            event.value = read((high << 6) + ((low >> 1) - 64))
        elif (highest := read(1)[0]) < 0x80:
            event.value = read((highest << 13) + ((high - 128) << 6) + ((low >> 1) - 64))
        else:
            event.value, at = _read_bytes(data, tell() - 3)
            seek(at)

        if read(1)[0]:
            event.headers, at = _read_headers(data, tell() - 1)
            seek(at)
        else:
            event.headers = ()
        events.append(event)
    if tell() != len(data):
        raise ValueError("the records do not match the batch's length")
    return events


def _read_bytes(data: bytes, at: int) -> tuple[bytes | None, int]:
    if (byte := data[at]) < 0x80 and not byte & 1:
        return data[at + 1 : (end := at + 1 + (byte >> 1))], end
    size, at = read_varint(data, at)
    return (None, at) if size < 0 else (data[at : at + size], at + size)


def _read_headers(data: bytes, at: int) -> tuple[Headers, int]:
    count, at = read_varint(data, at)
    headers = []
    for _ in range(count):
        name, at = _read_bytes(data, at)
        value, at = _read_bytes(data, at)
        headers.append(((name or b"").decode(errors="replace"), value))
    return tuple(headers), at


def _murmur2(key: bytes) -> int:
    """Returns the low 31 bits of MurmurHash2 with Kafka's seed."""
    factor, mask = 0x5BD1E995, 0xFFFFFFFF
    state = 0x9747B28C ^ len(key)
    for word in struct.unpack_from(f"<{len(key) // 4}I", key):
        word = word * factor & mask
        state = (state * factor ^ (word ^ word >> 24) * factor) & mask
    if rest := len(key) % 4:
        state = (state ^ int.from_bytes(key[-rest:], "little")) * factor & mask
    state = (state ^ state >> 13) * factor & mask
    return (state ^ state >> 15) & 0x7FFFFFFF


class _KeyHashes(dict[bytes, int]):
    """Caches the hashes of short keys. A lookup takes less than half the time of `lru_cache`."""

    def __missing__(self, key: bytes) -> int:
        hashed = _murmur2(key)
        if len(key) <= _MAX_CACHED_KEY_BYTES:
            if len(self) >= _MAX_CACHED_KEYS:
                self.clear()
            self[key] = hashed
        return hashed


KEY_HASHES = _KeyHashes()


def partition_for_key(key: bytes, partitions: int) -> int:
    """Returns a key's partition. All Meridian clients and Kafka's murmur2 partitioner use this mapping."""
    return (KEY_HASHES[key] if len(key) <= _MAX_CACHED_KEY_BYTES else _murmur2(key)) % partitions
