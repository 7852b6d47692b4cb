"""Tests that consumers with `client.rack` read from the replica in their zone, and lose nothing when it leaves.

Region us has four nodes. Only the second is in zone b, so it has a replica of every shard.
"""

import json
import os
import re
import signal
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient

from applications import LIBRARIES, Application
from libraries import nodes
from programs import Programs
from regions import meridian, numbered, send, wait_until

PARTITIONS = 8
ZONE_NODE = 1


def us_nodes() -> list[dict[str, Any]]:
    regions = json.loads(Path(os.environ["MERIDIAN_CLUSTER"]).read_text())["regions"]
    return list(next(region["nodes"] for region in regions if region["name"] == "us"))


def counter(node: dict[str, Any], name: str) -> int:
    connection = HTTPConnection(node["admin"].removeprefix("http://"), timeout=30)
    connection.request("GET", "/metrics")
    metrics = connection.getresponse().read().decode()
    connection.close()
    return int(re.findall(rf"^meridian_{name}_total (\d+)$", metrics, re.MULTILINE)[0])


class Consumers:
    """One consumer of each library in zone b of us, and a producer. A group could repeat events after a rebalance."""

    def __init__(self, programs: Programs, stream: str, flags: str = "", origin: str = "us") -> None:
        meridian(f"stream create {stream} --partitions {PARTITIONS} {flags}", "us")
        topic = stream if flags or origin == "us" else f"{origin}.{stream}"
        self.stream, self.rounds = stream, 0
        self.producer = Producer({"bootstrap.servers": nodes(origin), "enable.idempotence": True})
        self.applications = [Application(programs, library, "assign", "us", topic) for library in LIBRARIES]
        self.round_trip()

    def publish(self) -> list[str]:
        self.rounds += 1
        values = numbered(f"round{self.rounds}", PARTITIONS)
        send(self.producer, self.stream, zip(values, values, strict=True), PARTITIONS)
        return values

    def round_trip(self) -> None:
        values = self.publish()
        for application in self.applications:
            application.wait_for(values)

    def increases(self, name: str) -> list[int]:
        """Returns by how much each node's counter rises while every consumer reads an event of every partition."""
        before = [counter(node, name) for node in us_nodes()]
        self.round_trip()
        return [counter(node, name) - start for node, start in zip(us_nodes(), before, strict=True)]

    def wait_until_in_zone(self) -> None:
        def is_in_zone() -> bool:
            delivered = self.increases("delivered_events")
            return sum(delivered) == delivered[ZONE_NODE]

        wait_until(is_in_zone, lambda: f"reads in zone b only: {self.increases('delivered_events')}")

    def check_offsets(self) -> None:
        for application in self.applications:
            for partition in range(PARTITIONS):
                offsets = [record.offset for record in application.records() if record.partition == partition]
                assert offsets == list(range(self.rounds)), f"{application.name}, partition {partition}"


@pytest.fixture(autouse=True)
def rack(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CLIENT_RACK", "b")


def test_racks_are_zones() -> None:
    admin = AdminClient({"bootstrap.servers": nodes("us")})
    wait_until(lambda: [node.rack for node in admin.describe_cluster().result().nodes] == list("abca"), "the racks")


@pytest.mark.parametrize(
    ("stream", "flags", "origin"),
    [("mirrored", "", "eu"), ("home", "--home eu", "eu"), ("ordered", "--order global --regions us", "us")],
)
def test_reads_each_kind_of_topic_in_the_zone(java: Programs, stream: str, flags: str, origin: str) -> None:
    consumers = Consumers(java, stream, flags, origin)
    consumers.wait_until_in_zone()
    consumers.check_offsets()


def test_leaves_a_killed_or_draining_replica(java: Programs) -> None:
    consumers = Consumers(java, "local")
    consumers.wait_until_in_zone()

    def is_ready() -> bool:
        try:
            return us_nodes()[ZONE_NODE]["pid"] != killed and counter(us_nodes()[ZONE_NODE], "delivered_events") > 0
        except OSError, IndexError:
            return False
        finally:
            consumers.round_trip()

    os.kill(killed := us_nodes()[ZONE_NODE]["pid"], signal.SIGKILL)
    wait_until(is_ready, "the restarted node to serve consumers")
    # librdkafka has dropped the killed broker. The first redirect only makes it refresh its metadata.
    consumers.wait_until_in_zone()

    meridian(f"node drain {us_nodes()[ZONE_NODE]['id']} --yes", "us")
    wait_until(lambda: consumers.increases("delivered_events")[ZONE_NODE] == 0, "consumers to leave the draining node")
    assert any(consumers.increases("cross_zone_fetch_bytes"))
    consumers.check_offsets()
