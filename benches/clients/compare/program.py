"""Builds and runs a language's benchmark program, and verifies its output."""

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from .node import isolated_environment
from .workload import BenchmarkError, TimeLimitError, Workload

SDK_DIRECTORY = Path(__file__).resolve().parents[3] / "services" / "sdk"
MAXRSS_UNIT_BYTES = 1 if sys.platform == "darwin" else 1024


@dataclass(frozen=True)
class Measurement:
    events_per_second: float
    peak_memory_bytes: int


def build(language: str) -> list[str]:
    """Builds the program and returns its command line."""
    script = SDK_DIRECTORY / language / "test.sh"
    result = subprocess.run([script, "bench"], stdout=subprocess.PIPE, text=True)
    last_line = result.stdout.rstrip().rpartition("\n")[2]
    if result.returncode != 0 or not last_line.startswith('["'):
        raise BenchmarkError(f"`{script} bench` did not print a command line:\n{result.stdout}")
    return list(json.loads(last_line))


def measure(command: Sequence[str], workload: Workload, deadline: float) -> Measurement:
    """Runs `command` with the workload's arguments. `deadline` is a value of `time.monotonic()`."""
    output, peak_memory = _run([*command, str(workload.warmup), str(workload.events)], deadline)
    return Measurement(verified_rate(output, workload), peak_memory)


def verified_rate(output: str, workload: Workload) -> float:
    """Returns the events per second in a program's output, unless its totals show lost or repeated events."""
    # Runtimes and profilers can print their own lines.
    lines = [line for line in output.splitlines() if line.startswith("{") and '"checksum"' in line]
    if len(lines) != 1:
        raise BenchmarkError(f"expected one JSON result from the program, but it printed:\n{output}")
    result = json.loads(lines[0])
    for name, expected in workload.expected_totals().items():
        if result.get(name) != expected:
            raise BenchmarkError(f'the program reported "{name}": {result.get(name)}, expected {expected}')
    return workload.events / float(result["seconds"])


def _run(command: Sequence[str], deadline: float) -> tuple[str, int]:
    """Returns the command's stdout and its peak resident memory in bytes."""
    with tempfile.TemporaryFile("w+") as stdout:
        # A process group of its own lets a timeout also stop a profiler's child.
        process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=stdout, env=isolated_environment(), start_new_session=True
        )
        try:
            # Unlike Popen.wait, wait4 returns the resource usage of this one child.
            while (waited := os.wait4(process.pid, os.WNOHANG))[0] == 0:
                if time.monotonic() > deadline:
                    raise TimeLimitError("the program exceeded the time limit; use a release build and an idle machine")
                time.sleep(0.05)
        except BaseException:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            raise
        _, status, usage = waited
        process.returncode = os.waitstatus_to_exitcode(status)
        if process.returncode != 0:
            raise BenchmarkError(f"the program exited with status {process.returncode}")
        stdout.seek(0)
        return stdout.read(), usage.ru_maxrss * MAXRSS_UNIT_BYTES
