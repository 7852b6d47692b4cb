"""Runs a benchmark program under its runtime's sampling profiler, and summarises the samples as text."""

import json
import os
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from .workload import BenchmarkError

PY_SPY = "py-spy==0.4.4"
REPORTED_FUNCTIONS = 20

Sample = tuple[Sequence[str], int]
"""A stack, innermost function first, and the number of times that it was seen."""


@dataclass(frozen=True)
class Profiler:
    wrap: Callable[[Sequence[str], Path], list[str]]
    """Extends a command line so that it writes a recording to the path."""
    read: Callable[[Path], Iterable[Sample]]


def summarise(title: str, samples: Iterable[Sample]) -> str:
    own: Counter[str] = Counter()
    inclusive: Counter[str] = Counter()
    for stack, count in samples:
        if stack and count:
            own[stack[0]] += count
            inclusive.update(dict.fromkeys(stack, count))
    total = own.total()
    lines = [f"{title}: {total} samples, including start-up and warm-up"]
    for heading, counts in (("Own time", own), ("Time including callees", inclusive)):
        lines += ["", heading]
        lines += [f"{count / total:7.1%}  {name}" for name, count in counts.most_common(REPORTED_FUNCTIONS)]
    return "\n".join(lines) + "\n"


def _install_py_spy() -> Path:
    venv = Path(os.environ["MERIDIAN_BUILD"], PY_SPY.replace("==", "-"))
    py_spy = venv / "bin" / "py-spy"
    if not py_spy.exists():
        install = [str(venv / "bin" / "pip"), "install", "--quiet", "--disable-pip-version-check", PY_SPY]
        if subprocess.call([sys.executable, "-m", "venv", "--clear", str(venv)]) or subprocess.call(install):
            raise BenchmarkError(f"cannot install {PY_SPY} in {venv}")
    return py_spy


def _wrap_python(command: Sequence[str], recording: Path) -> list[str]:
    options = ["--function", "--format", "raw", "--output", str(recording)]
    return [str(_install_py_spy()), "record", *options, "--", *command]


def _read_python(recording: Path) -> Iterator[Sample]:
    for line in recording.read_text().splitlines():
        stack, _, count = line.rpartition(" ")
        yield [frame for frame in reversed(stack.split(";")) if frame], int(count)


def _wrap_node(command: Sequence[str], recording: Path) -> list[str]:
    options = ["--cpu-prof", f"--cpu-prof-dir={recording.parent}", f"--cpu-prof-name={recording.name}"]
    return [command[0], *options, *command[1:]]


def _read_node(recording: Path) -> Iterator[Sample]:
    profile = json.loads(recording.read_text())
    frames = {node["id"]: node["callFrame"] for node in profile["nodes"]}
    parents = {child: node["id"] for node in profile["nodes"] for child in node.get("children", ())}
    for node_id, count in Counter(profile["samples"]).items():
        stack = []
        while node_id in parents:
            frame = frames[node_id]
            location = f" ({frame['url'].rpartition('/')[2]}:{frame['lineNumber'] + 1})" if frame["url"] else ""
            stack.append((frame["functionName"] or "(anonymous)") + location)
            node_id = parents[node_id]
        yield stack, count


def _wrap_java(command: Sequence[str], recording: Path) -> list[str]:
    return [command[0], f"-XX:StartFlightRecording=settings=profile,filename={recording}", *command[1:]]


def _read_java(recording: Path) -> Iterator[Sample]:
    options = ["--json", "--events", "jdk.ExecutionSample", "--stack-depth", "64"]
    printed = subprocess.run(["jfr", "print", *options, str(recording)], stdout=subprocess.PIPE)
    if printed.returncode != 0:
        raise BenchmarkError(f"`jfr print` cannot read {recording}")
    for event in json.loads(printed.stdout)["recording"]["events"]:
        methods = [frame["method"] for frame in (event["values"]["stackTrace"] or {}).get("frames", ())]
        yield [f"{method['type']['name'].replace('/', '.')}.{method['name']}" for method in methods], 1


PROFILERS = {
    "python": Profiler(_wrap_python, _read_python),
    "typescript": Profiler(_wrap_node, _read_node),
    "java": Profiler(_wrap_java, _read_java),
}
