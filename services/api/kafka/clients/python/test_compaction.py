"""Tests that each client library reads through the holes at the start, in the middle and at the end of a topic."""

import time

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from applications import CONSUMER_LIBRARIES, Application
from libraries import nodes
from programs import Programs
from regions import TIMEOUT_SECONDS, meridian, publish_keyed, read, wait_until

# `a1` is a value of the key `a`. Each transaction is one batch, and is followed by a marker.
TRANSACTIONS = [("a1 b1", True), ("a2 b2 d1 c1 d2", True), ("b3", False), ("a3", True)]
SURVIVORS = [(4, "b2"), (6, "c1"), (11, "a3")]
END_OFFSET = 14


@pytest.fixture(scope="module", autouse=True)
def compacted_topics() -> None:
    """Creates one topic for each library, with the library's name, and waits until its tombstone is purged."""
    producer = Producer({"bootstrap.servers": nodes("us"), "transactional.id": "writer", "linger.ms": 1000})
    producer.init_transactions(TIMEOUT_SECONDS)
    plain_producer = Producer({"bootstrap.servers": nodes("us")})
    for topic in CONSUMER_LIBRARIES:
        policy = "--cleanup-policy compact --max-compaction-lag 1s --delete-retention 1s"
        meridian(f"stream create {topic} --partitions 1 {policy}", "us")
        for events, commits in TRANSACTIONS:
            producer.begin_transaction()
            for event in events.split():
                producer.produce(topic, event, event[0])
            producer.flush(TIMEOUT_SECONDS)
            (producer.commit_transaction if commits else producer.abort_transaction)(TIMEOUT_SECONDS)
        # A final marker would stay, so the topic would not end with a hole.
        plain_producer.produce(topic, None, "d")
        plain_producer.flush(TIMEOUT_SECONDS)

    def is_compacted(topic: str) -> bool:
        return [(record.offset, record.value) for record in read("us", topic)] == SURVIVORS

    wait_until(lambda: all(map(is_compacted, CONSUMER_LIBRARIES)), "log compaction")


@pytest.mark.parametrize("library", CONSUMER_LIBRARIES)
def test_a_group_reads_a_compacted_topic(library: str, java: Programs) -> None:
    topic = library
    group = Consumer({"bootstrap.servers": nodes("us"), "group.id": f"{topic}-{library}"})
    group.commit(offsets=[TopicPartition(topic, 0, 0)], asynchronous=False)
    group.close()
    consumer = Application(java, library, "consume", "us", topic)
    consumer.wait_for(value for _, value in SURVIVORS)
    # Let the consumer fetch in the last hole before an event follows it.
    time.sleep(1)
    publish_keyed("us", topic, [("e", "e1")])
    consumer.wait_for(["e1"])
    assert [(record.offset, record.value) for record in consumer.records()] == [*SURVIVORS, (END_OFFSET, "e1")]
