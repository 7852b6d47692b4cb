"""Chooses the scenarios to run in a limited time."""

import hashlib
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace

from .budgets import Budget
from .execute import run_steps
from .history import Record
from .results import Result
from .steps import Step, with_needs

SEED = 24
# A scenario that has waited for this many rotations ranks with the affected ones, which could otherwise fill every run.
MAX_DEFERRALS = 3
# A scenario fails once it exceeds its budget by this much, so a hang ends with a summary by minute 85 of CI's 90.
MAX_OVERRUN_SECONDS = 20 * 60


def by_priority(
    scenarios: Sequence[Step], records: Mapping[str, Record], affected: Collection[str], commit: bytes
) -> list[Step]:
    """Sorts failed scenarios first, then affected ones, then the rest; each group from the least recent pass."""

    def priority(scenario: Step) -> tuple[bool, bool, float, bytes]:
        record = records[scenario.name]
        is_due = scenario.name in affected or record.deferrals >= MAX_DEFERRALS
        # Machines without a history take another sample at each commit.
        tiebreaker = hashlib.sha256(commit + scenario.name.encode()).digest()
        return not record.failed, not is_due, record.passed_at, tiebreaker

    return sorted(scenarios, key=priority)


def expected_seconds(budget: Budget, record: Record) -> float:
    # The limit keeps one slow run, such as on a suspended machine, from excluding a scenario for good.
    return max(budget.elapsed, min(record.seconds, MAX_OVERRUN_SECONDS))


def with_timeout(scenario: Step, budget: Budget) -> Step:
    return replace(scenario, timeout_seconds=budget.elapsed + MAX_OVERRUN_SECONDS)


def run_those_that_fit(
    queue: Sequence[Step], fits: Callable[[Step], bool], run: Callable[[Step], Result]
) -> tuple[list[Result], list[str]]:
    """Returns the results of the steps that ran, and the names of the scenarios that did not fit."""
    results: dict[str, Result] = {}
    deferred = []

    def run_once(steps: Sequence[Step]) -> None:
        for result in run_steps(with_needs(steps), lambda step: results.get(step.name) or run(step)):
            results[result.step] = result

    for scenario in queue:
        if fits(scenario):
            run_once(scenario.needs)
        # The builds may have used up the time.
        if fits(scenario):
            seed = f"export MERIDIAN_SEED={SEED}\n" if scenario.random_seed else ""
            run_once([replace(scenario, command=seed + scenario.command)])
        else:
            deferred.append(scenario.name)
    return list(results.values()), deferred
