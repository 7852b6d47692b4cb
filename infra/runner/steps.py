"""Defines the runner's steps, and the plan of steps for each command."""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from enum import Enum, auto

from .changes import matches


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
    """Patterns of the files whose change makes `make check` run this step or, for a suite, recommend it."""
    needs: Sequence["Step"] = ()
    """Steps that must pass first. They are added to the run."""
    after: Sequence[str] = ()
    """Names of earlier steps that must end first if they are part of the run."""
    lane: Lane = Lane.MAIN
    writes_junit: bool = False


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
ALL_BUT_BENCHES = f"--workspace --exclude {BENCHES}"

# nextest filtersets.
CHAOS_TESTS = "(binary_id(meridian-chaos::processes) | binary_id(meridian-chaos-live::live))"
SIMULATION_TESTS = "binary_id(meridian-sim::histories)"
COMMAND_CLUSTER_TESTS = "(binary_id(meridian-cli::cli) & test(/^(secure_cluster|tutorial)::/))"
# Each of these tests takes more than half a minute. Only the slow suites run them.
LONG_TEST_PREFIXES = (
    "damage::repair_counts_against_the_link_limit_and_ignores_a_pause",
    "damage::verify_locates_damage_and_another_region_repairs_it",
    "elastic::",
    "flights::",
    "full_disk::full_disk_rejects_publishes_until_space_is_freed",
    "gaps::gap_closes_when_region_with_events_returns",
    "metering::billing_matches_logs_after_kills_and_restore",
    "node_kills::every_region_returns_all_lines_after_repeated_node_kills",
    "node_lifecycle::adds_and_replaces_nodes_under_load",
    "one_order::",
    "raft_stopped::",
    "residency::",
    "restored::restore_command_starts_next_incarnation",
    "restored::restore_recovers_shard_sets_from_last_replica",
    "retention::",
    "short::survives_power_loss_during_compaction",
    "checkers_catch_mutants",
)
LONG_TESTS = f"(({CHAOS_TESTS} | {SIMULATION_TESTS}) & test(/^({'|'.join(LONG_TEST_PREFIXES)})/))"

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


def rust_tests(name: str, command: str, packages: str = ALL_BUT_BENCHES, covers: Sequence[str] = ()) -> Step:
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


CONSOLE_FILES = ["services/console/web/*", "proto/*", "docs/reference/errors.md", "docs/operate/runbook.md"]
# Each of these clients has a test.sh with the same commands. Its `lint` also downloads and compiles what the tests
# need, so that this work runs beside the Rust build.
PACKAGED_CLIENTS = ("python", "typescript", "java")
QUICK_LINTS = [
    Step("rustfmt", "cargo fmt --all --check", ["*.rs", "rustfmt.toml"]),
    Step("links", "infra/links.py", ["*.md", "docs/*", "infra/links.py"]),
    Step(
        "lint-scripts", "infra/lint-scripts.sh", ["*.sh", ".ci/run", "*.py", "*pyproject.toml", "infra/package/deb/*"]
    ),
    Step("lint-console", f"{npm('lint')}\n{npm('check')}", CONSOLE_FILES, [BUILD_CONSOLE]),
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
    Step("console-tests", npm("test"), CONSOLE_FILES, [BUILD_CONSOLE]),
]
TIDY = Step("tidy", "cargo test --locked --quiet -p meridian-tidy", needs=[FETCH_CRATES])


# End-to-end tests


def end_to_end(name: str, command: str, *covers: str) -> Step:
    # A script's linters and its tests share generated files and installed packages.
    components = ("examples", "go-client", "kafka-clients", *(f"{client}-client" for client in PACKAGED_CLIENTS))
    linters = [f"lint-{component}" for component in components if component in name]
    return Step(name, command, covers, [BUILD_BINARY], linters)


def all_clients(name: str, command: str, *covers: str) -> Step:
    return Step(name, command, covers, [BUILD_BINARY], [f"lint-{client}-client" for client in PACKAGED_CLIENTS])


def browser(files: str) -> str:
    return f"infra/package/tools.sh chromium=chromium\n{npm('e2e')} -- {files}"


def kubernetes(name: str, scenarios: str, *covers: str) -> Step:
    return Step(name, f"infra/kubernetes/test.sh {scenarios}", covers, [BUILD_BINARY, BUILD_OPERATOR])


CLIENT_SOURCES = ["services/sdk/rust/src/*", "services/sdk/go/*", *(f"services/sdk/{c}/*" for c in PACKAGED_CLIENTS)]
CONFORMANCE_FILES = [*CLIENT_SOURCES, "services/sdk/conformance/*", "services/sdk/scenarios/*"]
SHORT_SUITES = [
    end_to_end("browser-short", browser("e2e/streams e2e/login")),
    end_to_end("package-short", "infra/package/test.sh hosts"),
    end_to_end("examples", "services/sdk/examples/test.sh", "services/sdk/examples/*", "proto/*"),
    end_to_end(
        "go-client",
        "services/sdk/go/test.sh",
        "services/sdk/go/*",
        "services/sdk/scenarios/publishing/*",
        "services/sdk/vectors/*",
        "proto/*",
    ),
    *(
        end_to_end(
            f"{client}-client",
            f"services/sdk/{client}/test.sh",
            f"services/sdk/{client}/*",
            f"docs/develop/{client}.md",
            "services/sdk/vectors/*",
            "proto/*",
        )
        for client in PACKAGED_CLIENTS
    ),
    all_clients("conformance-short", "services/sdk/conformance/test.sh", *CONFORMANCE_FILES),
    end_to_end("kafka-clients-short", "services/api/kafka/clients/test.sh go python node"),
    end_to_end("model-short", "chaos/model/test.sh", "chaos/model/*"),
    end_to_end("terraform", "terraform/provider/test.sh", "terraform/*", "services/sdk/go/*", "proto/*"),
    kubernetes("kubernetes-short", "short"),
]

DATA_PATH = ["services/log/*/src/*", "services/replication/*/src/*"]
SERVER = [*DATA_PATH, "services/api/*/src/*", "services/billing/metering/src/*", "services/node/src/*"]
COMMAND = ["services/cli/src/*", "services/tools/*/src/*"]
SLOW_SUITES = [
    rust_tests("chaos", nextest(CHAOS_TESTS), covers=[*SERVER, *COMMAND, "chaos/*", "infra/observability/*"]),
    rust_tests(
        "sim",
        f"{nextest(SIMULATION_TESTS)}\nmake sim sim-mutants",
        covers=[*DATA_PATH, "services/api/coordination/src/*", "chaos/sim/*"],
    ),
    end_to_end("model", "chaos/model/test.sh long", *SERVER, "services/api/kafka/src/*", "services/tools/backup/src/*"),
    end_to_end("faults", 'make chaos STATE="$PROGRESS_FOLDER/faults.jsonl"', *DATA_PATH, "chaos/live/*"),
    end_to_end("browser", browser(""), "services/console/*", "services/api/admin/src/*"),
    end_to_end(
        "kafka-clients", "services/api/kafka/clients/test.sh", "services/api/kafka/*", "services/tools/import/*"
    ),
    all_clients("conformance", "services/sdk/conformance/test.sh --full", *CONFORMANCE_FILES, *SERVER),
    all_clients(
        "sdk-packages",
        "\n".join(f"services/sdk/{client}/test.sh install" for client in PACKAGED_CLIENTS),
        *(f"services/sdk/{client}/*" for client in PACKAGED_CLIENTS),
    ),
    all_clients("client-benches", "benches/clients/run.sh --smoke", "benches/clients/*"),
    end_to_end(
        "package", "infra/package/test.sh", "infra/package/*", "docs/get-started/install.md", "docs/operate/security.md"
    ),
    end_to_end("region", "terraform/modules/region/test.sh", "terraform/modules/region/*", "docs/operate/regions.md"),
    end_to_end("openstack", "terraform/modules/region-openstack/test.sh", "terraform/modules/region*"),
    kubernetes(
        "kubernetes",
        "",
        "services/operator/*",
        "services/tools/resources/*",
        "infra/helm/*",
        "infra/kubernetes/*",
        "docs/operate/kubernetes.md",
    ),
    Step(
        "benches",
        f"if command -v go >/dev/null; then benches/peers/jetstream/fetch.sh; fi\n{NEXTEST} --locked -p {BENCHES}",
        ["benches/*"],
        [BUILD_BINARY],
        writes_junit=True,
    ),
    # The only suite that runs the RocksDB build and the features that users get.
    rust_tests(
        "release",
        f"""make package
        export MERIDIAN_BIN=$CARGO_TARGET_DIR/release/meridian
        {nextest(f"{CHAOS_TESTS} & test(/^(stored|kills)::/)")}
        infra/package/test.sh hosts""",
        covers=["*Cargo.toml", "Cargo.lock", "infra/rocksdb.sh", "infra/package/*"],
    ),
    Step("install", "infra/test-install.sh", ["*Cargo.toml", "Cargo.lock", "*/build.rs"]),
]
SUITES = [*SHORT_SUITES, *SLOW_SUITES]


# Commands


def lint_plan() -> list[Step]:
    return with_needs([*QUICK_LINTS, TIDY, clippy("--workspace"), *SLOW_LINTS])


def check_plan(files: Sequence[str], crates: Collection[str], with_doctests: Collection[str] = ()) -> list[Step]:
    """Plans `make check` for the changed `files` and the `crates` that they affect."""
    steps = [step for step in [*QUICK_LINTS, *QUICK_TESTS, *SLOW_LINTS] if matches(files, step.covers)]

    def select(names: Iterable[str]) -> str:
        return " ".join(f"-p {name}" for name in sorted(names))

    built = select(set(crates) - {BENCHES})
    if built:
        omitted = f"{CHAOS_TESTS} | {SIMULATION_TESTS}"
        # These tests are slow, and the node's API tests exercise much of the same server code.
        if all(matches([file], SERVER) for file in files):
            omitted += f" | {COMMAND_CLUSTER_TESTS}"
        # These tests mostly wait, so more of them can run at once than in `make test`.
        command = nextest(f"not ({omitted})") + " --no-tests pass --test-threads 9"
        steps.append(rust_tests("rust-tests", command, built))
    if crates:
        steps.append(clippy(select(crates)))
    # Rustdoc takes seconds even for a crate without doctests. The CLI crate has no library, and so no doctests.
    if libraries := select((set(crates) & set(with_doctests)) - {BENCHES, "meridian-cli"}):
        steps.append(doctests(libraries))
    return with_needs(steps)


def test_plan() -> list[Step]:
    rust = [rust_tests("rust-tests", nextest(f"not {LONG_TESTS}")), clippy("--workspace"), doctests(ALL_BUT_BENCHES)]
    return with_needs([*QUICK_LINTS, *QUICK_TESTS, *SLOW_LINTS, *rust, *SHORT_SUITES])
