"""Controls the failover tests' cluster, whose three regions have one node each, and reads and writes its topics."""

import json
import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, NamedTuple

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from libraries import Librdkafka, nodes

REGIONS = ("us", "eu", "ap")
TIMEOUT_SECONDS = 90
# A regional stream with partitions in every shard, whose events are acknowledged once all regions have them.
BARRIER, BARRIER_PARTITIONS = "barrier", 128


class Record(NamedTuple):
    partition: int
    offset: int
    key: str
    value: str
    # The value of the header `meridian-late`.
    late_from: str | None = None


def wait_until(
    condition: Callable[[], object], description: str | Callable[[], str], timeout_seconds: float = TIMEOUT_SECONDS
) -> None:
    deadline = time.monotonic() + timeout_seconds
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out waiting for {description() if callable(description) else description}")
        time.sleep(0.5)


def meridian(command: str, region: str | None = "eu") -> str:
    """Runs the CLI and returns its output. The default region is one that the tests never kill."""
    arguments = [os.environ["MERIDIAN_BIN"], *command.split(), *(["--region", region] if region else [])]
    result = subprocess.run(arguments, capture_output=True, text=True, stdin=subprocess.DEVNULL)
    assert result.returncode == 0, f"meridian {command}: {result.stdout}{result.stderr}"
    return result.stdout


def fail_over(old_home: str, new_home: str) -> None:
    meridian(f"region failover {old_home} --to {new_home} --yes", region=None)


class Cluster:
    """Disconnects, kills and restarts the region us."""

    def __init__(self) -> None:
        regions = json.loads(Path(os.environ["MERIDIAN_CLUSTER"]).read_text())["regions"]
        node = next(region["nodes"][0] for region in regions if region["name"] == "us")
        self.directory = Path(node["dir"])
        self.pid: int | None = node["pid"]
        self.restarted: subprocess.Popen[bytes] | None = None
        meridian("tenant update default --kafka-topics home --kafka-groups global")
        meridian(f"stream create {BARRIER} --partitions {BARRIER_PARTITIONS} --min-regions 3")

    def wait_for_mirrors(self, origin: str = "us") -> None:
        """Waits until all regions have the events and offset commits that `origin` has stored so far."""
        producer = Producer({"bootstrap.servers": nodes(origin)})
        send(producer, BARRIER, [("", "")] * BARRIER_PARTITIONS, BARRIER_PARTITIONS)

    def pause_mirroring(self) -> None:
        for region in ("eu", "ap"):
            meridian(f"link pause us {region} --yes")

        def is_paused() -> bool:
            links = json.loads(meridian("lag --json"))["links"]
            return [link["state"] for link in links if link["origin"] == "us"] == ["paused", "paused"]

        wait_until(is_paused, "the links from us to pause")

    def kill(self) -> None:
        assert self.pid
        os.kill(self.pid, signal.SIGKILL)
        if self.restarted:
            self.restarted.wait()
        # The node cannot restart until its process has released the data directory.
        wait_until(lambda: not Path(f"/proc/{self.pid}").exists(), "the node to exit")
        self.pid = None

    def recover(self) -> None:
        """Restarts us if it was killed, and resumes its links."""
        if not self.pid:
            command = [os.environ["MERIDIAN_BIN"], "serve", "--config", str(self.directory / "node.toml")]
            with (self.directory / "log").open("ab") as log:
                self.restarted = subprocess.Popen(command, stdout=log, stderr=log)
            self.pid = self.restarted.pid
            meridian("stream list --timeout 90s", "us")
        for region in ("eu", "ap"):
            meridian(f"link resume us {region} --yes")
        self.wait_for_mirrors()

    def close(self) -> None:
        if self.restarted:
            self.restarted.kill()
            self.restarted.wait()


def create_topic(topic: str, partitions: int, config: dict[str, str] | None = None) -> None:
    """Creates a topic through the Kafka protocol, so that the tenant's defaults make us its home."""
    admin = AdminClient({"bootstrap.servers": nodes("us")})
    admin.create_topics([NewTopic(topic, partitions, config=config or {})])[topic].result()
    wait_until(lambda: all(topic in Librdkafka().topics(region) for region in REGIONS), f"{topic} in all regions")


def numbered(prefix: str, count: int) -> list[str]:
    return [f"{prefix}-{number}" for number in range(count)]


def send(producer: Producer, topic: str, events: Iterable[tuple[str, str]], partitions: int = 0) -> None:
    """Publishes keys and values, by key or else in turn to `partitions`, and waits for the acknowledgements."""
    errors: list[object] = []
    for index, (key, value) in enumerate(events):
        partition = index % partitions if partitions else -1
        producer.produce(topic, value.encode(), key.encode(), partition, on_delivery=lambda e, _: errors.append(e))
    unacknowledged = producer.flush(TIMEOUT_SECONDS)
    assert not unacknowledged and not any(errors), f"{unacknowledged} unacknowledged, errors: {set(map(str, errors))}"


def publish_keyed(region: str, topic: str, events: Iterable[tuple[str, str]]) -> None:
    # Kafka Streams needs the Java client's partitioner.
    settings = {"bootstrap.servers": nodes(region), "enable.idempotence": True, "partitioner": "murmur2"}
    send(Producer(settings), topic, events)


def publish(region: str, topic: str, values: list[str]) -> list[str]:
    """Publishes and returns `values`. Each is its own key."""
    publish_keyed(region, topic, zip(values, values, strict=True))
    return values


def reader(region: str, isolation: str = "read_committed") -> Consumer:
    """Returns a consumer that neither joins a group nor commits."""
    settings = {"group.id": "unused", "enable.auto.commit": False, "enable.partition.eof": True}
    settings |= {"isolation.level": isolation, "fetch.wait.max.ms": 50, "auto.offset.reset": "error"}
    return Consumer({"bootstrap.servers": nodes(region), **settings})


def read(region: str, topic: str, isolation: str = "read_committed") -> list[Record]:
    """Reads a topic to its end. Returns the events by partition, and within a partition in the order of arrival."""
    consumer = reader(region, isolation)
    unfinished = set(consumer.list_topics(topic, TIMEOUT_SECONDS).topics[topic].partitions)
    consumer.assign([TopicPartition(topic, partition, OFFSET_BEGINNING) for partition in unfinished])
    records: list[Record] = []
    while unfinished:
        event: Any = consumer.poll(TIMEOUT_SECONDS)
        assert event is not None, f"partitions {unfinished} of {topic} in {region} are stuck after {records[-3:]}"
        if event.error():
            assert event.error().code() == KafkaError._PARTITION_EOF, event.error()
            unfinished.discard(event.partition())
        else:
            late_from = dict(event.headers() or []).get("meridian-late")
            fields = event.partition(), event.offset(), event.key().decode(), (event.value() or b"").decode()
            records.append(Record(*fields, late_from.decode() if late_from else None))
    consumer.close()
    return sorted(records, key=lambda record: record.partition)


def read_everywhere(topic: str, count: int, isolation: str = "read_committed") -> list[Record]:
    """Waits until each region has `count` events, and checks that all have exactly these, at the same offsets."""
    found: dict[str, list[Record]] = {}

    def has_all() -> bool:
        found.update({region: read(region, topic, isolation) for region in REGIONS})
        return all(len(records) >= count for records in found.values())

    wait_until(has_all, lambda: f"{count} events of {topic}: {[(name, len(found[name])) for name in found]}")
    assert found["us"] == found["eu"]
    assert found["ap"] == found["eu"]
    assert len(found["eu"]) == count
    return found["eu"]


def end_offset(region: str, topic: str) -> int:
    """Returns the end offset of a topic's first partition."""
    consumer = reader(region, "read_uncommitted")
    _, end = consumer.get_watermark_offsets(TopicPartition(topic, 0), TIMEOUT_SECONDS)
    consumer.close()
    return end


def committed_total(region: str, topic: str, group: str, partitions: int) -> int:
    """Returns the sum of a group's committed offsets."""
    consumer = Consumer({"bootstrap.servers": nodes(region), "group.id": group, "enable.auto.commit": False})
    offsets = consumer.committed([TopicPartition(topic, index) for index in range(partitions)], TIMEOUT_SECONDS)
    consumer.close()
    return sum(max(position.offset, 0) for position in offsets)
