"""Command line of the runner. The Makefile calls it from the repository root, and sets its environment."""

import argparse
import contextlib
import fcntl
import functools
import hashlib
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from . import plans, rotation
from .budgets import BUDGETS, over_budget
from .changes import Crate, affected_crates, crate_of, crates_from_metadata, has_doctest, matches
from .execute import INTERRUPTED, run_step, run_steps
from .history import History, Record
from .results import Outcome, Result, succeeded, summary
from .scenarios import GATE, MAY_SKIP_IN_CI, ON_DEMAND, ROTATION, SCENARIOS, select, suites_of
from .steps import BUILT_SEPARATELY, Step, with_needs

BUILD = Path(os.environ["MERIDIAN_BUILD"])
TARGET = Path(os.environ["CARGO_TARGET_DIR"])
LOGS = BUILD / "logs"
ALLOW_SKIPS = os.environ.get("CI") != "true"
# A local pass may depend on uncommitted changes or on another binary, so it does not count for CI.
HISTORY = History(BUILD / ("history" if ALLOW_SKIPS else "ci-history"))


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


def workspace_crates() -> list[Crate]:
    return crates_from_metadata(
        json.loads(output_of("cargo", "metadata", "--locked", "--no-deps", "--format-version", "1"))
    )


def crates_with_doctests() -> set[str]:
    """Rustdoc takes seconds even for a crate without doctests."""
    crates = [
        crate
        for crate in workspace_crates()
        if crate.name not in BUILT_SEPARATELY and Path(crate.folder, "src/lib.rs").exists()
    ]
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
    return folder


def is_commit(name: str) -> bool:
    return subprocess.call(["git", "cat-file", "-e", f"{name}^{{commit}}"], stderr=subprocess.DEVNULL) == 0


def allows_skips(step: str) -> bool:
    return ALLOW_SKIPS or step in MAY_SKIP_IN_CI


def run_logged(step: Step) -> Result:
    commit = output_of("git", "rev-parse", "HEAD").decode().strip()
    result = run_step(step, LOGS)
    HISTORY.update(step.name, lambda record: record.after(result, commit, time.time(), allows_skips(step.name)))
    return result


@contextlib.contextmanager
def exclusive_run() -> Iterator[None]:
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
        yield


def report(results: Sequence[Result], omitted: Sequence[str], started: float) -> bool:
    print(summary(results, omitted, over_budget(results, BUDGETS), time.monotonic() - started))
    if INTERRUPTED.is_set():
        print("Interrupted")
    elif failed := [str(LOGS / f"{result.step}.log") for result in results if result.outcome is Outcome.FAILED]:
        print(f"FAILED: see {', '.join(failed)}")
    elif skipped := [result.step for result in results if result.skips and not allows_skips(result.step)]:
        print(f"FAILED: {', '.join(skipped)} may skip nothing in CI")
    return all(succeeded([result], allows_skips(result.step)) for result in results) and not INTERRUPTED.is_set()


def run(plan: Sequence[Step], omitted: Sequence[str], run_one: Callable[[Step], Result] = run_logged) -> bool:
    with exclusive_run():
        started = time.monotonic()
        return report(run_steps(plan, run_one), omitted, started)


def check(base: str | None) -> bool:
    if base and not is_commit(base):
        sys.exit(f'cannot compare with "{base}": no such commit. Name one with `make check BASE=commit`.')
    files = changed_files(base or "HEAD")
    crates = affected_crates(files, workspace_crates())
    plan = plans.check_plan(files, crates, crates_with_doctests())
    if not plan and not base:
        print("No step covers an uncommitted change, so the last commit is checked.")
        return check("HEAD~1")
    print(
        f"Files changed since {base or 'HEAD'}: {len(files)}. Affected crates: {', '.join(sorted(crates)) or 'none'}."
    )
    omitted = ["the simulation, end-to-end tests and unaffected code: make test"]
    if suites := suites_of(scenario for scenario in SCENARIOS if matches(files, scenario.covers)):
        omitted.append(f"suites that cover these files: make test-full SUITE={','.join(suites)}")
    if not plan:
        print("Nothing was checked. To include earlier commits, run `make check BASE=commit`.")
    return run(plan, omitted)


def run_suites(names: Sequence[str]) -> bool:
    if names == ["list"]:
        records = HISTORY.read()
        for title, scenarios in (("Part of make test", GATE), ("In the rotation", ROTATION), ("On demand", ON_DEMAND)):
            print(title, *(f"  {step.name}: {records[step.name].describe()}" for step in scenarios), sep="\n")
        return True
    if unknown := [name for name in names if not select(name)]:
        sys.exit(f'unknown suite or scenario "{unknown[0]}": `make test-full SUITE=list` lists them')
    return run(with_needs(step for name in names for step in select(name)), ["everything else: make test-full"])


@functools.cache
def changed_since_pass(passed_commit: str) -> list[str]:
    """Falls back to the changes of the recent commits if the pass is unknown."""
    return changed_files(next((base for base in (passed_commit, "HEAD~20") if base and is_commit(base)), "HEAD"))


def rotate(minutes: int) -> bool:
    if missing := [scenario.name for scenario in ROTATION if scenario.name not in BUDGETS]:
        sys.exit(f'scenario "{missing[0]}" has no budget: add one to infra/runner/budgets.py')
    with exclusive_run():
        started = time.monotonic()
        records = HISTORY.read()
        affected = {
            step.name for step in ROTATION if matches(changed_since_pass(records[step.name].passed_commit), step.covers)
        }
        scenarios = [rotation.with_timeout(scenario, BUDGETS[scenario.name]) for scenario in ROTATION]
        queue = rotation.by_priority(scenarios, records, affected, output_of("git", "rev-parse", "HEAD"))
        seconds = {step.name: rotation.expected_seconds(BUDGETS[step.name], records[step.name]) for step in ROTATION}

        def fits(scenario: Step) -> bool:
            return not INTERRUPTED.is_set() and time.monotonic() + seconds[scenario.name] <= started + minutes * 60

        results, deferred = rotation.run_those_that_fit(queue, fits, run_logged)
        for name in deferred:
            HISTORY.update(name, Record.deferred)
        # A known failure must not pass for lack of time.
        results += [Result(name, Outcome.NOT_RUN) for name in deferred if records[name].failed]
        omitted = [f"{name}: no time for its {seconds[name]:.0f} s; {records[name].describe()}" for name in deferred]
        return report(results, omitted, started)


def test_full() -> bool:
    """Runs everything. Until a run succeeds, the next one omits the steps that have passed on the same sources."""
    progress = progress_folder()

    def run_and_record(step: Step) -> Result:
        result = run_logged(step)
        if succeeded([result], allow_skips=False) and source_digest() == progress.name:
            (progress / step.name).touch()
        return result

    everything = with_needs([*plans.test_plan(crates_with_doctests()), *SCENARIOS])
    plan = with_needs(step for step in everything if not (progress / step.name).exists())
    omitted = [f"{step.name}: passed in an earlier run on the same sources" for step in everything if step not in plan]
    passed = run(plan, omitted, run_and_record)
    if passed:
        shutil.rmtree(progress.parent)
    return passed


def main() -> bool:
    parser = argparse.ArgumentParser(prog="runner")
    parser.add_argument("command", choices=["lint", "check", "test", "rotation", "test-full"])
    parser.add_argument("--base", help="for check: the commit to compare with")
    parser.add_argument("--suite", help="for test-full: suites to run alone, separated by commas")
    parser.add_argument("--minutes", type=int, default=30, help="for rotation: the time available")
    args = parser.parse_args()

    # No traceback for Ctrl-C before the steps start.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    os.environ["PATH"] = f"{BUILD / 'cargo-tools/bin'}{os.pathsep}{os.environ['PATH']}"
    os.environ.setdefault("MERIDIAN_BIN", str(TARGET / "debug/meridian"))
    match args.command:
        case "lint":
            return run(plans.lint_plan(), ["tests: make test"])
        case "check":
            return check(args.base)
        case "test":
            return run(
                plans.test_plan(crates_with_doctests()), ["the other scenarios: make rotation, or make test-full"]
            )
        case "rotation":
            return rotate(args.minutes)
        case _:
            return run_suites(args.suite.split(",")) if args.suite else test_full()


sys.exit(0 if main() else 1)
