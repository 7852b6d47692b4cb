"""Checks batches, cursors and partitioning against the vectors that all clients share."""

import json
import os
import pickle

import pytest
from support import ROOT

from meridian_sdk import Event, Lane, MeridianError, PublishError, _cursor, _records, partition_for_key
from meridian_sdk._compression import CODECS
from meridian_sdk._records import NO_PRODUCER, decode_batch, encode_batch, encode_record

VECTORS = ROOT / "services/sdk/vectors"
LANE = Lane(9, 1, 1, 0)


def from_hex(text):
    return None if text is None else bytes.fromhex(text)


def event_of(offset, row):
    headers = tuple((name, from_hex(value)) for name, value in row["headers"])
    return Event(LANE, offset, row["timestamp_ms"], from_hex(row["key"]), from_hex(row["value"]), headers)


EVENTS = [event_of(*each) for each in enumerate(json.loads((VECTORS / "events.json").read_text()))]


def encode(events, codec):
    first, last = events[0].timestamp_ms, max(event.timestamp_ms for event in events)
    records = [encode_record(n, e.timestamp_ms - first, e.key, e.value, e.headers) for n, e in enumerate(events)]
    return encode_batch(records, first, last, codec, NO_PRODUCER)


def offsets_of(cursor):
    return {Lane(cursor["stream"], *lane): offset for *lane, offset in cursor["lanes"]}


def build_vectors():
    cursor = {"stream": 9, "lanes": [[1, 2, 0, 1], [1, 2, 1023, 1 << 40], [3, 1, 0, 77]]}
    return {
        "batches": {codec: encode(EVENTS, codec).hex() for codec in CODECS},
        "cursors": [{"text": _cursor.to_text(_cursor.encode(9, offsets_of(cursor))), "is": cursor}],
        "partitions": [
            {"key": key.hex(), "among": [[count, partition_for_key(key, count)] for count in (1, 3, 16, 1000)]}
            for key in sorted({event.key for event in EVENTS} - {None})
        ],
    }


def test_own_vectors_are_current():
    vectors, file = build_vectors(), VECTORS / "python.json"
    if os.environ.get("MERIDIAN_WRITE_VECTORS"):
        file.write_text(json.dumps(vectors, indent=2) + "\n")
    # Compressed bytes depend on the library's version.
    assert json.loads(file.read_text())["batches"]["none"] == vectors["batches"]["none"]


@pytest.mark.parametrize("client", ["rust", "go", "python", "typescript", "java"])
def test_shared_vectors(client):
    vectors = json.loads((VECTORS / f"{client}.json").read_text())
    for batch in vectors["batches"].values():
        assert decode_batch(bytes.fromhex(batch), LANE, 0) == EVENTS
    for row in vectors["partitions"]:
        assert [[count, partition_for_key(from_hex(row["key"]), count)] for count, _ in row["among"]] == row["among"]
    for row in vectors["cursors"]:
        position = row["is"]["stream"], offsets_of(row["is"])
        assert _cursor.decode(_cursor.from_text(row["text"])) == position
        assert _cursor.to_text(_cursor.encode(*position)) == row["text"]


def test_lengths_at_varint_boundaries():
    sizes = (0, 1, 63, 64, 65, 4085, 4095, 4096, 8191, 8192, 8193, 1 << 20)
    events = [Event(LANE, n, 1000 - size % 999, b"k" * size, b"v" * size) for n, size in enumerate(sizes)]
    assert decode_batch(encode(events, "none"), LANE, 0) == events


def test_deltas_at_varint_boundaries():
    deltas = (0, 0, 1, 1, 63, 64, 63, -1, -1, -64, -65, 0, 4095, 4096, 8191, 8192, 1 << 40)
    # The records have lengths of one and two bytes, and offset deltas of up to three.
    events = [
        Event(LANE, n, 1000 + deltas[n % len(deltas)], None, (None, b"", bytes(99))[n % 3], (("h", b"v"),) * (n % 2))
        for n in range(8300)
    ]
    assert decode_batch(encode(events, "none"), LANE, 0) == events


@pytest.mark.parametrize("headers", [(), (("name", b"value"),)])
def test_records_of_the_wrong_length_are_rejected_despite_a_valid_checksum(headers):
    record = encode_record(0, 0, b"key", bytes(70), headers)
    for damaged in (*(record[:end] for end in range(len(record))), record + b"\0"):
        with pytest.raises(MeridianError, match="DAMAGED"):
            decode_batch(encode_batch([damaged], 0, 0, "none", NO_PRODUCER), LANE, 0)


def test_cache_of_key_hashes_is_bounded():
    keys = [b"%d" % n for n in range(5000)] + [bytes(257)]
    assert [_records.KEY_HASHES[key] for key in keys] == [_records._murmur2(key) for key in keys]
    assert 0 < len(_records.KEY_HASHES) <= 4096 and keys[-1] not in _records.KEY_HASHES


def test_corrupt_batches_are_rejected():
    batch = encode(EVENTS[:3], "none")
    for at in range(16, len(batch)):
        for damaged in (batch[:at], batch[:at] + bytes([batch[at] ^ 0x41]) + batch[at + 1 :]):
            with pytest.raises(MeridianError, match="DAMAGED"):
                decode_batch(damaged, LANE, 0)


@pytest.mark.parametrize("text", ["x", "not a cursor", "ключ", "A" * 28])
def test_invalid_cursor(client, text):
    with pytest.raises(MeridianError, match="BAD_CURSOR"):
        client.consumer("s", cursor=text)


def test_errors_survive_a_process_pool():
    error = pickle.loads(pickle.dumps(PublishError(MeridianError("INTERNAL", "failed"), may_be_stored=True)))
    assert (type(error), error.reason, error.may_be_stored) == (PublishError, "INTERNAL", True)
