"""kafka-python and librdkafka (confluent-kafka) behind one face, so that each test runs with both."""

from __future__ import annotations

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

# How long a member waits for events, in seconds.
PAUSE = 0.1


@dataclass(frozen=True)
class Event:
    value: bytes | None
    key: bytes | None = None
    time: int = 1_700_000_000_000
    headers: tuple[tuple[str, str | bytes | None], ...] = ()
    # Where it came from.
    topic: str | None = None
    partition: int | None = None
    offset: int | None = None


class Member(Protocol):
    """A reader. It commits where it is told to, and nothing by itself."""

    def poll(self) -> list[Event]: ...
    def partitions(self) -> set[tuple[str, int]]: ...
    def commit(self) -> None: ...
    def since(self, topic: str, partition: int, time: int) -> int: ...
    def close(self) -> None: ...


class Library(Protocol):
    # The ways in which members of a group can share the work.
    protocols: tuple[str, ...]

    def create(self, topic: str, partitions: int, region: str = "us") -> None: ...
    def topics(self, region: str, patience: int = 30) -> set[str]: ...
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

    def topics(self, region: str, patience: int = 30) -> set[str]:
        consumer = kafka.KafkaConsumer(
            bootstrap_servers=nodes(region), bootstrap_timeout_ms=1000 * patience, **self.settings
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
        for one in sent:
            one.get(timeout=30)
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
        # A leader that shares out before it has heard of a topic gives nobody anything.
        for topic in topics:
            consumer.partitions_for_topic(topic)
        return KafkaPythonMember(consumer)


class KafkaPythonMember:
    def __init__(self, consumer: Any) -> None:  # noqa: ANN401 (it has no types)
        self.consumer = consumer
        self.has_news = False

    def poll(self) -> list[Event]:
        came = self.consumer.poll(timeout_ms=int(1000 * PAUSE))
        self.has_news |= bool(came)
        return [
            Event(one.value, one.key, one.timestamp, tuple(one.headers), one.topic, one.partition, one.offset)
            for batch in came.values()
            for one in batch
        ]

    def partitions(self) -> set[tuple[str, int]]:
        return {(one.topic, one.partition) for one in self.consumer.assignment()}

    def commit(self) -> None:
        if self.has_news:
            # While the group shares anew it can not be done: the next time it is.
            with suppress(kafka.errors.RebalanceInProgressError):
                self.consumer.commit()
                self.has_news = False

    def since(self, topic: str, partition: int, time: int) -> int:
        place = kafka.TopicPartition(topic, partition)
        return int(self.consumer.offsets_for_times({place: time})[place].offset)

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
                # A token that stays good.
                self.settings["oauth_cb"] = lambda _: (key, 4_000_000_000.0)

    def create(self, topic: str, partitions: int, region: str = "us") -> None:
        admin = confluent_kafka.admin.AdminClient({"bootstrap.servers": nodes(region), **self.settings})
        for made in admin.create_topics([confluent_kafka.admin.NewTopic(topic, partitions)]).values():
            made.result()

    def topics(self, region: str, patience: int = 30) -> set[str]:
        admin = confluent_kafka.admin.AdminClient({"bootstrap.servers": nodes(region), **self.settings})
        return set(admin.list_topics(timeout=patience).topics)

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

        def told(error: object, _: object) -> None:
            if error:
                failed.append(error)

        for event in events:
            more: dict[str, Any] = {"headers": list(event.headers), "timestamp": event.time}
            producer.produce(topic, event.value, event.key, on_delivery=told, **more)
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
        self.has_news = False

    def poll(self) -> list[Event]:
        events = []
        messages: list[Any] = self.consumer.consume(500, PAUSE)
        for one in messages:
            if error := one.error():
                raise confluent_kafka.KafkaException(error)
            place = one.topic(), one.partition(), one.offset()
            headers = tuple(one.headers() or [])
            events.append(Event(one.value(), one.key(), one.timestamp()[1], headers, *place))
        self.has_news |= bool(events)
        return events

    def partitions(self) -> set[tuple[str, int]]:
        return {(one.topic, one.partition) for one in self.consumer.assignment()}

    def commit(self) -> None:
        # With nothing new that is an error.
        if self.has_news:
            self.consumer.commit(asynchronous=False)
        self.has_news = False

    def since(self, topic: str, partition: int, time: int) -> int:
        place = confluent_kafka.TopicPartition(topic, partition, time)
        return int(self.consumer.offsets_for_times([place], timeout=30)[0].offset)

    def close(self) -> None:
        self.consumer.close()
