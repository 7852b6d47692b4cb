"""Command line of the runner. The Makefile calls it from the repository root, and sets its environment."""

import argparse
import fcntl
import hashlib
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from . import steps
from .changes import Crate, affected_crates, crate_of, crates_from_metadata, has_doctest, matches
from .execute import INTERRUPTED, run_step, run_steps
from .results import Outcome, Result, succeeded, summary
from .steps import SLOW_SUITES, SUITES, Step

BUILD = Path(os.environ["MERIDIAN_BUILD"])
TARGET = Path(os.environ["CARGO_TARGET_DIR"])
LOGS = BUILD / "logs"
ALLOW_SKIPS = os.environ.get("CI") != "true"


def output_of(*command: str) -> bytes:
    finished = subprocess.run(command, stdout=subprocess.PIPE, check=False)
    if finished.returncode != 0:
        sys.exit(f"`{' '.join(command)}` failed: see its message above")
    return finished.stdout


def changed_files(base: str) -> list[str]:
    """Files that differ from commit `base`, including untracked ones."""
    names = output_of("git", "diff", "--name-only", "--no-renames", "-z", f"{base}^{{commit}}", "--")
    names += output_of("git", "ls-files", "--others", "--exclude-standard", "-z")
    return [os.fsdecode(name) for name in names.split(b"\0") if name]


def crates_with_doctests(crates: Sequence[Crate]) -> set[str]:
    names = output_of("git", "ls-files", "--cached", "--others", "--exclude-standard", "-z", "--", "*/src/*.rs")
    files = [Path(os.fsdecode(name)) for name in names.split(b"\0") if name]
    documented = [file for file in files if file.is_file() and has_doctest(file.read_text(errors="replace"))]
    return {crate.name for file in documented if (crate := crate_of(str(file), crates))}


def source_digest() -> str:
    """Identifies the working tree, and the variables that choose seeds and the binary."""
    digest = hashlib.sha256(output_of("git", "rev-parse", "HEAD^{tree}"))
    variables = sorted(item for item in os.environ.items() if item[0].startswith(("MERIDIAN_", "PROPTEST_")))
    digest.update(repr(variables).encode())
    for name in changed_files("HEAD"):
        digest.update(os.fsencode(name))
        if Path(name).is_file():
            digest.update(Path(name).read_bytes())
    return digest.hexdigest()


def progress_folder() -> Path:
    """Creates the folder where long runs on these sources record what has passed."""
    folder = BUILD / "test-full" / source_digest()
    folder.mkdir(parents=True, exist_ok=True)
    os.environ["PROGRESS_FOLDER"] = str(folder)
    return folder


def run_logged(step: Step) -> Result:
    return run_step(step, LOGS)


def run(plan: Sequence[Step], omitted: Sequence[str], run_one: Callable[[Step], Result] = run_logged) -> bool:
    LOGS.mkdir(parents=True, exist_ok=True)
    # Runs share the logs, the binary and the tests' temporary folder.
    with (BUILD / "runner.lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            print(f"Waiting for another run that uses {BUILD}", flush=True)
            fcntl.flock(lock, fcntl.LOCK_EX)
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            signal.signal(number, lambda *_: INTERRUPTED.set())
        # Tests leave gigabytes of node data in this directory.
        for leftover in (TARGET / "tmp").glob("*"):
            shutil.rmtree(leftover, ignore_errors=True)
        started = time.monotonic()
        results = run_steps(plan, run_one)
    print(summary(results, omitted, time.monotonic() - started))
    if INTERRUPTED.is_set():
        print("Interrupted")
    elif failed := [str(LOGS / f"{result.step}.log") for result in results if result.outcome is Outcome.FAILED]:
        print(f"FAILED: see {', '.join(failed)}")
    elif not ALLOW_SKIPS and any(result.skips for result in results):
        print("FAILED: nothing may be skipped in CI")
    return succeeded(results, ALLOW_SKIPS)


def suite_command(suites: Sequence[Step]) -> str:
    return f"make test-full SUITE={','.join(suite.name for suite in suites)}"


def check(base: str | None) -> bool:
    if base and subprocess.call(["git", "cat-file", "-e", f"{base}^{{commit}}"], stderr=subprocess.DEVNULL) != 0:
        sys.exit(f'cannot compare with "{base}": no such commit. Name one with `make check BASE=commit`.')
    files = changed_files(base or "HEAD")
    metadata = json.loads(output_of("cargo", "metadata", "--locked", "--no-deps", "--format-version", "1"))
    workspace = crates_from_metadata(metadata)
    crates = affected_crates(files, workspace)
    plan = steps.check_plan(files, crates, crates_with_doctests(workspace))
    if not plan and not base:
        print("No step covers an uncommitted change, so the last commit is checked.")
        return check("HEAD~1")
    print(
        f"Files changed since {base or 'HEAD'}: {len(files)}. Affected crates: {', '.join(sorted(crates)) or 'none'}."
    )
    omitted = ["the simulation, end-to-end tests and unaffected code: make test"]
    if suites := [suite for suite in SUITES if matches(files, suite.covers)]:
        omitted.append(f"suites that cover these files: {suite_command(suites)}")
    if not plan:
        print("Nothing was checked. To include earlier commits, run `make check BASE=commit`.")
    return run(plan, omitted)


def run_suites(names: Sequence[str]) -> bool:
    known = {suite.name: suite for suite in SUITES}
    if names == ["list"]:
        print("Part of make test:", *(suite.name for suite in steps.SHORT_SUITES))
        print("Slow suites:", *(suite.name for suite in SLOW_SUITES))
        return True
    if unknown := [name for name in names if name not in known]:
        sys.exit(f'unknown suite "{unknown[0]}": choose from {", ".join(known)}')
    progress_folder()
    return run(steps.with_needs(known[name] for name in names), ["everything else: make test-full"])


def test_full() -> bool:
    """Runs everything. Until a run succeeds, the next one omits the steps that have passed on the same sources."""
    progress = progress_folder()

    def run_and_record(step: Step) -> Result:
        result = run_logged(step)
        if succeeded([result], allow_skips=False) and source_digest() == progress.name:
            (progress / step.name).touch()
        return result

    everything = steps.with_needs([*steps.test_plan(), *SLOW_SUITES])
    plan = steps.with_needs(step for step in everything if not (progress / step.name).exists())
    omitted = [f"{step.name}: passed in an earlier run on the same sources" for step in everything if step not in plan]
    passed = run(plan, omitted, run_and_record)
    if passed:
        shutil.rmtree(progress.parent)
    return passed


def main() -> bool:
    parser = argparse.ArgumentParser(prog="runner")
    parser.add_argument("command", choices=["lint", "check", "test", "test-full"])
    parser.add_argument("--base", help="for check: the commit to compare with")
    parser.add_argument("--suite", help="for test-full: suites to run alone, separated by commas")
    args = parser.parse_args()

    # No traceback for Ctrl-C before the steps start.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    os.environ["PATH"] = f"{BUILD / 'cargo-tools/bin'}{os.pathsep}{os.environ['PATH']}"
    os.environ.setdefault("MERIDIAN_BIN", str(TARGET / "debug/meridian"))
    match args.command:
        case "lint":
            return run(steps.lint_plan(), ["tests: make test"])
        case "check":
            return check(args.base)
        case "test":
            return run(steps.test_plan(), [f"slow suites: {suite_command(SLOW_SUITES)}"])
        case _:
            return run_suites(args.suite.split(",")) if args.suite else test_full()


sys.exit(0 if main() else 1)
