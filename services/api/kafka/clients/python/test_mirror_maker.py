"""A service comes from a real Kafka by MirrorMaker 2, as docs/develop/from-kafka.md says it, and goes there."""

from __future__ import annotations

import re
import time
from pathlib import Path

import confluent_kafka
import pytest

from libraries import Event, Librdkafka, nodes
from programs import ROOT, Programs


def letters(first: int, end: int) -> list[Event]:
    # Kafka soon deletes what is said to be a week old.
    return [Event(b"%d" % n, time=int(1000 * time.time())) for n in range(first, end)]


def position(region: str, topic: str) -> int:
    """Where the group of a topic's name goes on. Below 0: it has no position there."""
    asks = confluent_kafka.Consumer({"bootstrap.servers": nodes(region), "group.id": topic})
    [place] = asks.committed([confluent_kafka.TopicPartition(topic, 0)], timeout=30)
    asks.close()
    return int(place.offset)


def settings(source: str, target: str, topic: str) -> str:
    """Those of the manual, for one topic and its group."""
    manual = (ROOT / "docs/develop/from-kafka.md").read_text()
    [text] = re.findall(r"```properties\n(clusters = .*?)```", manual, re.DOTALL)
    for name, region in {"old": source, "new": target}.items():
        text = re.sub(rf"(?m)^({name}\.bootstrap\.servers) = .*$", rf"\1 = {nodes(region)}", text)
    text = re.sub(r"(?m)(\.interval\.seconds) = 10$", r"\1 = 1", text)
    text += f"old->new.topics = {topic}\nold->new.groups = {topic}\n"
    # That Kafka has one node.
    own = ["checkpoints.topic", "heartbeats.topic", "offset-syncs.topic"]
    own += ["config.storage", "offset.storage", "status.storage"]
    return text + "replication.factor = 1\n" + "".join(f"{one}.replication.factor = 1\n" for one in own)


@pytest.mark.usefixtures("old")
@pytest.mark.parametrize(("source", "target"), [("old", "us"), ("us", "old")])
def test_a_service_moves(java: Programs, tmp_path: Path, source: str, target: str) -> None:
    library, topic = Librdkafka(), f"letters-to-{target}"
    library.create(topic, 1, source)
    library.publish(source, topic, letters(0, 100))
    before = library.member(source, topic, [topic])
    handled = 0
    while handled < 100:
        handled += len(before.poll())
    before.commit()
    before.close()

    (tmp_path / "mm2.properties").write_text(settings(source, target, topic))
    java.start("org.apache.kafka.connect.mirror.MirrorMaker", tmp_path / "mm2.properties")
    java.until("the position of the group comes", lambda: position(target, topic) >= 0)
    first = position(target, topic)
    assert 0 < first <= 100

    # It goes on live.
    library.publish(source, topic, letters(100, 110))
    after = library.member(target, topic, [topic])
    came: list[Event] = []

    def has_all() -> bool:
        came.extend(after.poll())
        return bool(came) and came[-1].value == b"109"

    java.until("the last event comes", has_all)
    after.close()
    values = [event.value for event in came]
    # A later position may have come meanwhile.
    assert 10 <= len(values) <= 110 - first
    assert values == [b"%d" % n for n in range(110 - len(values), 110)]
