"""A stream of numbered events, and readers on both protocols that fail on any missing, repeated or changed event."""

import base64
import random
import subprocess
import tempfile
import time

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, Producer, TopicPartition

from .cluster import Node, meridian_command
from .support import MIB, STEP_TIMEOUT, wait_until

NAME = "orders"
PARTITIONS = 2
EVENT_BYTES = 32 << 10
FIRST_TIMESTAMP_MS = 1_700_000_000_000
TIMED_OUT_STATUS = 124
FILLER = base64.b64encode(random.Random(1).randbytes(MIB))


def event_value(number: int) -> bytes:
    start = number * 7919 % MIB
    return b"%09d " % number + FILLER[start : start + EVENT_BYTES - 10]


class OrderChecker:
    """Event N is in partition N % PARTITIONS."""

    def __init__(self) -> None:
        self.expected = list(range(PARTITIONS))
        self.count = 0

    def add(self, value: bytes) -> None:
        number = int(value[:9])
        expected = self.expected[number % PARTITIONS]
        assert value == event_value(expected), f"expected event {expected}, but read {value[:20]!r}"
        self.expected[number % PARTITIONS] += PARTITIONS
        self.count += 1


def kafka_settings(node: Node) -> dict[str, str]:
    return {"bootstrap.servers": f"127.0.0.1:{node.ports['kafka']}", "log_level": "2"}


class Stream:
    def __init__(self, node: Node, options: str = "") -> None:
        self.node, self.count = node, 0
        node.run(f"stream create {NAME} --partitions={PARTITIONS} --local-retention=1s {options}")

    @property
    def published_bytes(self) -> int:
        return self.count * EVENT_BYTES

    def kafka_producer(self) -> Producer:
        return Producer({**kafka_settings(self.node), "enable.idempotence": True})

    def publish(self, size: int, producer: Producer | None = None) -> None:
        producer = self.kafka_producer() if producer is None else producer
        results: list[KafkaError | None] = []
        numbers = range(self.count, self.count + size // EVENT_BYTES)
        for number in numbers:
            producer.produce(
                NAME,
                event_value(number),
                partition=number % PARTITIONS,
                timestamp=FIRST_TIMESTAMP_MS + number,
                on_delivery=lambda error, _: results.append(error),
            )
        producer.flush(STEP_TIMEOUT)
        assert results == [None] * len(numbers), f"{len(results)} of {len(numbers)} results: {set(results)}"
        self.count = numbers.stop

    def wait_until_evicted(self, *nodes: Node, backlog: int = 0) -> None:
        def is_evicted(node: Node) -> bool:
            size, dead, tiered = node.metrics("volume_size_bytes", "volume_dead_bytes", "tier_stored_bytes")
            return tiered >= self.published_bytes - backlog and size - dead < backlog + 2 * MIB

        wait_until("the events are only in the bucket", lambda: all(map(is_evicted, nodes)))

    def read_natively(self, node: Node, timeout: int = STEP_TIMEOUT) -> str:
        """Returns the command's error, which is empty only if it has read every event."""
        checker = OrderChecker()
        options = ["--until-latest", "--raw", f"--timeout={timeout}s", f"--endpoint={node.endpoint}"]
        with tempfile.TemporaryFile("w+") as errors:
            command = ["timeout", str(5 * timeout), *meridian_command("consume", NAME, *options)]
            with subprocess.Popen(command, bufsize=MIB, stdout=subprocess.PIPE, stderr=errors) as process:
                for line in process.stdout or ():
                    checker.add(line[:-1])
            errors.seek(0)
            assert process.returncode != TIMED_OUT_STATUS, f"consume did not end: {errors.read()}"
            if process.returncode != 0:
                return f"exit status {process.returncode}: {errors.read()}"
            assert checker.count == self.count, f"read {checker.count} of {self.count} events: {errors.read()}"
        return ""

    def kafka_consumer(self, node: Node) -> Consumer:
        settings = {"group.id": "unused", "enable.auto.commit": False, "fetch.queue.backoff.ms": 10}
        return Consumer(
            {**kafka_settings(node), **settings, "auto.offset.reset": "error", "enable.partition.eof": True}
        )

    def read_with_kafka(self, node: Node, timeout: int = STEP_TIMEOUT) -> int:
        """Returns the number of events that it reads before none arrives for `timeout` seconds."""
        checker, consumer = OrderChecker(), self.kafka_consumer(node)
        try:
            topic = NAME if node.region == self.node.region else f"{self.node.region}.{NAME}"
            consumer.assign([TopicPartition(topic, partition, OFFSET_BEGINNING) for partition in range(PARTITIONS)])
            deadline = time.monotonic() + timeout
            while checker.count < self.count and time.monotonic() < deadline:
                if (message := consumer.poll(0.5)) is None:
                    continue
                if (error := message.error()) is None:
                    checker.add(message.value() or b"")
                    deadline = time.monotonic() + timeout
                elif error.name() == "_PARTITION_EOF":
                    assert checker.expected[message.partition() or 0] >= self.count, "a partition ended early"
                else:
                    assert error.name() != "_AUTO_OFFSET_RESET", error
        finally:
            consumer.close()
        return checker.count

    def assert_readable(self, node: Node) -> None:
        assert not (error := self.read_natively(node)), error
        assert (count := self.read_with_kafka(node)) == self.count, f"Kafka returned {count} of {self.count} events"

    def assert_unreadable(self, node: Node, expected_error: str) -> None:
        """Both protocols must stop before the events that they cannot read."""
        assert expected_error in (error := self.read_natively(node, timeout=10)), error
        assert self.read_with_kafka(node, timeout=5) < self.count
