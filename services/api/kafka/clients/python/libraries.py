"""A common interface to kafka-python and librdkafka (confluent-kafka), so that each test runs with both."""

import os
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Protocol

import confluent_kafka
import confluent_kafka.admin
import kafka
import kafka.errors
from kafka.coordinator.assignors.cooperative_sticky import CooperativeStickyAssignor
from kafka.coordinator.assignors.range import RangePartitionAssignor

from join_workaround import finish_joins_across_polls

# How long a member waits for events, in seconds.
POLL_TIMEOUT_SECONDS = 0.1


@dataclass(frozen=True)
class Event:
    value: bytes | None
    key: bytes | None = None
    time: int = 1_700_000_000_000
    headers: tuple[tuple[str, str | bytes | None], ...] = ()
    # The event's position. Set only for consumed events.
    topic: str | None = None
    partition: int | None = None
    offset: int | None = None


class Member(Protocol):
    """A consumer group member with automatic commits disabled."""

    def poll(self) -> list[Event]: ...
    def partitions(self) -> set[tuple[str, int]]: ...
    def commit(self) -> None: ...
    def offset_for_time(self, topic: str, partition: int, time: int) -> int: ...
    def close(self) -> None: ...


class Library(Protocol):
    # The rebalance protocols that the library supports.
    protocols: tuple[str, ...]

    def create(self, topic: str, partitions: int, region: str = "us") -> None: ...
    def topics(self, region: str, timeout: int = 30) -> set[str]: ...
    def publish(self, region: str, topic: str, events: Iterable[Event], compression: str = "none") -> None: ...
    def member(self, region: str, group: str, topics: list[str], protocol: str = "eager") -> Member: ...


def nodes(region: str) -> str:
    return os.environ[f"KAFKA_{region.upper()}"]


class KafkaPython:
    protocols: tuple[str, ...] = ("eager", "cooperative")

    def __init__(self, key: str | None = None) -> None:
        self.settings: dict[str, Any] = {}
        if key:
            self.settings = {
                "security_protocol": "SASL_SSL",
                "ssl_cafile": os.environ["MERIDIAN_TLS_CA"],
                "sasl_mechanism": "PLAIN",
                "sasl_plain_username": "whoever",
                "sasl_plain_password": key,
            }

    def create(self, topic: str, partitions: int, region: str = "us") -> None:
        admin = kafka.KafkaAdminClient(bootstrap_servers=nodes(region), **self.settings)
        admin.create_topics({topic: {"num_partitions": partitions}})
        admin.close()

    def topics(self, region: str, timeout: int = 30) -> set[str]:
        consumer = kafka.KafkaConsumer(
            bootstrap_servers=nodes(region), bootstrap_timeout_ms=1000 * timeout, **self.settings
        )
        topics: set[str] = consumer.topics()
        consumer.close()
        return topics

    def publish(self, region: str, topic: str, events: Iterable[Event], compression: str = "none") -> None:
        codec = None if compression == "none" else compression
        producer = kafka.KafkaProducer(
            bootstrap_servers=nodes(region), compression_type=codec, enable_idempotence=True, **self.settings
        )
        sent = [
            producer.send(topic, event.value, event.key, list(event.headers), timestamp_ms=event.time)
            for event in events
        ]
        for future in sent:
            future.get(timeout=30)
        producer.close()

    def member(self, region: str, group: str, topics: list[str], protocol: str = "eager") -> Member:
        assignor = {"eager": RangePartitionAssignor, "cooperative": CooperativeStickyAssignor}[protocol]
        consumer = kafka.KafkaConsumer(
            *topics,
            bootstrap_servers=nodes(region),
            group_id=group,
            auto_offset_reset="earliest",
            enable_auto_commit=False,
            heartbeat_interval_ms=200,
            partition_assignment_strategy=[assignor],
            **self.settings,
        )
        # Fetch the metadata first. A group leader that does not know a topic yet assigns none of its partitions.
        for topic in topics:
            consumer.partitions_for_topic(topic)
        finish_joins_across_polls(consumer)
        return KafkaPythonMember(consumer)


class KafkaPythonMember:
    def __init__(self, consumer: Any) -> None:  # noqa: ANN401 (it has no types)
        self.consumer = consumer
        self.has_uncommitted = False

    def poll(self) -> list[Event]:
        batches = self.consumer.poll(timeout_ms=int(1000 * POLL_TIMEOUT_SECONDS))
        self.has_uncommitted |= bool(batches)
        return [
            Event(msg.value, msg.key, msg.timestamp, tuple(msg.headers), msg.topic, msg.partition, msg.offset)
            for batch in batches.values()
            for msg in batch
        ]

    def partitions(self) -> set[tuple[str, int]]:
        return {(assigned.topic, assigned.partition) for assigned in self.consumer.assignment()}

    def commit(self) -> None:
        if self.has_uncommitted:
            # A commit fails during a rebalance. The next call retries it.
            with suppress(kafka.errors.RebalanceInProgressError):
                self.consumer.commit()
                self.has_uncommitted = False

    def offset_for_time(self, topic: str, partition: int, time: int) -> int:
        position = kafka.TopicPartition(topic, partition)
        return int(self.consumer.offsets_for_times({position: time})[position].offset)

    def close(self) -> None:
        self.consumer.close(autocommit=False)


class Librdkafka:
    protocols: tuple[str, ...] = ("eager", "cooperative", "server-side")

    def __init__(self, key: str | None = None, mechanism: str = "PLAIN") -> None:
        self.settings: dict[str, Any] = {}
        if key:
            self.settings = {
                "security.protocol": "SASL_SSL",
                "ssl.ca.location": os.environ["MERIDIAN_TLS_CA"],
                "sasl.mechanism": mechanism,
            }
            if mechanism == "PLAIN":
                self.settings |= {"sasl.username": "whoever", "sasl.password": key}
            else:
                # The token's expiry is far in the future.
                self.settings["oauth_cb"] = lambda _: (key, 4_000_000_000.0)

    def create(self, topic: str, partitions: int, region: str = "us") -> None:
        admin = confluent_kafka.admin.AdminClient({"bootstrap.servers": nodes(region), **self.settings})
        for future in admin.create_topics([confluent_kafka.admin.NewTopic(topic, partitions)]).values():
            future.result()

    def topics(self, region: str, timeout: int = 30) -> set[str]:
        admin = confluent_kafka.admin.AdminClient({"bootstrap.servers": nodes(region), **self.settings})
        return set(admin.list_topics(timeout=timeout).topics)

    def publish(self, region: str, topic: str, events: Iterable[Event], compression: str = "none") -> None:
        producer = confluent_kafka.Producer(
            {
                "bootstrap.servers": nodes(region),
                "compression.type": compression,
                "enable.idempotence": True,
                **self.settings,
            }
        )
        failed: list[object] = []

        def on_delivery(error: object, _: object) -> None:
            if error:
                failed.append(error)

        for event in events:
            options: dict[str, Any] = {"headers": list(event.headers), "timestamp": event.time}
            producer.produce(topic, event.value, event.key, on_delivery=on_delivery, **options)
        left = producer.flush(30)
        assert not failed and not left, f"{failed}, and {left} without an answer"

    def member(self, region: str, group: str, topics: list[str], protocol: str = "eager") -> Member:
        settings = {
            "bootstrap.servers": nodes(region),
            "group.id": group,
            "auto.offset.reset": "earliest",
            "enable.auto.commit": False,
            **self.settings,
        }
        if protocol == "server-side":
            settings["group.protocol"] = "consumer"
        else:
            strategy = {"eager": "range", "cooperative": "cooperative-sticky"}[protocol]
            settings |= {"partition.assignment.strategy": strategy, "heartbeat.interval.ms": 200}
        consumer = confluent_kafka.Consumer(settings)
        consumer.subscribe(topics)
        return LibrdkafkaMember(consumer)


class LibrdkafkaMember:
    def __init__(self, consumer: confluent_kafka.Consumer) -> None:
        self.consumer = consumer
        self.has_uncommitted = False

    def poll(self) -> list[Event]:
        events = []
        messages: list[Any] = self.consumer.consume(500, POLL_TIMEOUT_SECONDS)
        for record in messages:
            if error := record.error():
                raise confluent_kafka.KafkaException(error)
            position = record.topic(), record.partition(), record.offset()
            headers = tuple(record.headers() or [])
            events.append(Event(record.value(), record.key(), record.timestamp()[1], headers, *position))
        self.has_uncommitted |= bool(events)
        return events

    def partitions(self) -> set[tuple[str, int]]:
        return {(assigned.topic, assigned.partition) for assigned in self.consumer.assignment()}

    def commit(self) -> None:
        # librdkafka reports an error if there are no new offsets to commit.
        if self.has_uncommitted:
            self.consumer.commit(asynchronous=False)
        self.has_uncommitted = False

    def offset_for_time(self, topic: str, partition: int, time: int) -> int:
        position = confluent_kafka.TopicPartition(topic, partition, time)
        return int(self.consumer.offsets_for_times([position], timeout=30)[0].offset)

    def close(self) -> None:
        self.consumer.close()
