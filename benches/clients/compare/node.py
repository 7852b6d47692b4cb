"""Runs one temporary node with a Kafka listener."""

import json
import os
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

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
        data, log = Path(directory, "data"), Path(directory, "log")
        with log.open("w") as output:
            process = subprocess.Popen(
                [binary, "dev", "--kafka", "--regions", "us", "--data", str(data)],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                env=isolated_environment(),
            )
        try:
            deadline = time.monotonic() + START_TIMEOUT_SECONDS
            while not any(line.startswith("cluster: ") for line in log.read_text().splitlines()):
                if process.poll() is not None or time.monotonic() > deadline:
                    raise BenchmarkError(f"the node did not start:\n{log.read_text()}")
                time.sleep(0.05)
            yield Node(binary, data / "cluster.json")
        finally:
            process.terminate()
            try:
                process.wait(STOP_TIMEOUT_SECONDS)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
