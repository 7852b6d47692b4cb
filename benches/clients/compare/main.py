"""Parses the command line, and runs the trials and the profiler of each language."""

import argparse
import os
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from . import program
from .node import running_node
from .profilers import PROFILERS, summarise
from .report import Report, Trial, describe_conditions, rows
from .workload import (
    CLIENTS,
    LANGUAGES,
    OPERATIONS,
    SMOKE_WORKLOAD,
    TRIALS,
    BenchmarkError,
    Language,
    TimeLimitError,
    Workload,
)

# Leaves time to check that the programs are built, and to stop the last node, within six minutes.
TIME_LIMIT_SECONDS = 325
# The part of a language's time that is reserved for its profiles.
PROFILE_SHARE = 0.3


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="run.sh", description="Compares each Meridian client with its language's Kafka client, on one node."
    )
    names = [language.name for language in LANGUAGES]
    parser.add_argument("--only", action="append", choices=names, help="run only this language; repeatable")
    parser.add_argument("--smoke", action="store_true", help="run one tiny trial, to check that the programs work")
    parser.add_argument("--profile", action="store_true", help="also profile the TypeScript and Java clients")
    parser.add_argument("--out", type=Path, metavar="FILE", help="also write the report to this file")
    parser.add_argument("--data", type=Path, metavar="DIR", help="existing directory for the node's temporary data")
    arguments = parser.parse_args()
    if not os.access(os.environ.get("MERIDIAN_BIN", ""), os.X_OK):
        parser.error("MERIDIAN_BIN is not the path of an executable: set it to a release build of meridian")
    for option, directory in (("--out", arguments.out and arguments.out.parent), ("--data", arguments.data)):
        if directory and not directory.is_dir():
            parser.error(f"{option}: the directory {directory} does not exist")
    return arguments


@dataclass(frozen=True)
class Benchmark:
    """Runs one language's program. Each `deadline` is a value of `time.monotonic()`."""

    language: Language
    command: Sequence[str]
    workload: Workload
    binary: str
    data: Path | None

    def trial(self, number: int, deadline: float) -> Trial:
        clients = CLIENTS if number % 2 == 0 else CLIENTS[::-1]
        trial: Trial = {}
        # A new node for each trial bounds the disk use without deleting streams during a measurement.
        with running_node(self.binary, self.data) as node:
            for client in clients:
                node.create_stream(client)
            for operation in OPERATIONS:
                for client in clients:
                    print(f"{self.language.name}, trial {number + 1}: {client} {operation}", file=sys.stderr)
                    command = [*self.command, client, operation, node.addresses[client], client]
                    trial[client, operation] = program.measure(command, self.workload, deadline)
        return trial

    def profiles(self, deadline: float) -> Iterator[str]:
        name = self.language.name
        with running_node(self.binary, self.data) as node, tempfile.TemporaryDirectory() as temporary:
            node.create_stream("profile")
            for operation in OPERATIONS:
                print(f"{name}, profile: meridian {operation}", file=sys.stderr)
                # `jfr print` requires this suffix, and the other profilers ignore it.
                recording = Path(temporary, f"{operation}.jfr")
                command = [*self.command, "meridian", operation, node.addresses["meridian"], "profile"]
                program.measure(PROFILERS[name].wrap(command, recording), self.workload, deadline)
                yield summarise(f"Meridian {name} client, {operation}", PROFILERS[name].read(recording))


def run_trials(run_trial: Callable[[int, float], Trial], count: int, target: float, deadline: float) -> list[Trial]:
    """Runs `count` trials, or fewer if the next one would not finish by `target`. Stops a program at `deadline`."""
    trials: list[Trial] = []
    for number in range(count):
        start = time.monotonic()
        try:
            trials.append(run_trial(number, deadline))
        except TimeLimitError:
            if not trials:
                raise
            break
        now = time.monotonic()
        if now + (now - start) > target:
            break
    return trials


def main() -> None:
    arguments = parse_arguments()
    # Unwinding stops the node and removes its data.
    for signal_number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(signal_number, lambda number, _frame: sys.exit(128 + number))
    binary = os.environ["MERIDIAN_BIN"]
    report = Report(describe_conditions(binary))
    errors: list[str] = []

    def record_error(language: Language, error: Exception) -> None:
        errors.append(f"error: {language.name}: {error}")
        report.notes.append(f"{language.name}: **incomplete**: {str(error).splitlines()[0]}")

    benchmarks = []
    for language in LANGUAGES:
        if not arguments.only or language.name in arguments.only:
            workload = SMOKE_WORKLOAD if arguments.smoke else language.workload
            try:
                benchmarks.append(Benchmark(language, program.build(language.name), workload, binary, arguments.data))
            except (BenchmarkError, OSError) as error:
                record_error(language, error)

    deadline = time.monotonic() + TIME_LIMIT_SECONDS
    for index, benchmark in enumerate(benchmarks):
        language, workload = benchmark.language, benchmark.workload
        profiled = language.always_profiled or arguments.profile
        # Each language gets an equal share of the remaining time. It can overrun that by half to finish a program.
        now = time.monotonic()
        share = (deadline - now) / (len(benchmarks) - index)
        target = now + share * (1 - PROFILE_SHARE if profiled else 1)
        cutoff = min(now + 1.5 * share, deadline)
        try:
            trials = run_trials(benchmark.trial, 1 if arguments.smoke else TRIALS, target, cutoff)
            report.rows += rows(language, trials, with_verdicts=not arguments.smoke)
            report.notes.append(
                f"{language.name}: {workload.events:,} events of 1 KiB per trial, after {workload.warmup:,} to warm up."
            )
            if profiled:
                report.profiles += benchmark.profiles(cutoff)
        except (BenchmarkError, OSError) as error:
            record_error(language, error)

    print(report.markdown(), end="")
    if arguments.out:
        arguments.out.write_text(report.markdown())
    if errors:
        sys.exit("\n".join(errors))
