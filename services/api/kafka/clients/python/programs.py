"""Starts Kafka's Java programs from the jars in $KAFKA_JARS, and waits for their effects."""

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


def java_command(main: str, class_path: str | None = None) -> list[str]:
    options = ["-Xmx512m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"]
    options += [f"-Dlog4j2.configurationFile={PEERS / 'log4j2.properties'}"]
    options += ["-Dorg.slf4j.simpleLogger.showDateTime=true"]
    return ["java", *options, "-cp", class_path or f"{os.environ['KAFKA_JARS']}/*", main]


class Programs:
    """The processes of one test. Each logs to a file in the test's directory."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.started: list[tuple[Path, subprocess.Popen[bytes]]] = []

    def start(self, main: str, *arguments: str | Path) -> subprocess.Popen[bytes]:
        return self.run(main, [*java_command(main), *map(str, arguments)])

    def run(self, log_name: str, command: list[str]) -> subprocess.Popen[bytes]:
        log_path = self.directory / log_name
        with log_path.open("ab") as log:
            process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=log, stderr=log)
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
