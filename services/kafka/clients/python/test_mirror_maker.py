"""A service comes from a real Kafka by MirrorMaker 2, as docs/from-kafka.md says it."""

from __future__ import annotations

import os
import re
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import confluent_kafka
import pytest

from libraries import Event, Librdkafka, nodes

HERE = Path(__file__).resolve().parent
PEERS = HERE / "../../../../benches/peers/kafka"
MANUAL = HERE / "../../../../docs/from-kafka.md"

Start = Callable[..., subprocess.Popen[bytes]]


@pytest.fixture
def java(tmp_path: Path) -> Iterator[Start]:
    """Starts a program of Kafka's, which ends with the test."""
    running = []

    def start(main: str, *arguments: str) -> subprocess.Popen[bytes]:
        options = ["-Xmx512m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"]
        options += [f"-Dlog4j2.configurationFile={PEERS / 'log4j2.properties'}"]
        command = ["java", *options, "-cp", f"{os.environ['KAFKA_JARS']}/*", main, *arguments]
        with (tmp_path / main).open("wb") as log:
            running.append(subprocess.Popen(command, stdout=log, stderr=log))
        return running[-1]

    yield start
    for process in running:
        process.kill()
        process.wait()


def free_address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return f"127.0.0.1:{server.getsockname()[1]}"


def letters(first: int, end: int) -> list[Event]:
    # Kafka soon deletes what is said to be a week old.
    return [Event(b"%d" % n, time=int(1000 * time.time())) for n in range(first, end)]


def position() -> int:
    """Where the group goes on in the cluster that it is to move to. Below 0: it has none there."""
    asks = confluent_kafka.Consumer({"bootstrap.servers": nodes("us"), "group.id": "post"})
    [place] = asks.committed([confluent_kafka.TopicPartition("letters", 0)], timeout=30)
    asks.close()
    return int(place.offset)


def test_a_service_moves(java: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    old = free_address()
    monkeypatch.setenv("KAFKA_OLD", old)
    settings = (PEERS / "broker.properties").read_text()
    for name, value in {
        "BROKER": old,
        "CONTROLLER": free_address(),
        "DATA": tmp_path / "old",
        "FLUSH": "",
    }.items():
        settings = settings.replace(f"@{name}@", str(value))
    broker = tmp_path / "broker.properties"
    broker.write_text(settings)
    made = java("kafka.tools.StorageTool", "format", "--standalone", "-t", "A" * 21 + "Q", "-c", str(broker))
    assert made.wait() == 0
    java("kafka.Kafka", str(broker))

    library = Librdkafka()
    library.create("letters", 1, "old")
    library.publish("old", "letters", letters(0, 100))
    before = library.member("old", "post", ["letters"])
    handled = 0
    while handled < 100:
        handled += len(before.poll())
    before.commit()
    before.close()

    [mirror] = re.findall(r"```properties\n(clusters = .*?)```", MANUAL.read_text(), re.DOTALL)
    for name, value in {"old": old, "new": nodes("us")}.items():
        mirror = re.sub(rf"(?m)^({name}\.bootstrap\.servers) = .*$", rf"\1 = {value}", mirror)
    (tmp_path / "mm2.properties").write_text(re.sub(r"(?m)(\.interval\.seconds) = 10$", r"\1 = 1", mirror))
    java("org.apache.kafka.connect.mirror.MirrorMaker", str(tmp_path / "mm2.properties"))
    deadline = time.monotonic() + 60
    while (first := position()) < 0:
        said = (tmp_path / "org.apache.kafka.connect.mirror.MirrorMaker").read_text()
        assert time.monotonic() < deadline, f"the position of the group does not come:\n{said[-8000:]}"
        time.sleep(0.5)
    assert 0 < first <= 100

    # It goes on live.
    library.publish("old", "letters", letters(100, 110))
    after = library.member("us", "post", ["letters"])
    came: list[Event] = []
    while len(came) < 110 - first:
        assert time.monotonic() < deadline, f"{len(came)} events came from {first} on"
        came += after.poll()
    after.close()
    assert [event.value for event in came] == [b"%d" % n for n in range(first, 110)]
