"""Starts programs of Kafka's from the jars in $KAFKA_JARS, and waits for what they do."""

from __future__ import annotations

import os
import socket
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

ROOT = Path(__file__).resolve().parents[4]
PEERS = ROOT / "benches/peers/kafka"


def free_address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return f"127.0.0.1:{server.getsockname()[1]}"


def settings(name: str, places: dict[str, str]) -> str:
    """The settings that the benchmark has for a program, with their blanks filled in."""
    text = (PEERS / f"{name}.properties").read_text()
    for blank, value in places.items():
        text = text.replace(f"@{blank}@", value)
    return text


class Programs:
    """Those of one test. What each says is in a file of its name."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.started: list[tuple[Path, subprocess.Popen[bytes]]] = []

    def start(self, main: str, *arguments: str | Path) -> subprocess.Popen[bytes]:
        options = ["-Xmx512m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"]
        options += [f"-Dlog4j2.configurationFile={PEERS / 'log4j2.properties'}"]
        command = ["java", *options, "-cp", f"{os.environ['KAFKA_JARS']}/*", main, *map(str, arguments)]
        said = self.folder / main
        with said.open("ab") as log:
            process = subprocess.Popen(command, stdout=log, stderr=log)
        self.started.append((said, process))
        return process

    def until(self, what: str, is_so: Callable[[], bool]) -> None:
        """Waits for something that the program does which was started last."""
        deadline = time.monotonic() + 120
        said, process = self.started[-1]
        while not is_so():
            is_at_work = process.poll() is None and time.monotonic() < deadline
            assert is_at_work, f"in vain: {what}\n{said.read_text()[-8000:]}"
            time.sleep(0.2)

    def end(self) -> None:
        for _, process in self.started:
            process.kill()
            process.wait()
