"""Tests Kafka clients whose broker has lost the other two zones, because it is cut off or because they are down."""

import time
import uuid
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial

import pytest

from applications import LIBRARIES, Application
from faults import Node, Proxy, gates_of
from libraries import Librdkafka
from programs import Programs
from regions import numbered, publish, wait_until

TOPIC = "isolated"
# Longer than a node takes to conclude that it has no quorum.
QUORUM_LOSS_SECONDS = 6


@pytest.fixture
def zones(java: Programs, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Node]]:
    """Starts one node in each of three zones. Clients are given only the first node's address."""
    with ExitStack() as resources:
        nodes, cluster_id = [Node(java, "us", resources, zone) for zone in range(1, 4)], uuid.uuid4()
        for node in nodes:
            node.format(cluster_id, nodes)
            node.start()
        for node in nodes:
            resources.callback(Proxy(node.peer_proxy_port, node.ports["peer"], partial(gates_of, nodes)).close)
        for node in nodes:
            node.run("stream list")
        nodes[0].run(f"stream create {TOPIC} --partitions 8")
        monkeypatch.setenv("KAFKA_US", nodes[0].kafka)
        monkeypatch.setenv("CLIENT_RACK", "zone-1")
        wait_until(lambda: TOPIC in Librdkafka().topics("us"), "the topic")
        yield nodes


def test_clients_leave_an_isolated_zone(java: Programs, zones: list[Node]) -> None:
    consumers = [Application(java, library, "committed", "us", TOPIC) for library in LIBRARIES]
    values = publish("us", TOPIC, numbered("before", 32))
    for consumer in consumers:
        consumer.wait_for(values)

    zones[0].connected.clear()
    time.sleep(QUORUM_LOSS_SECONDS)
    # These clients get their first metadata from the isolated node.
    for library in LIBRARIES:
        (producer := Application(java, library, "produce", "us", TOPIC)).send(library)
        producer.wait_for([library])
        producer.finish()
    values = [*LIBRARIES, *publish("us", TOPIC, numbered("after", 32))]
    for consumer in consumers:
        consumer.wait_for(values)


def test_last_zone_still_serves_its_events(java: Programs, zones: list[Node]) -> None:
    values = publish("us", TOPIC, numbered("before", 32))
    # This consumer starts at offset 0, because finding the earliest offset needs a quorum.
    first = Application(java, "librdkafka", "assign", "us", TOPIC)
    first.wait_for(values)
    first.kill()
    first.log_path.unlink()

    for node in zones[1:]:
        node.process.kill()
    time.sleep(QUORUM_LOSS_SECONDS)
    Application(java, "librdkafka", "assign", "us", TOPIC).wait_for(values)
