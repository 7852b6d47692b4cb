"""Starts Kafka's Java programs from the jars in $KAFKA_JARS, and waits for their effects."""

from __future__ import annotations

import os
import socket
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

ROOT = Path(__file__).resolve().parents[5]
PEERS = ROOT / "benches/peers/kafka"


def free_address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return f"127.0.0.1:{server.getsockname()[1]}"


def settings(name: str, values: dict[str, str]) -> str:
    """Returns the benchmark's properties file for a program, with its placeholders filled in."""
    text = (PEERS / f"{name}.properties").read_text()
    for placeholder, value in values.items():
        text = text.replace(f"@{placeholder}@", value)
    return text


class Programs:
    """The Java processes of one test. Each logs to a file that is named after its main class."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.started: list[tuple[Path, subprocess.Popen[bytes]]] = []

    def start(self, main: str, *arguments: str | Path) -> subprocess.Popen[bytes]:
        options = ["-Xmx512m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"]
        options += [f"-Dlog4j2.configurationFile={PEERS / 'log4j2.properties'}"]
        command = ["java", *options, "-cp", f"{os.environ['KAFKA_JARS']}/*", main, *map(str, arguments)]
        log_path = self.directory / main
        with log_path.open("ab") as log:
            process = subprocess.Popen(command, stdout=log, stderr=log)
        self.started.append((log_path, process))
        return process

    def wait_until(self, description: str, condition: Callable[[], bool]) -> None:
        """Waits for a condition. Fails on a timeout, or if the most recently started process exits."""
        deadline = time.monotonic() + 120
        log_path, process = self.started[-1]
        while not condition():
            can_wait = process.poll() is None and time.monotonic() < deadline
            assert can_wait, f"in vain: {description}\n{log_path.read_text()[-8000:]}"
            time.sleep(0.2)

    def stop(self) -> None:
        for _, process in self.started:
            process.kill()
            process.wait()
