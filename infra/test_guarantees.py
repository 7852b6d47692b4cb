import subprocess
import tempfile
import unittest
from pathlib import Path

import guarantees

HEADER = "| Failure | Checked by |\n| --- | --- |\n"
TEST = "services/node/tests/api/kills.rs"
CHECKER = "chaos/nodes/src/events.rs"
RAISE = "fn check() -> Violation {\n    Invariant::EventsSurvive.violated(detail)\n}\n"
FILES = {
    guarantees.PAGE: HEADER + "| A crash | `EventsSurvive`, `survives_a_kill` |\n",
    "services/node/tests/api/main.rs": "mod kills;\n",
    TEST: "#[test]\nfn survives_a_kill() {}\n",
    "chaos/nodes/src/main.rs": "mod events;\nmod mutants;\nmod violation;\n",
    "chaos/nodes/src/violation.rs": "pub enum Invariant {\n    /// Unlike Progress.\n    EventsSurvive,\n}\n",
    CHECKER: RAISE,
}


def errors(changes):
    """Checks a valid repository after replacing some of its files."""
    with tempfile.TemporaryDirectory() as folder:
        root = Path(folder)
        subprocess.run(["git", "init", "--quiet", "--template="], cwd=root, check=True)
        for name, text in (FILES | changes).items():
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_text(text)
        return list(guarantees.page_errors(root))


class GuaranteesTest(unittest.TestCase):
    def assert_error(self, changes, text):
        with self.subTest(changes):
            found = errors(changes)
            self.assertEqual(len(found), 1, found)
            self.assertIn(text, found[0])

    def test_accepts_every_form_of_test(self):
        for source in (
            FILES[TEST],
            '#[tokio::test(flavor = "multi_thread")]\nasync fn survives_a_kill() {}',
            '#[test]\n/// Slow.\n#[ignore = "see [1]"]\nfn survives_a_kill() {}',
            'const A: char = \'"\';\nconst B: &str = r#"/* " "#;\n' + FILES[TEST] + '// */ "',
        ):
            self.assertEqual(errors({TEST: source}), [], source)

    def test_a_test_must_be_a_test_function(self):
        for source in (
            "",
            "#[test]\nfn survives_a_kill_twice() {}",
            "#[test]\nfn other() {}\nfn survives_a_kill() {}",
            "// #[test]\nfn survives_a_kill() {}",
            "/*\n#[test]\nfn survives_a_kill() {}\n*/",
            'const A: &str = "#[test]\nfn survives_a_kill() {}";',
        ):
            self.assert_error({TEST: source}, "guarantees.md:3: no compiled test function is named survives_a_kill")

    def test_a_file_must_be_a_module_of_its_crate(self):
        self.assert_error({"services/node/tests/api/main.rs": "// mod kills;"}, "no compiled test function")
        self.assert_error({"chaos/nodes/src/main.rs": "mod violation;"}, "no checker")
        nested = {TEST: "mod power;", "services/node/tests/api/kills/power/mod.rs": FILES[TEST]}
        self.assertEqual(errors(nested), [])
        self.assert_error(nested | {"services/node/tests/api/main.rs": ""}, "no compiled test function")
        self.assertEqual(errors({TEST: "", "chaos/Cargo.toml": "", "chaos/tests/kills.rs": FILES[TEST]}), [])

    def test_a_test_name_must_be_unique(self):
        self.assert_error({"services/log/src/lib.rs": FILES[TEST]}, "2 test functions")

    def test_accepts_every_way_to_raise_an_invariant(self):
        for source in (
            "report(EventsSurvive, detail);",
            "let invariant = if is_lost { EventsSurvive } else { Progress };",
            "eventually(context, Invariant::EventsSurvive, check);",
            "let findings = [(\n    Invariant::EventsSurvive,\n    lost,\n)];",
            "#[cfg(test)]\nmod tests;\n" + RAISE,
            "#[cfg(test)]\nfn helper() {}\n" + RAISE,
            "#[cfg(test)]\nmod tests {\n    fn a() {\n    }\n}\n" + RAISE,
        ):
            self.assertEqual(errors({CHECKER: source}), [], source)

    def test_an_invariant_must_be_raised_by_a_checker(self):
        for source in (
            "use crate::violation::Invariant::{EventsSurvive, Progress};",
            "// EventsSurvive.violated(detail)",
            "OtherEventsSurvive.violated(detail)",
            "if violation.invariant == Invariant::EventsSurvive {}",
            "matches!(invariant, Invariant::EventsSurvive)",
            "#[cfg(test)]\nmod tests {\n    fn a() {\n    }\n    fn b() { EventsSurvive.violated(detail) }\n}\n",
        ):
            self.assert_error({CHECKER: source}, "no checker in chaos/nodes/src raises the invariant EventsSurvive")
        for other in ("chaos/nodes/src/mutants.rs", "chaos/sim/src/lib.rs"):
            self.assert_error({CHECKER: "", other: RAISE}, "no checker")

    def test_an_invariant_must_be_declared(self):
        self.assert_error({guarantees.PAGE: HEADER + "| A crash | `Progress` |"}, "no simulation declares")

    def test_every_row_must_name_a_check(self):
        for row in (
            "| A `crash` | None |",
            "| A crash |",
            "| A crash | Not covered: `survives_a_kill` |",
            "\n| A crash | `survives_a_kill` |",
        ):
            self.assert_error({guarantees.PAGE: FILES[guarantees.PAGE] + row}, "the row names no test or invariant")

    def test_an_escaped_bar_does_not_end_a_cell(self):
        self.assertEqual(errors({guarantees.PAGE: HEADER + r"| `a \| b` | `survives_a_kill` |"}), [])

    def test_the_table_must_exist(self):
        for page in ("# Guarantees\n", HEADER):
            self.assert_error({guarantees.PAGE: page}, "there is no table")
