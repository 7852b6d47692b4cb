"""Fixtures that run Kafka's Java programs."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from programs import Programs, free_address, settings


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
