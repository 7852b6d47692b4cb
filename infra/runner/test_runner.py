import contextlib
import io
import re
import subprocess
import tempfile
import threading
import unittest
from pathlib import Path

from . import changes, plans, scenarios, steps
from .changes import Crate, affected_crates
from .execute import INTERRUPTED, run_step, run_steps
from .results import Outcome, Result, failure_excerpt, parse_junit, succeeded, summary
from .steps import Lane, Step

CRATES = [
    Crate("meridian-wire", "services/common/wire", frozenset()),
    Crate("storage", "services/log/storage", frozenset({"bytes"})),
    Crate("gateway", "services/api/gateway", frozenset({"storage", "meridian-wire"})),
    Crate("node", "services/node", frozenset({"gateway"})),
    Crate("chaos", "chaos", frozenset()),
    Crate("sim", "chaos/sim", frozenset({"storage"})),
]

JUNIT = """<testsuites><testsuite>
<testcase classname="a" name="quick" time="0.5"><system-err>SKIPPED: quick: needs root</system-err></testcase>
<testcase classname="a" name="slow" time="12.5"><failure/></testcase>
</testsuite></testsuites>"""


def affected(*files):
    return affected_crates(files, CRATES) - changes.EXTRA_TEST_INPUTS.keys()


def names(plan):
    return [step.name for step in plan]


class ChangesTest(unittest.TestCase):
    def test_a_change_affects_all_dependents(self):
        self.assertEqual(affected("services/log/storage/src/lib.rs"), {"storage", "gateway", "node", "sim"})

    def test_a_change_to_integration_tests_affects_no_dependent(self):
        self.assertEqual(affected("services/log/storage/tests/storage/main.rs"), {"storage"})

    def test_a_file_belongs_to_the_innermost_crate(self):
        self.assertEqual(affected("chaos/sim/src/lib.rs"), {"sim"})

    def test_files_outside_crates(self):
        self.assertEqual(affected("proto/meridian/v1/events.proto"), {"meridian-wire", "gateway", "node"})
        self.assertEqual(affected("Cargo.lock"), {crate.name for crate in CRATES})
        self.assertEqual(affected("services/storage-notes.md"), set())

    def test_only_code_blocks_that_are_not_text_are_doctests(self):
        diagram = "//! ```text\n//! a -> b\n//! ```\n"
        self.assertFalse(changes.has_doctest(diagram))
        self.assertTrue(changes.has_doctest(diagram + "    /// ```\n    /// run();\n    /// ```\n"))
        self.assertTrue(changes.has_doctest("/// ```no_run\n/// run();\n/// ```\n"))
        self.assertTrue(changes.has_doctest('#![doc = include_str!("../README.md")]'))


class PlansTest(unittest.TestCase):
    def test_check_runs_doctests_only_of_affected_crates_that_have_some(self):
        self.assertNotIn("doctests", names(plans.check_plan([], ["gateway"], ["sdk"])))
        self.assertIn("--doc -p sdk --", plans.check_plan([], ["gateway", "sdk"], ["sdk", "typed"])[-1].command)

    def test_check_runs_only_what_covers_the_change(self):
        self.assertEqual(names(plans.check_plan(["README.md"], [])), ["links"])
        self.assertEqual(plans.check_plan([], []), [])

    def test_the_guarantees_are_checked_when_the_page_or_a_test_changes(self):
        checks = [plans.check_plan([file], []) for file in ("docs/get-started/guarantees.md", "chaos/tests/a.rs")]
        for plan in (plans.lint_plan(), plans.test_plan(["sdk"]), *checks):
            self.assertIn("guarantees", names(plan))

    def test_the_benchmarks_are_linted_but_not_built(self):
        plan = names(plans.check_plan(["benches/src/main.rs"], ["meridian-benches"]))
        self.assertIn("clippy", plan)
        self.assertNotIn("build-tests", plan)

    def test_a_step_comes_after_the_steps_that_it_waits_for(self):
        full = steps.with_needs([*plans.test_plan(["sdk"]), *scenarios.SCENARIOS])
        for plan in (full, plans.lint_plan(), plans.check_plan(["proto/a.proto"], ["meridian-wire"])):
            for index, step in enumerate(plan):
                self.assertLessEqual(set(step.after), set(names(full)), step.name)
                self.assertFalse(set(step.after) & set(names(plan[index:])), step.name)

    def test_every_pattern_matches_a_file(self):
        files = subprocess.check_output(["git", "ls-files"], text=True).splitlines()
        groups = [step.covers for step in [*plans.test_plan(["sdk"]), *scenarios.SCENARIOS]]
        groups += [changes.WORKSPACE_FILES, *changes.EXTRA_SOURCES.values(), *changes.EXTRA_TEST_INPUTS.values()]
        self.assertEqual(
            [pattern for group in groups for pattern in group if not changes.matches(files, [pattern])], []
        )

    def test_contributing_lists_the_suites(self):
        section = Path("CONTRIBUTING.md").read_text().split("### Suites")[1].split("\n#")[0]
        first_column = "".join(re.findall(r"^\|[^|]*", section, re.MULTILINE))
        self.assertCountEqual(re.findall(r"`(.*?)`", first_column), scenarios.suites_of(scenarios.SCENARIOS))

    def test_a_name_selects_a_scenario_or_a_whole_suite(self):
        self.assertEqual(names(scenarios.select("package")), ["package:hosts", "package:secured"])
        for scenario in scenarios.SCENARIOS:
            self.assertEqual(scenarios.select(scenario.name), [scenario])

    def test_every_part_of_the_slow_rust_tests_is_a_scenario(self):
        for suite, parts in (("chaos", scenarios.CHAOS_PARTS), ("sim", scenarios.SIMULATION_PARTS)):
            self.assertEqual(list(parts.values())[-1], ["."])
            self.assertLessEqual({f"{suite}:{part}" for part in parts}, set(names(scenarios.SCENARIOS)))

    def test_every_test_of_a_split_suite_is_in_one_part(self):
        tiering = scenarios.find_in_files(r"def (test_\w+)", "chaos/tiering/test_*.py")
        for suite, tests in (
            ("browser", scenarios.BROWSER_TESTS),
            ("conformance:faults", scenarios.CONFORMANCE_FAULTS),
            ("faults", scenarios.FAULTS),
            ("kubernetes", scenarios.KUBERNETES_TESTS),
            ("sim:node-mutants", scenarios.NODE_MUTANTS),
            ("tiering", tiering),
        ):
            arguments = [word for step in scenarios.select(suite) for word in step.command.split()]
            self.assertCountEqual([word for word in arguments if word in tests], tests, suite)

    def test_the_model_scenarios_match_the_layouts_of_the_test(self):
        layouts = re.findall(r'\{(\w+)Stream, "[a-z,]+", (\d+)\}', Path("chaos/model/model_test.go").read_text())
        self.assertEqual(["-".join(layout) for layout in layouts], scenarios.MODEL_LAYOUTS)
        self.assertTrue(all(scenarios.select(f"model:{layout}") for layout in scenarios.MODEL_LAYOUTS))


class ExecuteTest(unittest.TestCase):
    def run_command(self, command, **options):
        with tempfile.TemporaryDirectory() as logs, contextlib.redirect_stdout(io.StringIO()) as printed:
            return run_step(Step("step", command, **options), Path(logs)), printed.getvalue()

    def test_any_failing_command_fails_the_step(self):
        result, printed = self.run_command("printf 'no newline'\nfalse | true\necho unreachable")
        self.assertIs(result.outcome, Outcome.FAILED)
        self.assertIn("[step] no newline\n", printed)
        self.assertNotIn("unreachable", printed)

    def test_the_summary_ends_with_an_excerpt_of_each_failed_step(self):
        commands = ["seq 50; echo 'go FAILED: no event'; seq 100; false", "echo silent; false", "echo FAILED"]
        text = summary([self.run_command(command)[0] for command in commands], [], [], 0)
        first, second = text.split("\nFrom the log of step\n  ")[1:]
        self.assertEqual(first.split("\n  "), ["go FAILED: no event", *map(str, range(90, 101))])
        self.assertEqual(second, "silent")

    def test_cpu_time_includes_child_processes(self):
        result, _ = self.run_command("python3 -c 'import time\nwhile time.process_time() < 0.3: pass'; sleep 0.5")
        self.assertGreater(result.cpu_seconds, 0.29)
        self.assertLess(result.cpu_seconds, result.seconds)

    def test_a_step_that_times_out_fails_even_if_it_ignores_sigterm(self):
        result, printed = self.run_command("trap '' TERM; sleep 600 & wait", timeout_seconds=0.2)
        self.assertIs(result.outcome, Outcome.FAILED)
        self.assertIn("timed out", printed)

    def test_advice_is_listed_and_does_not_fail(self):
        result, _ = self.run_command("echo 'ADVICE: split the crate' >&2")
        self.assertTrue(succeeded([result], allow_skips=False))
        self.assertIn("Advice\n  split the crate", summary([result], [], [], 0))

    def test_a_skip_fails_only_where_skips_are_forbidden(self):
        result, _ = self.run_command("echo 'SKIPPED: browser: no Chromium' >&2")
        self.assertEqual(result.skips, ["browser: no Chromium"])
        self.assertTrue(succeeded([result], allow_skips=True))
        self.assertFalse(succeeded([result], allow_skips=False))

    def test_an_interrupt_terminates_the_running_step_and_starts_no_other(self):
        INTERRUPTED.set()
        self.addCleanup(INTERRUPTED.clear)
        self.assertIs(self.run_command("sleep 600 & wait")[0].outcome, Outcome.INTERRUPTED)
        self.assertIs(run_steps([Step("next", "")], self.fail)[0].outcome, Outcome.NOT_RUN)

    def test_a_failure_stops_only_the_steps_that_need_it(self):
        build = Step("build", "")
        plan = [build, Step("test", "", needs=[build]), Step("lint", "", after=["build"], lane=Lane.BACKGROUND)]
        results = run_steps(plan, lambda step: Result(step.name, Outcome.FAILED if step is build else Outcome.PASSED))
        self.assertEqual([result.outcome for result in results], [Outcome.FAILED, Outcome.NOT_RUN, Outcome.PASSED])
        self.assertFalse(succeeded(results[1:], allow_skips=True))

    def test_lanes_run_concurrently(self):
        both_running = threading.Barrier(2, timeout=60)
        plan = [Step("main", ""), Step("background", "", lane=Lane.BACKGROUND)]
        self.assertCountEqual(run_steps(plan, lambda _: both_running.wait()), [0, 1])


class SummaryTest(unittest.TestCase):
    def test_an_excerpt_keeps_the_first_failures_and_the_last_lines(self):
        panic = ["thread 'a' panicked at a.rs:1:1:", "no leader"]
        failures = [f"FAIL test {number}" for number in range(20)]
        log = "\n\n".join(["ERROR node stopped", *panic, "ok", *failures, "\x1b[31m" + "x" * 1000])
        self.assertEqual(failure_excerpt(log), [*panic, *failures[:7], *failures[-2:], "x" * 400])
        self.assertEqual(failure_excerpt(panic[0]), panic[:1])
        self.assertEqual(failure_excerpt(""), [])

    def test_lists_steps_omissions_and_the_slowest_tests(self):
        tests = parse_junit(JUNIT)
        self.assertEqual(tests[0].skips, ["quick: needs root"])
        text = summary([Result("rust", Outcome.FAILED, 13, tests=tests, cpu_seconds=9)], ["the browser"], ["rust"], 75)
        self.assertIn("13 s     9 s  FAILED   rust", text)
        self.assertIn("budgets.py)\n  rust", text)
        self.assertIn("Slowest Rust tests\n   12.5 s  a slow\n    0.5 s  a quick", text)
        self.assertIn("Not part of this run\n  the browser", text)
        self.assertIn("Failed Rust tests\n  a slow", text)
        self.assertIn("Rust: 1 passed, 1 failed\n0 of 1 steps passed in 1 min 15 s", text)
