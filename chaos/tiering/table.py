"""A compacted, tiered stream, and a model of the events that every kind of reader must receive."""

import contextlib
import json
from dataclasses import dataclass

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, Producer, TopicPartition

from .cluster import Node
from .stream import FIRST_TIMESTAMP_MS, kafka_settings
from .support import STEP_TIMEOUT, wait_until

SETTINGS = "--cleanup-policy=compact --max-compaction-lag=1s --delete-retention=1s --local-retention=1s"


@dataclass(frozen=True)
class Event:
    timestamp: int
    partition: int
    key: str
    value: str | None


def parse_events(output: str) -> list[Event]:
    rows = map(json.loads, output.splitlines())
    events = (Event(row["timestamp"], row["partition"], row["key"], row["value"]) for row in rows)
    return sorted(events, key=lambda event: event.timestamp)


def wait_until_evicted(node: Node, stream: str) -> None:
    """Ignores each lane's last offset, because a lane with transactions keeps its last marker."""

    def is_evicted() -> bool:
        reports = json.loads(node.run(f"stream retention {stream} --json"))
        lanes = [lane for report in reports for lane in report["lanes"] if lane["last"] is not None]
        return all(lane.get("tiered") and lane["tiered"]["local_first"] >= lane["last"] for lane in lanes)

    wait_until(f"{stream} is evicted", is_evicted)


class Table:
    def __init__(self, nodes: list[Node], name: str, options: str = "--home=us") -> None:
        self.nodes, self.name, self.timestamp = nodes, name, FIRST_TIMESTAMP_MS
        self.topic = name if "--home" in options else f"{nodes[0].region}.{name}"
        self.expected: list[Event] = []
        nodes[0].run(f"stream create {name} --partitions=1 {SETTINGS} {options}")

    def update(self, options: str) -> None:
        self.nodes[0].run(f"stream update {self.name} {options}")

    def producer(self, transactional: bool = False) -> Producer:
        settings = {**kafka_settings(self.nodes[0]), "enable.idempotence": True, "linger.ms": 1000}
        if not transactional:
            return Producer({**settings, "compression.type": "zstd"})
        producer = Producer({**settings, "transactional.id": self.name, "transaction.timeout.ms": 600_000})
        producer.init_transactions(STEP_TIMEOUT)
        return producer

    def send(self, keys: str, producer: Producer, partition: int = 0) -> list[Event]:
        """Sends a batch with an event for each letter. A capital letter deletes its key."""
        events = []
        errors: list[KafkaError | None] = []
        for key in keys:
            self.timestamp += 1000
            event = Event(self.timestamp, partition, key.lower(), f"value-{self.timestamp}" if key.islower() else None)
            events.append(event)
            producer.produce(
                self.name,
                event.value,
                event.key,
                partition,
                timestamp=event.timestamp,
                on_delivery=lambda error, _: errors.append(error),
            )
        producer.flush(STEP_TIMEOUT)
        assert errors == [None] * len(keys), errors
        return events

    def write(self, *batches: str, partition: int = 0) -> None:
        producer = self.producer()
        for keys in batches:
            self.expected += self.send(keys, producer, partition)

    def read(self, node: Node, options: str = "") -> list[Event]:
        return parse_events(node.run(f"consume {self.name} --until-latest --with-metadata {options}"))

    def wait_until_evicted(self) -> None:
        for node in self.nodes:
            wait_until_evicted(node, self.name)

    def wait_until_expected(self) -> None:
        wait_until(
            f"{self.name} has only {self.expected}",
            lambda: all(self.read(node) == self.expected for node in self.nodes),
        )

    def compact_model(self) -> None:
        latest = {(event.partition, event.key): event for event in self.expected}
        self.expected = [event for event in self.expected if event.value and event in latest.values()]

    def wait_until_compacted(self) -> None:
        self.compact_model()
        self.wait_until_expected()
        self.wait_until_evicted()

    def consumer(self, node: Node) -> contextlib.closing[Consumer]:
        settings = {"group.id": "unused", "enable.auto.commit": False, "fetch.wait.max.ms": 50, "check.crcs": True}
        return contextlib.closing(
            Consumer({**kafka_settings(node), **settings, "auto.offset.reset": "error", "enable.partition.eof": True})
        )

    def fetch(self, consumer: Consumer, partition: int = 0, offset: int = OFFSET_BEGINNING) -> dict[int, Event]:
        """Reads to the end of a partition, and returns the events by offset."""
        consumer.assign([TopicPartition(self.topic, partition, offset)])
        events = {}
        while (message := consumer.poll(STEP_TIMEOUT)) is not None and message.error() is None:
            key, value = ((part or b"").decode() for part in (message.key(), message.value()))
            events[message.offset() or 0] = Event(message.timestamp()[1], partition, key, value or None)
        error = None if message is None else message.error()
        assert error and error.name() == "_PARTITION_EOF", f"the fetch of {self.topic} from {offset} failed: {error}"
        return events

    def assert_kafka_reads(self, consumer: Consumer, partition: int) -> dict[int, Event]:
        events = self.fetch(consumer, partition)
        assert list(events.values()) == [event for event in self.expected if event.partition == partition], events
        for time in range(FIRST_TIMESTAMP_MS, self.timestamp + 2000, 1000):
            [found] = consumer.offsets_for_times([TopicPartition(self.topic, partition, time)], STEP_TIMEOUT)
            expected = next((offset for offset, event in events.items() if event.timestamp >= time), -1)
            assert found.offset == expected, f"found {found} at {time}, instead of offset {expected} in {events}"
        return events

    def assert_readable(self) -> None:
        """Reads by offset, time and key. All regions must agree on the Kafka offsets."""
        middle = (FIRST_TIMESTAMP_MS + self.timestamp) // 2
        later = [event for event in self.expected if event.timestamp >= middle]
        latest = {event.key: event for event in self.expected}
        partitions = sorted({0, *(event.partition for event in self.expected)})
        mirror = self.nodes[1]
        assert (events := self.read(mirror, f"--from={middle}")) == later, events
        events = self.read(mirror, "--latest-by-key")
        assert events == [event for event in self.expected if event.value and event in latest.values()], events
        events = parse_events(mirror.run(f"search {self.name} value --since={middle} --with-metadata"))
        assert events == [event for event in later if event.value], events
        fetched = []
        for node in self.nodes:
            with self.consumer(node) as consumer:
                fetched.append([self.assert_kafka_reads(consumer, partition) for partition in partitions])
        assert all(offsets == fetched[0] for offsets in fetched), fetched
        self.nodes[0].run(f"verify {self.name} --wait=60s")

    def assert_compacts(self) -> None:
        self.wait_until_compacted()
        self.assert_readable()
