"""Encodes and decodes cursors. services/common/types/src/cursor.rs defines the format."""

import base64
import struct
from collections.abc import Mapping

from xxhash import xxh64_intdigest

from .errors import MeridianError
from .events import Lane
from .reasons import Reason

_VERSION = 1
_HEADER = struct.Struct("<BQI")
_ENTRY = struct.Struct("<HHIQ")


def _checksum(body: bytes) -> bytes:
    return xxh64_intdigest(body).to_bytes(8, "little")


def encode(stream_id: int, offsets: Mapping[Lane, int]) -> bytes:
    entries = [_ENTRY.pack(lane.incarnation, lane.region, lane.partition, offsets[lane]) for lane in sorted(offsets)]
    body = _HEADER.pack(_VERSION, stream_id, len(entries)) + b"".join(entries)
    return body + _checksum(body)


def decode(cursor: bytes) -> tuple[int, dict[Lane, int]]:
    """Returns the stream's ID and the next offset of each lane."""
    body = cursor[:-8]
    if len(body) >= _HEADER.size and cursor[-8:] == _checksum(body):
        version, stream_id, count = _HEADER.unpack_from(body)
        if version == _VERSION and len(body) == _HEADER.size + count * _ENTRY.size:
            return stream_id, {
                Lane(stream_id, region, incarnation, partition): offset
                for incarnation, region, partition, offset in _ENTRY.iter_unpack(body[_HEADER.size :])
            }
    raise MeridianError(Reason.BAD_CURSOR, "invalid cursor: it is malformed or corrupt")


def to_text(cursor: bytes) -> str:
    return base64.urlsafe_b64encode(cursor).rstrip(b"=").decode()


def from_text(text: str) -> bytes:
    if not isinstance(text, str):
        raise TypeError(f"invalid cursor: expected str, got {type(text).__name__}")
    try:
        cursor = base64.urlsafe_b64decode(text.strip() + "==")
    except ValueError:
        cursor = b""
    decode(cursor)
    return cursor
