"""Stores the latest result of each step on this machine, in one JSON file per step."""

import json
import time
from collections import defaultdict
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from .results import Outcome, Result, succeeded


@dataclass(frozen=True)
class Record:
    passed_commit: str = ""
    passed_at: float = 0.0
    """Unix time of the last pass, or zero."""
    seconds: float = 0.0
    """Elapsed time of the last pass."""
    cpu_seconds: float = 0.0
    failed: bool = False
    """Whether the step has failed since its last pass."""
    deferrals: int = 0
    """Number of rotations that have had no time for the step since its last pass."""

    def after(self, result: Result, commit: str, now: float, allow_skips: bool = True) -> Record:
        if succeeded([result], allow_skips=False):
            return Record(commit, now, result.seconds, result.cpu_seconds)
        failed = result.outcome is Outcome.FAILED or (bool(result.skips) and not allow_skips)
        return replace(self, failed=self.failed or failed)

    def deferred(self) -> Record:
        return replace(self, deferrals=self.deferrals + 1)

    def describe(self) -> str:
        failure = "FAILED in its last run; " if self.failed else ""
        if not self.passed_at:
            return f"{failure}no pass recorded"
        date = time.strftime("%Y-%m-%d", time.localtime(self.passed_at))
        times = f"{self.seconds:.0f} s ({self.cpu_seconds:.0f} s of CPU time)"
        return f"{failure}last passed on {date} at {self.passed_commit[:9]}, in {times}"


def read_record(file: Path) -> Record:
    """A missing or damaged record counts as no pass, which only makes the step run sooner."""
    try:
        return Record(**json.loads(file.read_text()))
    except FileNotFoundError, TypeError, ValueError:
        return Record()


@dataclass(frozen=True)
class History:
    folder: Path

    def read(self) -> defaultdict[str, Record]:
        return defaultdict(Record, {file.stem: read_record(file) for file in self.folder.glob("*.json")})

    def update(self, step: str, change: Callable[[Record], Record]) -> None:
        self.folder.mkdir(parents=True, exist_ok=True)
        file = self.folder / f"{step}.json"
        file.write_text(json.dumps(asdict(change(read_record(file)))))
