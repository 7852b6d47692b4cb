"""Tests the verification of a program's output, the time limits, the verdicts and the profile summary."""

import math
import sys
import time
import unittest

from .main import run_trials
from .profilers import summarise
from .program import Measurement, measure, verified_rate
from .report import rows
from .workload import BenchmarkError, Language, TimeLimitError, Workload

WORKLOAD = Workload(warmup=1, events=3)
RESULT = '{"events": 4, "bytes": 4096, "checksum": 6, "seconds": 0.5}'


def run_python(code, seconds=60):
    return measure([sys.executable, "-c", code], WORKLOAD, time.monotonic() + seconds)


def trial(rate, memory):
    """A trial in which Kafka's rate and memory are 1,000."""
    by_client = {"meridian": Measurement(rate, memory), "kafka": Measurement(1000, 1000)}
    return {(client, operation): by_client[client] for client in by_client for operation in ("publish", "consume")}


class ProgramTest(unittest.TestCase):
    def test_rate_excludes_the_warmup(self):
        self.assertEqual(verified_rate(f"a profiler's line\n{RESULT}\n", WORKLOAD), 6)

    def test_repeated_event_in_place_of_a_lost_one_fails(self):
        with self.assertRaisesRegex(BenchmarkError, "checksum"):
            verified_rate(RESULT.replace('"checksum": 6', '"checksum": 5'), WORKLOAD)

    def test_failure_after_the_result_fails(self):
        with self.assertRaisesRegex(BenchmarkError, "status 3"):
            run_python(f"print({RESULT!r}); raise SystemExit(3)")

    def test_program_is_stopped_at_the_deadline(self):
        with self.assertRaisesRegex(BenchmarkError, "time limit"):
            run_python("import time; time.sleep(600)", seconds=0)

    def test_peak_memory_belongs_to_one_program(self):
        large = run_python(f"len(b'x' * 2**27); print({RESULT!r})")
        small = run_python(f"print({RESULT!r})")
        self.assertGreater(large.peak_memory_bytes, 2**27)
        self.assertLess(small.peak_memory_bytes, 2**27)


class TrialsTest(unittest.TestCase):
    def run_outcomes(self, *outcomes, target=math.inf):
        def run_trial(number, _deadline):
            if isinstance(outcomes[number], Exception):
                raise outcomes[number]
            return outcomes[number]

        return run_trials(run_trial, len(outcomes), target, math.inf)

    def test_only_the_first_trial_starts_after_the_target(self):
        self.assertEqual(self.run_outcomes("first", "second", target=-math.inf), ["first"])

    def test_time_limit_keeps_the_finished_trials(self):
        self.assertEqual(self.run_outcomes("first", "second", TimeLimitError()), ["first", "second"])

    def test_time_limit_in_the_first_trial_fails(self):
        with self.assertRaises(TimeLimitError):
            self.run_outcomes(TimeLimitError(), "second")

    def test_lost_event_in_a_later_trial_fails(self):
        with self.assertRaisesRegex(BenchmarkError, "checksum"):
            self.run_outcomes("first", BenchmarkError("checksum"))


class ReportTest(unittest.TestCase):
    def ratios_and_verdicts(self, *trials):
        language = Language("python", "confluent-kafka", WORKLOAD, min_rate_ratio=0.5)
        cells = [row.strip("| ").split(" | ") for row in rows(language, trials, with_verdicts=True)]
        return [(row[5], row[8]) for row in cells[::2]]

    def test_median_at_the_target_meets_it(self):
        verdicts = self.ratios_and_verdicts(trial(100, 5000), trial(500, 1000), trial(600, 900))
        self.assertEqual(verdicts, [("0.50", "met"), ("1.00", "met")])

    def test_near_miss_is_not_rounded_to_the_target(self):
        self.assertEqual(self.ratios_and_verdicts(trial(499, 1001)), [("0.49", "**missed**"), ("1.01", "**missed**")])

    def test_profile_counts_a_recursive_function_once(self):
        own, inclusive = summarise("test", [(["f", "f", "main"], 3), (["main"], 1)]).split("including callees")
        self.assertIn("25.0%  main", own)
        self.assertIn("75.0%  f", inclusive)
