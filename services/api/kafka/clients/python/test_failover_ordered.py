"""Tests ordered topics with unmodified clients: all regions write, and all consumers receive one order."""

from collections import Counter

import pytest
from confluent_kafka import Producer

from applications import LIBRARIES, Application
from libraries import nodes
from programs import Programs
from regions import (
    REGIONS,
    TIMEOUT_SECONDS,
    Cluster,
    committed_total,
    create_topic,
    end_offset,
    meridian,
    numbered,
    publish,
    read,
    read_everywhere,
    wait_until,
)
from test_failover import START_MS, begin, check_delete_records, check_offsets_by_time, commit, transactional_producer

pytestmark = pytest.mark.usefixtures("cluster")


def create_ordered_topic(topic: str, partitions: int) -> None:
    """Creates an ordered topic whose home is us."""
    meridian("tenant update default --kafka-topics ordered", "us")
    try:
        create_topic(topic, partitions)
    finally:
        meridian("tenant update default --kafka-topics home", "us")


def test_all_regions_write_and_all_groups_receive_one_order(java: Programs) -> None:
    topic = "ordered"
    create_ordered_topic(topic, 2)
    producers = [
        Application(java, library, "produce", region, topic) for library, region in zip(LIBRARIES, REGIONS, strict=True)
    ]
    consumers = [
        Application(java, library, "consume", region, topic) for library, region in zip(LIBRARIES, REGIONS, strict=True)
    ]
    sent = {producer: numbered(producer.library, 100) for producer in producers}
    # The first events travel alone, because librdkafka counts a batch's offsets up from the response's -1.
    for producer, values in sent.items():
        producer.send(values[0])
        producer.wait_for(values[:1])
        assert producer.records()[0].offset == -1, producer.name
    for index in range(1, 100):
        for producer, values in sent.items():
            producer.send(values[index])
    for producer in producers:
        producer.finish()

    stored = read_everywhere(topic, 300)
    for producer, values in sent.items():
        assert [record.value for record in stored if record.key == f"{topic}-{producer.library}"] == values
    for partition in range(2):
        offsets = [record.offset for record in stored if record.partition == partition]
        assert offsets == list(range(len(offsets)))
    for consumer in consumers:
        consumer.wait_for(record.value for record in stored)
        assert sorted(consumer.records(), key=lambda record: record.partition) == stored, consumer.name


def test_groups_miss_nothing_when_the_home_is_killed(cluster: Cluster, java: Programs) -> None:
    topic = "ordered-orders"
    create_ordered_topic(topic, 4)
    in_us = [Application(java, library, "consume", "us", topic) for library in LIBRARIES]
    committed = [value for region in REGIONS for value in publish(region, topic, numbered(region, 50))]
    # No region has a lane of 150 events, so these commits must be stream offsets.
    groups = [f"{topic}-{library}" for library in LIBRARIES]
    wait_until(lambda: all(committed_total("us", topic, group, 4) == 150 for group in groups), "automatic commits")
    cluster.wait_for_mirrors()

    uncommitted = publish("eu", topic, numbered("uncommitted", 50))
    for consumer in in_us:
        consumer.wait_for(committed + uncommitted)
        consumer.kill()
    cluster.pause_mirroring()
    unmirrored = publish("us", topic, numbered("unmirrored", 50))
    cluster.kill()

    # The home moves automatically. These events precede the consumers, which must not apply `auto.offset.reset`.
    after = publish("eu", topic, numbered("after-eu", 50)) + publish("ap", topic, numbered("after-ap", 50))
    in_eu = [Application(java, library, "consume", "eu", topic) for library in LIBRARIES]
    for consumer in in_eu:
        consumer.wait_for(after)
    cluster.recover()
    stored = read_everywhere(topic, 350)
    assert not any(record.late_from for record in stored)
    for old, new in zip(in_us, in_eu, strict=True):
        new.wait_for(unmirrored)
        deliveries = Counter(old.records() + new.records())
        assert set(deliveries) == set(stored), new.name
        assert {record.value for record, count in deliveries.items() if count > 1} <= set(uncommitted), new.name


def test_transactions_commit_outside_the_home() -> None:
    topic = "ordered-transactions"
    create_ordered_topic(topic, 1)
    producer = transactional_producer("eu", topic)
    begin(producer, topic, "aborted")
    producer.abort_transaction(TIMEOUT_SECONDS)
    commit(producer, topic, "committed")
    assert [record.value for record in read_everywhere(topic, 1)] == ["committed"]

    # An open transaction delays only the events of its own region.
    begin(producer, topic, "open")
    for count, region in [(2, "us"), (3, "ap")]:
        publish(region, topic, [region])
        assert read_everywhere(topic, count)[-1].value == region
    producer.commit_transaction(TIMEOUT_SECONDS)
    committed = ["committed", "us", "ap", "open"]
    assert [record.value for record in read_everywhere(topic, 4)] == committed
    assert [record.value for record in read("ap", topic, "read_uncommitted")] == ["aborted", *committed]


def create_interleaved_topic(topic: str) -> list[str]:
    """Writes ten events each in eu, ap and eu again. Event N has the timestamp START_MS plus N seconds."""
    create_ordered_topic(topic, 1)
    values = numbered("event", 30)
    for first, region in [(0, "eu"), (10, "ap"), (20, "eu")]:
        producer = Producer({"bootstrap.servers": nodes(region), "enable.idempotence": True})
        for offset in range(first, first + 10):
            producer.produce(topic, values[offset].encode(), b"key", timestamp=START_MS + 1000 * offset)
        assert producer.flush(TIMEOUT_SECONDS) == 0
        read_everywhere(topic, first + 10)
    assert [end_offset(region, topic) for region in REGIONS] == [30, 30, 30]
    return values


def test_offsets_by_time_are_stream_offsets() -> None:
    create_interleaved_topic("ordered-times")
    check_offsets_by_time("ordered-times")


def test_delete_records_takes_stream_offsets() -> None:
    check_delete_records("ordered-trimmed", create_interleaved_topic("ordered-trimmed"))
