"""Runs one temporary node with a Kafka listener."""

import json
import os
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from .dev_cluster import DevCluster
from .workload import PARTITIONS, BenchmarkError

START_TIMEOUT_SECONDS = 60
STOP_TIMEOUT_SECONDS = 10


class Node:
    def __init__(self, binary: str, cluster_file: Path) -> None:
        self._binary = binary
        self._cluster_file = cluster_file
        node = json.loads(cluster_file.read_text())["regions"][0]["nodes"][0]
        self.addresses: dict[str, str] = {"meridian": node["endpoint"], "kafka": node["kafka"]}

    def create_stream(self, name: str) -> None:
        options = ["--partitions", str(PARTITIONS), "--cluster", str(self._cluster_file)]
        result = subprocess.run(
            [self._binary, "stream", "create", name, *options],
            capture_output=True,
            text=True,
            env=isolated_environment(),
        )
        if result.returncode != 0:
            raise BenchmarkError(f"cannot create the stream {name}: {result.stderr.strip()}")


def isolated_environment() -> dict[str, str]:
    """The environment without the user's cluster, tenant and credentials."""
    return {name: value for name, value in os.environ.items() if not name.startswith("MERIDIAN_")}


@contextmanager
def running_node(binary: str, parent: Path | None) -> Iterator[Node]:
    """Starts a node in a new directory under `parent`, and removes both afterwards."""
    with tempfile.TemporaryDirectory(prefix="meridian-client-bench-", dir=parent) as directory:
        dev = DevCluster(binary, Path(directory, "data"), "--kafka", "--regions", "us", env=isolated_environment())
        try:
            dev.wait_until_ready(START_TIMEOUT_SECONDS, BenchmarkError)
            yield Node(binary, dev.file)
        finally:
            dev.close(STOP_TIMEOUT_SECONDS)
