"""Fixtures that run Kafka's Java programs, and that control the failover tests' cluster."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from programs import Programs, free_address, settings
from regions import Cluster


@pytest.fixture(scope="session")
def shared_cluster() -> Iterator[Cluster]:
    cluster = Cluster()
    yield cluster
    cluster.close()


@pytest.fixture
def cluster(shared_cluster: Cluster) -> Cluster:
    """Returns the cluster with all regions running and connected, even if the previous test failed."""
    shared_cluster.recover()
    return shared_cluster


@pytest.fixture
def java(tmp_path: Path) -> Iterator[Programs]:
    programs = Programs(tmp_path)
    yield programs
    programs.stop()


@pytest.fixture
def old(java: Programs, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """Starts a real Kafka broker, registers it as region `old`, and returns its address."""
    address = free_address()
    monkeypatch.setenv("KAFKA_OLD", address)
    broker = tmp_path / "broker.properties"
    values = {"BROKER": address, "CONTROLLER": free_address(), "DATA": str(tmp_path / "old"), "FLUSH": ""}
    broker.write_text(settings("broker", values))
    formatter = java.start("kafka.tools.StorageTool", "format", "--standalone", "-t", "A" * 21 + "Q", "-c", broker)
    assert formatter.wait() == 0
    java.start("kafka.Kafka", broker)
    return address
