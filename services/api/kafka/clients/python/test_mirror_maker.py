"""Tests migration from and to a real Kafka with MirrorMaker 2, as docs/develop/from-kafka.md describes."""

import re
import time
from pathlib import Path

import confluent_kafka
import pytest

from libraries import Event, Librdkafka, nodes
from programs import ROOT, Programs


def numbered(first: int, end: int) -> list[Event]:
    # Use the current time, because Kafka soon deletes events whose timestamp is a week old.
    return [Event(b"%d" % n, time=int(1000 * time.time())) for n in range(first, end)]


def committed_offset(region: str, topic: str) -> int:
    """Returns the committed offset of the group named after the topic, or a negative number if it has none."""
    consumer = confluent_kafka.Consumer({"bootstrap.servers": nodes(region), "group.id": topic})
    try:
        [committed] = consumer.committed([confluent_kafka.TopicPartition(topic, 0)], timeout=30)
    except confluent_kafka.KafkaException as error:
        # A new Kafka broker can name itself the coordinator before it leads the offsets topic.
        if region == "old" and error.args[0].code() == confluent_kafka.KafkaError.NOT_COORDINATOR:
            return -1
        raise
    finally:
        consumer.close()
    return int(committed.offset)


def settings(source: str, target: str, topic: str) -> str:
    """Returns the manual's MirrorMaker settings, restricted to one topic and its group."""
    manual = (ROOT / "docs/develop/from-kafka.md").read_text()
    [text] = re.findall(r"```properties\n(clusters = .*?)```", manual, re.DOTALL)
    for name, region in {"old": source, "new": target}.items():
        text = re.sub(rf"(?m)^({name}\.bootstrap\.servers) = .*$", rf"\1 = {nodes(region)}", text)
    text = re.sub(r"(?m)(\.interval\.seconds) = 10$", r"\1 = 1", text)
    text += f"old->new.topics = {topic}\nold->new.groups = {topic}\n"
    # The Kafka cluster has only one broker.
    internal_topics = ["checkpoints.topic", "heartbeats.topic", "offset-syncs.topic"]
    internal_topics += ["config.storage", "offset.storage", "status.storage"]
    return text + "replication.factor = 1\n" + "".join(f"{name}.replication.factor = 1\n" for name in internal_topics)


@pytest.mark.usefixtures("old")
@pytest.mark.parametrize(("source", "target"), [("old", "us"), ("us", "old")])
def test_migrates_events_and_group_offsets(java: Programs, tmp_path: Path, source: str, target: str) -> None:
    library, topic = Librdkafka(), f"letters-to-{target}"
    library.create(topic, 1, source)
    library.publish(source, topic, numbered(0, 100))
    before = library.member(source, topic, [topic])
    handled = 0
    while handled < 100:
        handled += len(before.poll())
    before.commit()
    before.close()

    (tmp_path / "mm2.properties").write_text(settings(source, target, topic))
    java.start("org.apache.kafka.connect.mirror.MirrorMaker", tmp_path / "mm2.properties")
    java.wait_until("the position of the group comes", lambda: committed_offset(target, topic) >= 0)
    first = committed_offset(target, topic)
    assert 0 < first <= 100

    # MirrorMaker also copies newly published events.
    library.publish(source, topic, numbered(100, 110))
    after = library.member(target, topic, [topic])
    received: list[Event] = []

    def has_all() -> bool:
        received.extend(after.poll())
        return bool(received) and received[-1].value == b"109"

    java.wait_until("the last event comes", has_all)
    after.close()
    values = [event.value for event in received]
    # MirrorMaker may have synchronised a later offset in the meantime.
    assert 10 <= len(values) <= 110 - first
    assert values == [b"%d" % n for n in range(110 - len(values), 110)]
