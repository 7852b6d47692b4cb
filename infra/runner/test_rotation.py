import re
import tempfile
import unittest
from collections import defaultdict
from pathlib import Path

from . import plans, rotation
from .budgets import BUDGETS, Budget, over_budget
from .history import History, Record
from .results import Outcome, Result
from .scenarios import MAY_SKIP_IN_CI, SCENARIOS, SLOW
from .steps import Step, with_needs


def order(names, records, affected=(), commit=b""):
    queue = rotation.by_priority([Step(name, "") for name in names], defaultdict(Record, records), affected, commit)
    return [scenario.name for scenario in queue]


class PriorityTest(unittest.TestCase):
    def test_failed_then_affected_then_least_recently_passed(self):
        records = {
            "recent": Record(passed_at=2),
            "old": Record(passed_at=1),
            "never": Record(),
            "affected": Record(passed_at=3),
            "failed": Record(passed_at=4, failed=True),
        }
        self.assertEqual(order(records, records, ["affected"]), ["failed", "affected", "never", "old", "recent"])

    def test_without_a_history_the_commit_decides(self):
        self.assertEqual({order("abcd", {}, commit=bytes([commit]))[0] for commit in range(30)}, set("abcd"))

    def test_scenarios_that_are_always_affected_do_not_starve_the_others(self):
        records = dict.fromkeys("abcdef", Record())
        for now in range(1, 50):
            for position, name in enumerate(order(records, records, affected="abc")):
                record = records[name]
                records[name] = (
                    record.after(Result(name, Outcome.PASSED), "", now) if position < 2 else record.deferred()
                )
                self.assertLessEqual(records[name].deferrals, rotation.MAX_DEFERRALS + 2)


class DeadlineTest(unittest.TestCase):
    def rotate(self, queue, seconds, available, failing=()):
        ran = []

        def run(step):
            ran.append(step)
            return Result(step.name, Outcome.FAILED if step.name in failing else Outcome.PASSED)

        def fits(scenario):
            return sum(seconds[step.name] for step in [*ran, scenario]) <= available

        return ran, *rotation.run_those_that_fit(queue, fits, run)

    def test_a_short_scenario_runs_after_a_long_one_is_deferred_and_builds_count_once(self):
        queue = [Step(name, "", needs=[Step("build", "")]) for name in "abcd"]
        ran, _, deferred = self.rotate(queue, {"build": 3, "a": 8, "b": 5, "c": 3, "d": 2}, available=10)
        self.assertEqual(([step.name for step in ran], deferred), (["build", "b", "d"], ["a", "c"]))

    def test_failures_are_reported_and_do_not_stop_the_rotation(self):
        queue = [Step("a", "", needs=[Step("build", "")]), Step("b", ""), Step("c", "")]
        _, results, _ = self.rotate(queue, defaultdict(int), available=1, failing=["build", "b"])
        self.assertEqual([result.outcome.name for result in results], ["FAILED", "NOT_RUN", "FAILED", "PASSED"])

    def test_only_random_seeds_are_fixed(self):
        ran, _, _ = self.rotate([Step("a", "a", random_seed=True), Step("b", "b")], defaultdict(int), available=1)
        self.assertEqual([step.command for step in ran], [f"export MERIDIAN_SEED={rotation.SEED}\na", "b"])

    def test_a_slower_machine_expects_its_own_time(self):
        expected = [rotation.expected_seconds(Budget(1, 60), Record(seconds=last)) for last in (0, 90, 1e6)]
        self.assertEqual(expected, [60, 90, rotation.MAX_OVERRUN_SECONDS])

    def test_a_long_scenario_needs_its_whole_budget_and_gets_a_later_timeout(self):
        self.assertEqual(rotation.expected_seconds(Budget(1, 4000), Record(seconds=90)), 4000)
        queue = [rotation.with_timeout(Step("a", ""), Budget(1, 4000))]
        ran, _, _ = self.rotate(queue, defaultdict(int), available=1)
        self.assertEqual([step.timeout_seconds for step in ran], [4000 + rotation.MAX_OVERRUN_SECONDS])

    def test_every_scenario_that_reads_the_seed_gets_the_fixed_one(self):
        readers = [step for step in SLOW if re.search("MERIDIAN_SEED|RANDOM", step.command)]
        self.assertEqual({step.random_seed for step in readers}, {True})


class HistoryTest(unittest.TestCase):
    def test_only_a_complete_pass_clears_a_failure(self):
        failed = Record("old", 1).after(Result("a", Outcome.FAILED), "new", 2)
        self.assertEqual(failed, Record("old", 1, failed=True))
        for result in (Result("a", Outcome.INTERRUPTED), Result("a", Outcome.PASSED, skips=["no Java"])):
            self.assertEqual(failed.after(result, "new", 3), failed)
        self.assertEqual(failed.after(Result("a", Outcome.PASSED, 5, cpu_seconds=7), "new", 3), Record("new", 3, 5, 7))

    def test_a_forbidden_skip_is_a_failure(self):
        skipped = Result("a", Outcome.PASSED, skips=["no Java"])
        self.assertEqual([Record().after(skipped, "", 1, allowed).failed for allowed in (True, False)], [False, True])

    def test_records_are_stored_and_a_damaged_one_is_ignored(self):
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "damaged.json").write_text('{"passed_')
            for _ in range(2):
                History(Path(folder)).update("a:0.1.0", Record.deferred)
            self.assertEqual(History(Path(folder)).read(), {"a:0.1.0": Record(deferrals=2), "damaged": Record()})


class BudgetsTest(unittest.TestCase):
    def test_lists_the_times_that_exceed_their_budget(self):
        results = [Result(name, Outcome.PASSED, 30, cpu_seconds=20) for name in "abcd"]
        self.assertEqual(
            over_budget(results, {"a": Budget(10), "b": Budget(20, 25), "c": Budget(20, 30)}),
            ["a: 20 s of CPU time; the budget is 10 s", "b: 30 s of elapsed time; the budget is 25 s"],
        )

    def test_every_step_of_ci_has_a_budget(self):
        self.assertCountEqual(BUDGETS, [step.name for step in with_needs([*plans.test_plan(["sdk"]), *SLOW])])
        self.assertEqual([step.name for step in SCENARIOS if not BUDGETS[step.name].elapsed], [])

    def test_contributing_lists_the_scenarios_that_take_over_12_minutes_or_may_skip(self):
        section = Path("CONTRIBUTING.md").read_text().split("### The rotation")[1].split("\n#")[0]
        first_column = "".join(re.findall(r"^\|[^|]*", section, re.MULTILINE))
        long_scenarios = {step.name for step in SCENARIOS if BUDGETS[step.name].elapsed > 12 * 60}
        self.assertCountEqual(re.findall(r"`(.*?)`", first_column), long_scenarios | MAY_SKIP_IN_CI)
        self.assertLessEqual(MAY_SKIP_IN_CI, {step.name for step in SLOW})

    def test_the_budgets_of_make_test_fit_into_20_minutes(self):
        seconds = sum(BUDGETS[step.name].elapsed for step in plans.test_plan(["sdk"]))
        self.assertLessEqual(seconds, 20 * 60, "move a scenario from GATE to SLOW, or make tests faster")
