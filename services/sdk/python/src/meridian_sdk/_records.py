"""Encodes and decodes Kafka's RecordBatch v2, and maps keys to partitions.

This code runs for every event, so it inlines the common cases instead of calling helpers.
"""

import struct
from collections.abc import Iterable, Iterator
from functools import lru_cache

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


def varint(number: int) -> bytes:
    """Encodes a zigzag varint."""
    rest, encoded = (number << 1) ^ (number >> 63), b""
    while rest > 0x7F:
        encoded += (rest & 0x7F | 0x80).to_bytes(1, "big")
        rest >>= 7
    return encoded + rest.to_bytes(1, "big")


_SMALL = {number: varint(number) for number in range(-1, 4096)}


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
    tail = b"\0"
    if headers:
        tail = varint(len(headers)) + b"".join([_sized(name.encode()) + _sized(content) for name, content in headers])
    key_size, value_size = -1 if key is None else len(key), -1 if value is None else len(value)
    body = b"".join((
        b"\0",
        _SMALL[time_delta] if time_delta in _SMALL else varint(time_delta),
        _SMALL[index] if index < 4096 else varint(index),
        _SMALL[key_size] if key_size < 4096 else varint(key_size),
        key or b"",
        _SMALL[value_size] if value_size < 4096 else varint(value_size),
        value or b"",
        tail,
    ))  # fmt: skip
    return (_SMALL[size] if (size := len(body)) < 4096 else varint(size)) + body


def _sized(data: bytes | None) -> bytes:
    return b"\1" if data is None else (_SMALL.get(len(data)) or varint(len(data))) + data


def encode_batch(
    records: list[bytes], first_time: int, last_time: int, codec: Compression, producer: tuple[int, int, int]
) -> bytes:
    plain = b"".join(records)
    content = compress(codec, plain)
    if len(content) > len(plain) - len(plain) // 16:
        content, codec = plain, "none"
    fields = _FIELDS.pack(CODECS.index(codec), len(records) - 1, first_time, last_time, *producer, len(records))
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
    events = []
    for offset in offsets:
        # Skip the record's length and attributes.
        while data[at] > 0x7F:
            at += 1
        if (byte := data[at + 2]) < 0x80 and not byte & 1:
            time_delta = byte >> 1
            at += 3
        else:
            time_delta, at = read_varint(data, at + 2)
        # Skip the offset delta.
        while data[at] > 0x7F:
            at += 1

        if (byte := data[at + 1]) == 1:
            key = None
            at += 2
        elif byte < 0x80:
            key = data[at + 2 : (at := at + 2 + (byte >> 1))]
        else:
            key, at = _read_bytes(data, at + 1)

        if (byte := data[at]) > 0x7F and (high := data[at + 1]) < 0x80:
            value: bytes | None = data[at + 2 : (at := at + 2 + (high << 6) + (byte >> 1) - 64)]
        elif byte < 0x80 and byte != 1:
            value = data[at + 1 : (at := at + 1 + (byte >> 1))]
        else:
            value, at = _read_bytes(data, at)

        if data[at]:
            headers, at = _read_headers(data, at)
            events.append(Event(lane, offset, first_time + time_delta, key, value, headers))
        else:
            at += 1
            events.append(Event(lane, offset, first_time + time_delta, key, value))
    if at != len(data):
        raise ValueError("the records do not match the batch's length")
    return events


def _read_bytes(data: bytes, at: int) -> tuple[bytes | None, int]:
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


_cached_murmur2 = lru_cache(4096)(_murmur2)


def partition_for_key(key: bytes, partitions: int) -> int:
    """Returns a key's partition. All Meridian clients and Kafka's murmur2 partitioner use this mapping."""
    return (_cached_murmur2(key) if len(key) <= 256 else _murmur2(key)) % partitions
