"""Defines `Step`, and the steps that build and lint."""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import Enum, auto


class Lane(Enum):
    MAIN = auto()
    BACKGROUND = auto()
    """Runs beside the main lane at the lowest priority, on the CPU time that it leaves idle."""


@dataclass(frozen=True)
class Step:
    name: str
    command: str
    """Bash, run in the repository root."""
    covers: Sequence[str] = ()
    """Patterns of the files whose change makes `make check` run this step, or gives a scenario priority."""
    needs: Sequence[Step] = ()
    """Steps that must pass first. They are added to the run."""
    after: Sequence[str] = ()
    """Names of earlier steps that must end first if they are part of the run."""
    lane: Lane = Lane.MAIN
    writes_junit: bool = False
    random_seed: bool = False
    """Whether the step picks a random seed unless MERIDIAN_SEED is set."""
    timeout_seconds: float = math.inf


def with_needs(steps: Iterable[Step]) -> list[Step]:
    """The steps in order, each once, and each after the steps that it needs."""
    ordered: dict[str, Step] = {}
    for step in steps:
        for needed in [*with_needs(step.needs), step]:
            ordered.setdefault(needed.name, needed)
    return list(ordered.values())


# Rust

# The benchmarks are linted but not built, because that compiles librdkafka.
BENCHES = "meridian-benches"
# The tidy tests have their own step: see `lto` in Cargo.toml.
BUILT_SEPARATELY = (BENCHES, "meridian-tidy")
TESTED_PACKAGES = " --exclude ".join(["--workspace", *BUILT_SEPARATELY])

BUILD_CONSOLE = Step("build-console", "infra/console.sh")
# cargo-deny and the tidy tests read the sources of every platform's dependencies, offline.
FETCH_CRATES = Step("fetch-crates", "cargo fetch --locked --quiet")
# A test whose server is missing reports a skip.
FETCH_SERVERS = Step(
    "fetch-servers",
    """if command -v apt-get >/dev/null; then infra/observability/fetch.sh; fi
    infra/object-store/fetch.sh || (($? == 3))
    infra/postgres/fetch.sh || (($? == 3))""",
)
BUILD_BINARY = Step(
    "build-binary",
    "cargo build --locked -p meridian-cli -p meridian-workspace-hack --bin meridian",
    needs=[BUILD_CONSOLE],
)
BUILD_OPERATOR = Step(
    "build-operator", "cargo build --locked -p meridian-operator -p meridian-workspace-hack --bin meridian-operator"
)


def build_tests(packages: str) -> Step:
    # nextest then runs from these two files, and does not wait for the lock that clippy holds on the build folder.
    command = f"""mkdir -p target
    cargo nextest list --locked {packages} --list-type binaries-only --message-format json >target/binaries.json
    cargo metadata --locked --format-version 1 >target/metadata.json"""
    return Step("build-tests", command, needs=[BUILD_CONSOLE, FETCH_CRATES])


NEXTEST = "cargo nextest run --profile default --run-ignored all --status-level slow"


def nextest(filterset: str) -> str:
    metadata = "--binaries-metadata target/binaries.json --cargo-metadata target/metadata.json"
    return f"{NEXTEST} {metadata} --filterset '{filterset}'"


def rust_tests(name: str, command: str, packages: str = TESTED_PACKAGES, covers: Sequence[str] = ()) -> Step:
    return Step(name, command, covers, [build_tests(packages), BUILD_BINARY, FETCH_SERVERS], writes_junit=True)


def clippy(packages: str) -> Step:
    # Replaces the build script of rdkafka-sys, which would compile librdkafka.
    config = """--config "target.$(rustc --print host-tuple).rdkafka.rustc-link-lib=[]" """
    command = f"cargo clippy --locked {config} {packages} --all-targets -- -D warnings"
    return Step("clippy", command, needs=[BUILD_CONSOLE], after=["build-binary"], lane=Lane.BACKGROUND)


def doctests(packages: str) -> Step:
    command = f"cargo test --locked --quiet --doc {packages} -- --include-ignored"
    return Step("doctests", command, needs=[BUILD_CONSOLE], after=["build-binary"], lane=Lane.BACKGROUND)


# Linters, and tests that take seconds


def npm(script: str) -> str:
    return f"npm --prefix services/console/web run --silent {script}"


def slow_lint(name: str, command: str, *covers: str) -> Step:
    return Step(name, command, [*covers, "infra/lint-go.sh"], lane=Lane.BACKGROUND)


# These start `meridian dev` for the suites in their language.
SHELL_LAUNCHER = "infra/testing/dev-cluster.sh"
GO_LAUNCHER = "services/sdk/go/internal/devcluster/*"
PYTHON_LAUNCHER = "services/sdk/python/tests/dev_cluster.py"
TYPESCRIPT_LAUNCHER = "services/sdk/typescript/test/dev-cluster.ts"

CONSOLE_FILES = ["services/console/web/*", "proto/*", "docs/reference/errors.md", "docs/operate/runbook.md"]
# Each of these clients has a test.sh with the same commands. Its `lint` also downloads and compiles what the tests
# need, so that this work runs beside the Rust build.
PACKAGED_CLIENTS = ("python", "typescript", "java")
QUICK_LINTS = [
    Step("rustfmt", "cargo fmt --all --check", ["*.rs", "rustfmt.toml"]),
    Step("links", "infra/links.py", ["*.md", "docs/*", "infra/links.py"]),
    Step("guarantees", "infra/guarantees.py", ["docs/get-started/guarantees.md", "*.rs", "infra/guarantees.py"]),
    Step(
        "lint-scripts", "infra/lint-scripts.sh", ["*.sh", ".ci/run", "*.py", "*pyproject.toml", "infra/package/deb/*"]
    ),
    Step("lint-console", f"{npm('lint')}\n{npm('check')}", [*CONSOLE_FILES, TYPESCRIPT_LAUNCHER], [BUILD_CONSOLE]),
    Step("cargo-deny", "infra/deny.sh", ["Cargo.lock", "*Cargo.toml", "deny.toml"], [FETCH_CRATES]),
]
SLOW_LINTS = [
    slow_lint("lint-examples", "services/sdk/examples/test.sh lint", "services/sdk/examples/*", "proto/*"),
    slow_lint(
        "lint-go-client", "services/sdk/go/test.sh lint", "services/sdk/go/*", "proto/*", "docs/reference/errors.md"
    ),
    *(
        Step(
            f"lint-{client}-client",
            f"services/sdk/{client}/test.sh lint",
            [f"services/sdk/{client}/*", f"benches/clients/{client}/*", "proto/*", "docs/reference/errors.md"],
            lane=Lane.BACKGROUND,
        )
        for client in PACKAGED_CLIENTS
    ),
    slow_lint("lint-kafka-clients", "services/api/kafka/clients/test.sh lint", "services/api/kafka/clients/*"),
    slow_lint("lint-model", "chaos/model/test.sh lint", "chaos/model/*", "services/sdk/go/*"),
    slow_lint("lint-terraform", "terraform/provider/test.sh lint", "terraform/*", "services/sdk/go/*"),
    slow_lint("lint-go-tools", "infra/lint-go-tools.sh", "infra/observability/*", "terraform/modules/*.go"),
]
QUICK_TESTS = [
    Step("runner-tests", "python3 -B -m unittest discover -s infra/runner -t .", ["infra/runner/*", "CONTRIBUTING.md"]),
    Step("guarantees-tests", "env -C infra python3 -B -m unittest test_guarantees", ["infra/*guarantees.py"]),
    Step(
        "conformance-driver-tests",
        "env -C services/sdk/conformance python3 -B -m unittest driver.test_invariants",
        ["services/sdk/conformance/driver/*"],
    ),
    Step(
        "client-benches-tests",
        "env -C benches/clients python3 -B -m unittest compare.test_compare",
        ["benches/clients/compare/*"],
    ),
    Step(
        "cloud-agent-tests",
        "env -C terraform/modules/cluster python3 -B -m unittest discover -s tests",
        ["terraform/modules/cluster/*.py"],
    ),
    Step("console-tests", npm("test"), CONSOLE_FILES, [BUILD_CONSOLE]),
]
TIDY = Step(
    "tidy", "cargo test --locked --quiet -p meridian-tidy", ["*.rs", "*Cargo.toml", "Cargo.lock"], [FETCH_CRATES]
)
