"""Tests how each client library handles a gap in the middle of a partition, which no region can fill."""

import json
import os
import time
import uuid
from pathlib import Path
from typing import Any

import grpc
import pytest
from kafka.record import MemoryRecordsBuilder

from applications import CONSUMER_LIBRARIES, Application
from libraries import Event, KafkaPython
from programs import ROOT, Programs
from regions import TIMEOUT_SECONDS, meridian, wait_until

BEFORE_GAP = [(0, "a"), (1, "b")]
LAST_LOST_OFFSET = 4
EVENTS = [*BEFORE_GAP, (5, "c"), (6, "d")]


def call(service: str, method: str, **fields: object) -> Any:  # noqa: ANN401 (the messages are compiled at run time)
    """Calls the node's gRPC API."""
    file = {"BackupService": "backup", "EventService": "events"}[service]
    messages, stubs = grpc.protos_and_services(f"meridian/v1/{file}.proto")
    node = json.loads(Path(os.environ["MERIDIAN_CLUSTER"]).read_text())["regions"][0]["nodes"][0]
    with grpc.insecure_channel(node["endpoint"].removeprefix("http://"), [("grpc.enable_http_proxy", 0)]) as channel:
        stub = getattr(stubs, f"{service}Stub")(channel)
        return getattr(stub, method)(getattr(messages, f"{method}Request")(**fields), timeout=TIMEOUT_SECONDS)


@pytest.fixture
def topic(monkeypatch: pytest.MonkeyPatch) -> str:
    """Creates a topic with `EVENTS`, in the way that a backup with a gap is restored."""
    monkeypatch.syspath_prepend(ROOT / "proto")
    name, now_ms = f"gap-{uuid.uuid4()}", int(1000 * time.time())
    meridian(f"stream create {name} --partitions 1", "us")
    stream, origin = {"stream": name}, {"region": 1, "incarnation": 1}
    stream_id = call("EventService", "Latest", stream=stream).stream_id
    origins = [{"source": origin, "target": origin}]
    source = {"cluster_uuid": str(uuid.uuid4()), "stream_id": stream_id, "origins": origins, "era": 1}
    call("BackupService", "BeginStreamRestore", stream=stream, source=source)
    contents: dict[int, dict[str, object]] = {LAST_LOST_OFFSET: {"ends_gap": True}}
    for offset, value in EVENTS:
        builder = MemoryRecordsBuilder(magic=2, compression_type=0, batch_size=1024)
        builder.append(now_ms, b"key", value.encode())
        builder.close()
        contents[offset] = {"batch": bytes(builder.buffer())}
    batches = [{"offset": offset, "hlc": (now_ms << 16) + offset, **contents[offset]} for offset in sorted(contents)]
    call(
        "BackupService", "PlaceBatches", stream=stream, lane={"stream_id": stream_id, "origin": origin}, batches=batches
    )
    call("BackupService", "EndStreamRestore", stream=stream, ends=call("EventService", "Latest", stream=stream).cursor)
    return name


def received(consumer: Application) -> list[tuple[int, str]]:
    return [(record.offset, record.value) for record in consumer.records()]


@pytest.mark.parametrize("library", CONSUMER_LIBRARIES)
def test_earliest_resumes_after_the_gap(library: str, java: Programs, topic: str) -> None:
    consumer = Application(java, library, "committed", "us", topic)
    consumer.wait_for(["d"])
    assert received(consumer) == EVENTS


@pytest.mark.parametrize(
    ("library", "reread"), [("librdkafka", []), ("sarama", []), ("franz-go", BEFORE_GAP), ("kafkajs", BEFORE_GAP)]
)
def test_resets_per_connection_reread_at_most_once(
    library: str, reread: list[tuple[int, str]], java: Programs, topic: str
) -> None:
    """Needs a node with `kafka.gap_resets_per_connection`."""
    consumer = Application(java, library, "committed", "us", topic)
    consumer.wait_for(["d"])
    assert received(consumer) == [*reread, *EVENTS]


def test_earliest_resumes_after_the_gap_in_kafka_python(topic: str) -> None:
    member = KafkaPython().member("us", topic, [topic])
    events: list[Event] = []

    def has_last_event() -> bool:
        events.extend(member.poll())
        return any(event.value == b"d" for event in events)

    wait_until(has_last_event, lambda: f"the last event, after {events}")
    member.close()
    assert [(event.offset, event.value) for event in events] == [(offset, value.encode()) for offset, value in EVENTS]


@pytest.mark.parametrize("library", ["librdkafka", "java"])
def test_a_shared_client_id_skips_no_events(library: str, java: Programs, topic: str) -> None:
    stopped = Application(java, library, "no-reset", "us", topic)
    wait_until(lambda: "out of range\n" in stopped.log_path.read_text(), f"the error in {stopped.log_path}")
    # The node now holds the end of the gap for the first consumer's offset lookups. The second must not get it.
    second = Application(java, library, "committed", "us", topic)
    second.wait_for(["d"])
    assert received(second) == EVENTS
    assert received(stopped) == BEFORE_GAP
    assert stopped.process.poll() is None
