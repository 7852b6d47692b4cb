"""The steps that `make lint`, `make check` and `make test` run."""

from collections.abc import Collection, Iterable, Sequence

from .changes import matches
from .scenarios import GATE, SCENARIO_TESTS
from .steps import (
    BUILT_SEPARATELY,
    QUICK_LINTS,
    QUICK_TESTS,
    SLOW_LINTS,
    TIDY,
    Step,
    clippy,
    doctests,
    nextest,
    rust_tests,
    with_needs,
)


def select(crates: Iterable[str]) -> str:
    return " ".join(f"-p {name}" for name in sorted(crates))


def lint_plan() -> list[Step]:
    return with_needs([*QUICK_LINTS, TIDY, clippy("--workspace"), *SLOW_LINTS])


def check_plan(files: Sequence[str], crates: Collection[str], with_doctests: Collection[str] = ()) -> list[Step]:
    """Plans `make check` for the changed `files` and the `crates` that they affect."""
    steps = [step for step in [*QUICK_LINTS, *QUICK_TESTS, TIDY, *SLOW_LINTS] if matches(files, step.covers)]
    built = select(set(crates) - set(BUILT_SEPARATELY))
    if built:
        # These tests mostly wait, so more of them can run at once than in `make test`.
        command = nextest(f"not {SCENARIO_TESTS}") + " --no-tests pass --test-threads 9"
        steps.append(rust_tests("rust-tests", command, built))
    if crates:
        steps.append(clippy(select(crates)))
    if libraries := select(set(crates) & set(with_doctests)):
        steps.append(doctests(libraries))
    return with_needs(steps)


def test_plan(with_doctests: Collection[str]) -> list[Step]:
    rust = [
        rust_tests("rust-tests", nextest(f"not {SCENARIO_TESTS}")),
        clippy("--workspace"),
        doctests(select(with_doctests)),
    ]
    return with_needs([*QUICK_LINTS, *QUICK_TESTS, TIDY, *SLOW_LINTS, *rust, *GATE])
