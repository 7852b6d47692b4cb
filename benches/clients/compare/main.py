"""Parses the command line, and runs the trials or the profilers of each language."""

import argparse
import os
import signal
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from . import program, report
from .node import Node, running_node
from .profilers import PROFILERS, summarise
from .workload import CLIENTS, LANGUAGES, OPERATIONS, SMOKE_WORKLOAD, TRIALS, BenchmarkError, Language, Workload

# Leaves time to stop the last node within four minutes. Builds are not counted.
TIME_LIMIT_SECONDS = 225


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="run.sh", description="Compares each Meridian client with its language's Kafka client, on one node."
    )
    names = [language.name for language in LANGUAGES]
    parser.add_argument("--only", action="append", choices=names, help="run only this language; repeatable")
    parser.add_argument("--smoke", action="store_true", help="run one tiny trial, to check that the programs work")
    parser.add_argument("--profile", type=Path, metavar="DIR", help="write profiles of the Meridian clients instead")
    parser.add_argument("--data", type=Path, metavar="DIR", help="existing directory for the node's temporary data")
    arguments = parser.parse_args()
    if "MERIDIAN_BIN" not in os.environ:
        parser.error("MERIDIAN_BIN is not set: set it to a release build of meridian")
    return arguments


def run_trials(node: Node, command: Sequence[str], workload: Workload, count: int, end: float) -> list[report.Trial]:
    """Runs `count` trials, or fewer if the next one would probably not finish before the monotonic time `end`."""
    trials: list[report.Trial] = []
    for number in range(count):
        start = time.monotonic()
        clients = CLIENTS if number % 2 == 0 else CLIENTS[::-1]
        streams = {client: f"{client}-{number}" for client in clients}
        for stream in streams.values():
            node.create_stream(stream)
        trial: report.Trial = {}
        for operation in OPERATIONS:
            for client in clients:
                print(f"  trial {number + 1}, {client} {operation}", file=sys.stderr)
                arguments = [client, operation, node.addresses[client], streams[client]]
                trial[client, operation] = program.measure([*command, *arguments], workload, end)
        trials.append(trial)
        now = time.monotonic()
        if now + 1.25 * (now - start) > end:
            break
    return trials


def write_profiles(
    node: Node, language: Language, command: Sequence[str], workload: Workload, directory: Path, end: float
) -> None:
    profiler = PROFILERS[language.name]
    directory.mkdir(parents=True, exist_ok=True)
    node.create_stream("profile")
    for operation in OPERATIONS:
        with tempfile.TemporaryDirectory() as temporary:
            recording = Path(temporary, "recording.jfr" if language.name == "java" else "recording")
            arguments = ["meridian", operation, node.addresses["meridian"], "profile"]
            program.measure(profiler.wrap([*command, *arguments], recording), workload, end)
            summary = summarise(f"Meridian {language.name} client, {operation}", profiler.read(recording))
        path = directory / f"{language.name}-{operation}.txt"
        path.write_text(summary)
        print(path)


def main() -> None:
    arguments = parse_arguments()
    # Unwinding stops the node and removes its data.
    for signal_number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(signal_number, lambda number, _frame: sys.exit(128 + number))
    binary = os.environ["MERIDIAN_BIN"]
    languages = [language for language in LANGUAGES if not arguments.only or language.name in arguments.only]
    try:
        commands = {language: program.build(language.name) for language in languages}
    except (BenchmarkError, OSError) as error:
        sys.exit(f"error: {error}")

    rows: list[str] = []
    failed: list[str] = []
    deadline = time.monotonic() + TIME_LIMIT_SECONDS
    for index, (language, command) in enumerate(commands.items()):
        print(language.name, file=sys.stderr)
        workload, count = (SMOKE_WORKLOAD, 1) if arguments.smoke else (language.workload, TRIALS)
        # Each language gets an equal share of the remaining time.
        now = time.monotonic()
        end = now + (deadline - now) / (len(commands) - index)
        try:
            # A new node for each language bounds the disk use without deleting streams during a measurement.
            with running_node(binary, arguments.data) as node:
                if arguments.profile:
                    write_profiles(node, language, command, workload, arguments.profile, end)
                else:
                    trials = run_trials(node, command, workload, count, end)
                    rows += report.rows(language, trials, with_verdicts=not arguments.smoke)
        except (BenchmarkError, OSError) as error:
            print(f"error: {language.name}: {error}", file=sys.stderr)
            failed.append(language.name)
    if rows:
        print(report.HEADER, *rows, sep="\n")
    if failed:
        sys.exit(f"error: no result for {', '.join(failed)}")
