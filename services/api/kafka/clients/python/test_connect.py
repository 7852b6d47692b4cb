"""Tests that Kafka Connect copies a file to a topic and on to another file, with its own state in topics too."""

import json
import urllib.request
from functools import partial
from pathlib import Path

import pytest

from libraries import Librdkafka, nodes
from programs import Programs, free_address, settings

WORKER = "org.apache.kafka.connect.cli.ConnectDistributed"
FILE_CONNECTORS = "org.apache.kafka.connect.file"


def configure(worker: str, name: str, connector: dict[str, str]) -> bool:
    """Submits a connector and returns whether the worker accepted it. A starting worker does not."""
    body = json.dumps({"value.converter": "org.apache.kafka.connect.storage.StringConverter", **connector})
    address, headers = f"http://{worker}/connectors/{name}/config", {"Content-Type": "application/json"}
    request = urllib.request.Request(address, body.encode(), headers, method="PUT")
    try:
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=30).close()
    except OSError:
        return False
    return True


def lines(first: int, end: int) -> str:
    return "".join(f"line {n}\n" for n in range(first, end))


@pytest.mark.parametrize("exactly_once", ["disabled", "enabled"])
def test_a_file_is_copied(java: Programs, tmp_path: Path, exactly_once: str) -> None:
    topic, rest = f"lines-{exactly_once}", free_address()
    Librdkafka().create(topic, 1)
    worker, source, sink = tmp_path / "worker.properties", tmp_path / "source", tmp_path / "sink"
    text = settings("connect", {"TARGET": nodes("us"), "REST": rest}).replace("=mirror", f"={topic}-workers")
    text += f"exactly.once.source.support={exactly_once}\nconsumer.isolation.level=read_committed\n"
    worker.write_text(text)
    source.write_text(lines(0, 100))
    sink.touch()

    running = java.start(WORKER, worker)
    for kind, file, key in [("Source", source, "topic"), ("Sink", sink, "topics")]:
        connector = {"connector.class": f"{FILE_CONNECTORS}.FileStream{kind}Connector", "file": str(file), key: topic}
        java.wait_until(f"{kind} is taken", partial(configure, rest, f"{topic}-{file.name}", connector))
    java.wait_until("the file is copied", lambda: sink.read_text() == lines(0, 100))

    # A new worker recovers the connectors and their offsets.
    running.terminate()
    running.wait()
    source.write_text(lines(0, 150))
    java.start(WORKER, worker)
    java.wait_until("the rest is copied", lambda: sink.read_text().endswith(lines(149, 150)))
    assert sink.read_text() == lines(0, 150)
