"""Lists the scenarios: the end-to-end tests and the slow Rust tests.

A scenario is named `suite` or `suite:part`, and is in one of three lists: GATE, ROTATION or ON_DEMAND.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from .budgets import ESTIMATED
from .steps import (
    BENCHES,
    BUILD_BINARY,
    BUILD_OPERATOR,
    GO_LAUNCHER,
    NEXTEST,
    PACKAGED_CLIENTS,
    PYTHON_LAUNCHER,
    SHELL_LAUNCHER,
    TYPESCRIPT_LAUNCHER,
    Step,
    nextest,
    npm,
    rust_tests,
)

# Patterns of files

DATA_PATH = ["services/log/*/src/*", "services/replication/*/src/*", "services/common/batch/src/*"]
SERVER = [
    *DATA_PATH,
    *(f"services/{folder}/src/*" for folder in ("api/*", "billing/*", "common/*", "schemas/*", "node")),
]
COMMAND = ["services/cli/*", "services/tools/*/src/*"]
FAILOVER_FILES = [
    "services/api/admin/src/homes/*",
    "services/api/admin/src/operate/failover/*",
    "services/api/sequencer/*",
    "services/api/groups/*",
]
DRILL_FILES = ["services/api/reads/*", "services/node/src/kafka/*", "services/sdk/go/*"]
KAFKA_FILES = ["services/api/kafka/*", "services/api/sessions/*", "services/api/coordination/*"]
NODE_SIMULATION_FILES = ["chaos/hosts/*", "chaos/nodes/*", *SERVER]
SIMULATED_FILES = [*DATA_PATH, "chaos/sim/*"]
CLIENT_SOURCES = ["services/sdk/rust/src/*", "services/sdk/go/*", *(f"services/sdk/{c}/*" for c in PACKAGED_CLIENTS)]
CONFORMANCE_FILES = [*CLIENT_SOURCES, "services/sdk/conformance/*", "services/sdk/scenarios/*"]
CLOUD_FILES = ["terraform/modules/cluster/*", "terraform/modules/region/*", "terraform/cloud_tests/fetch.sh"]
AWS_FILES = [*CLOUD_FILES, "terraform/modules/aws/*", "terraform/cloud_tests/*"]
KUBERNETES_FILES = [
    "services/operator/*",
    "services/tools/resources/*",
    "infra/helm/*",
    "infra/kubernetes/*",
    "docs/operate/kubernetes.md",
]


# nextest filtersets


def starting_with(prefixes: Iterable[str]) -> str:
    return f"test(/^({'|'.join(prefixes)})/)"


CHAOS_TESTS = "(binary_id(meridian-chaos::processes) | binary_id(meridian-chaos-live::live))"
SIMULATION_TESTS = "binary_id(meridian-sim::histories)"
NODE_SIMULATION_TESTS = "binary_id(meridian-sim-nodes::seeds)"
COMMAND_CLUSTER_TESTS = "(binary_id(meridian-cli::cli) & test(/^secure_cluster::/))"
FAILOVER_CLUSTER_TESTS = "(binary_id(meridian-node::api) & test(/^(survival|transaction_cuts::|failback::)/))"
MOVE_CLUSTER_PREFIXES = ["residency::tenant_moves::", "lost_sources::", "remove_region::region_with_the_only_copy_"]
MOVE_CLUSTER_TESTS = f"(binary_id(meridian-node::api) & {starting_with(MOVE_CLUSTER_PREFIXES)})"
# `rust-tests` runs all other Rust tests.
CLUSTER_TESTS = f"{COMMAND_CLUSTER_TESTS} | {FAILOVER_CLUSTER_TESTS} | {MOVE_CLUSTER_TESTS}"
SCENARIO_TESTS = f"({CHAOS_TESTS} | {SIMULATION_TESTS} | {NODE_SIMULATION_TESTS} | {CLUSTER_TESTS})"

# A test belongs to the first part that has a prefix of its name. The last part takes all others, so none is left out.
CHAOS_PARTS = {
    "long:repair": [
        "damage::repair_counts_against_the_link_limit_and_ignores_a_pause",
        "damage::verify_locates_damage_and_another_region_repairs_it",
        "full_disk::full_disk_rejects_publishes_until_space_is_freed",
        "gaps::gap_closes_when_region_with_events_returns",
        "restored::restore_command_starts_next_incarnation",
        "restored::restore_recovers_shard_sets_from_last_replica",
        "short::survives_power_loss_during_compaction",
    ],
    "long:load": [
        "elastic::",
        "flights::",
        "node_kills::every_region_returns_all_lines_after_repeated_node_kills",
        "node_lifecycle::adds_and_replaces_nodes_under_load",
    ],
    "long:other": [
        "metering::billing_matches_logs_after_kills_and_restore",
        "raft_stopped::",
        "residency::",
        "retention::",
    ],
    "smoke": ["stored::", "kills::"],
    "failover": ["one_order::"],
    "upgrade": ["upgrade::"],
    "zones": ["zones::"],
    "moves": ["moves::", "node_lifecycle::moved_replicas_"],
    "busy": ["busy_streams::"],
    "machines": ["cluster::", "disks::", "network::", "short::", "partitions_and_clocks::"],
    "storage": ["damage::", "full_disk::", "gaps::", "identity::", "restored::", "settling_kills::"],
    "other": ["."],
}
SIMULATION_PARTS = {
    "mutants": ["checkers_catch_mutants"],
    "coverage": ["invariants_hold_and_coverage_is_complete", "invariants_hold_while_regions_and_links_change"],
    "smoke": ["."],
}
NODE_SIMULATION_PARTS = {
    "tiering": ["tiering_"],
    "placement": ["zones_", "balancing_"],
    "conversions": ["conversions_"],
    "moves": ["moves_"],
    "features": ["features_"],
    "groups": ["groups_"],
    "nodes": ["."],
}


def tests_of_part(parts: dict[str, list[str]], part: str) -> str:
    earlier = list(parts)[: list(parts).index(part)]
    return " & not ".join(starting_with(parts[name]) for name in [part, *earlier])


# Suites that are split into numbered parts. Their tests are read from the sources, so a new one joins a part.


def find_in_files(regex: str, files: str) -> list[str]:
    found = [name for file in sorted(Path().glob(files)) for name in re.findall(regex, file.read_text())]
    if not found:
        raise SystemExit(f"no test in {files} matches {regex}: update infra/runner/scenarios.py")
    return found


def split(suite: str, tests: Sequence[str], part_count: int, prefix: str = "") -> list[tuple[str, str]]:
    """Returns the name of each part, and its tests as command-line arguments."""
    return [
        (f"{suite}:{index + 1}", " ".join(prefix + test for test in tests[index::part_count]))
        for index in range(part_count)
    ]


def without(tests: Iterable[str], selections: Iterable[str]) -> list[str]:
    selected = " ".join(selections).split()
    return [test for test in tests if test not in selected]


SHORT_BROWSER_TESTS = "e2e/streams.e2e.ts e2e/login.e2e.ts"
BROWSER_TESTS = [f"e2e/{file.name}" for file in sorted(Path("services/console/web/e2e").glob("*.e2e.ts"))]
CONFORMANCE_FAULTS = [file.stem for file in sorted(Path("services/sdk/scenarios/faults").glob("*.json"))]
FAULTS = find_in_files(r'new_scenario\(\s*"(.*?)"', "chaos/live/src/scenario/catalogue.rs")
NODE_MUTANTS = find_in_files(r"(?m)^    \((\w+), \w+, &\[", "chaos/nodes/src/mutants.rs")
KUBERNETES_TESTS = [
    name.replace("_", "-") for name in find_in_files(r"@scenario\ndef (\w+)", "infra/kubernetes/scenarios/*.py")
]
KUBERNETES_PARTS = {
    "short": "short",
    "platform": "managed-platform crd-upgrade",
    "recovery": "https-and-backups prune-and-failover",
    "outage": "api-server-away",
}
TIERING_PART_COUNTS = {
    "capacity": 2,
    "combinations": 4,
    "faults": 3,
    "healing": 2,
    "lifecycle": 3,
    "ordered": 1,
    "recovery": 2,
}


# Kinds of scenario


def chaos(part: str, *covers: str, setup: str = "") -> Step:
    command = setup + nextest(f"{CHAOS_TESTS} & {tests_of_part(CHAOS_PARTS, part)}")
    return seeded(rust_tests(f"chaos:{part}", command, covers=["chaos/src/*", "chaos/tests/*", *covers]))


def simulation(part: str) -> Step:
    command = nextest(f"{SIMULATION_TESTS} & {tests_of_part(SIMULATION_PARTS, part)}")
    return rust_tests(f"sim:{part}", command, covers=SIMULATED_FILES)


def node_simulation(part: str) -> Step:
    command = nextest(f"{NODE_SIMULATION_TESTS} & {tests_of_part(NODE_SIMULATION_PARTS, part)}")
    return rust_tests(f"sim:{part}", command, covers=NODE_SIMULATION_FILES)


def seeded(scenario: Step) -> Step:
    """Marks a scenario that takes its seed from MERIDIAN_SEED, which the rotation sets."""
    return replace(scenario, random_seed=True)


def end_to_end(name: str, command: str, *covers: str) -> Step:
    # A script's linters and its tests share generated files and installed packages.
    components = ("examples", "go-client", "kafka-clients", *(f"{client}-client" for client in PACKAGED_CLIENTS))
    linters = [f"lint-{component}" for component in components if component in name]
    return Step(name, command, covers, [BUILD_BINARY], linters)


def all_clients(name: str, command: str, *covers: str) -> Step:
    return Step(name, command, covers, [BUILD_BINARY], [f"lint-{client}-client" for client in PACKAGED_CLIENTS])


def browser(files: str) -> str:
    return f"infra/package/tools.sh chromium=chromium\n{npm('e2e')} -- {files}"


def kubernetes(name: str, scenarios: str) -> Step:
    covers = [*KUBERNETES_FILES, *(["infra/package/*"] if "https-and-backups" in scenarios else [])]
    return Step(name, f"infra/kubernetes/test.sh {scenarios}", covers, [BUILD_BINARY, BUILD_OPERATOR])


def faults(name: str, scenarios: str) -> Step:
    options = f'--state "$MERIDIAN_BUILD/logs/{name}.jsonl" ${{MERIDIAN_SEED:+--seed "$MERIDIAN_SEED"}}'
    command = f"cargo run --locked -p meridian-chaos-live -- run {options} {scenarios}"
    return seeded(end_to_end(name, command, *DATA_PATH, "chaos/live/*"))


def install(component: str, *covers: str) -> Step:
    return end_to_end(f"install:{component}", f"infra/test-install.sh {component}", "infra/test-install.sh", *covers)


def client(language: str) -> Step:
    folder = f"services/sdk/{language}"
    shared = ["services/sdk/scenarios/*", "services/sdk/vectors/*", "proto/*"]
    if language == "java":
        shared.append(SHELL_LAUNCHER)
    return end_to_end(f"{language}-client", f"{folder}/test.sh", f"{folder}/*", f"docs/develop/{language}.md", *shared)


def kafka_clients(part: str, *covers: str) -> Step:
    return end_to_end(
        f"kafka-clients:{part}", f"services/api/kafka/clients/test.sh {part}", *KAFKA_FILES, SHELL_LAUNCHER, *covers
    )


def tiering(module: str) -> Iterator[Step]:
    crates = ["common/bucket", "log/*", "api/tiering", "api/reads"]
    files = ["chaos/tiering/*", *(f"services/{crate}/src/*" for crate in crates)]
    tests = find_in_files(r"def (test_\w+)", f"chaos/tiering/test_{module}.py")
    for name, options in split(f"tiering:{module}", tests, TIERING_PART_COUNTS[module], prefix="-k "):
        yield end_to_end(name, f"chaos/tiering/test.sh {module} {options}", *files)


# The stream kind and the nodes per region that each seed selects. See `layouts` in chaos/model/model_test.go.
MODEL_LAYOUTS = ["ordered-1", "regional-3", "home-1", "regional-1", "home-3", "ordered-3"]


def model(layout: str, is_long: bool = False) -> Step:
    name, options = f"model:{layout}", f"-seed {MODEL_LAYOUTS.index(layout)}"
    if is_long:
        seed = f"$((${{MERIDIAN_SEED:-$RANDOM}} * {len(MODEL_LAYOUTS)} + {MODEL_LAYOUTS.index(layout)}))"
        name, options = f"model:long:{layout}", f"-v -seed {seed} -rounds 4"
    command = f"chaos/model/test.sh {options} -seeds 1"
    if layout == "ordered-3":
        # Nine unoptimised nodes saturate two cores, and readers then miss their deadline.
        skip = f"echo 'SKIPPED: {name}: its nine nodes need four cores'"
        command = f"if [[ ${{CI:-}} == true ]] && (($(nproc) < 4)); then {skip}; else {command}; fi"
    step = end_to_end(name, command, "chaos/model/*", GO_LAUNCHER, "services/tools/backup/src/*", *SERVER)
    return replace(step, random_seed=is_long)


def released() -> Iterator[Step]:
    covers = {
        "kafka": KAFKA_FILES,
        "rust": ["services/sdk/rust/src/*"],
        "terraform": ["terraform/*", "services/node/src/config/*"],
    }
    table = Path("chaos/released/scenarios.txt")
    for line in table.read_text().splitlines():
        match line.partition("#")[0].split():
            case [release, component]:
                files = ["chaos/released/*", "proto/*", *covers.get(component.partition("-")[0], [])]
                command = f"chaos/released/test.sh {release} {component}"
                yield end_to_end(f"released:{release}:{component}", command, *files)
            case [_, *_]:
                raise SystemExit(f'invalid line "{line}" in {table}: expected RELEASE COMPONENT')


# Part of `make test`.
GATE = [
    chaos("smoke"),
    simulation("smoke"),
    node_simulation("nodes"),
    model("home-1"),
    *map(client, ["go", *PACKAGED_CLIENTS]),
]

SLOW = [
    rust_tests("command-clusters", nextest(COMMAND_CLUSTER_TESTS), covers=COMMAND),
    rust_tests("failover-clusters", nextest(FAILOVER_CLUSTER_TESTS), covers=[*SERVER, "services/node/tests/*"]),
    rust_tests("move-clusters", nextest(MOVE_CLUSTER_TESTS), covers=[*SERVER, "services/node/tests/*"]),
    chaos("machines", "chaos/live/*", *DATA_PATH),
    chaos("storage", *DATA_PATH),
    chaos("zones", *DATA_PATH),
    chaos("moves", *SERVER),
    chaos("other", "infra/observability/*", *SERVER),
    *(chaos(f"long:{part}", *SERVER, *COMMAND) for part in ("repair", "load", "other")),
    chaos("failover", *FAILOVER_FILES),
    chaos("busy", "services/api/admin/src/operate/busy_streams*", "services/replication/driver/*"),
    chaos(
        "upgrade",
        *SERVER,
        setup="MERIDIAN_PREVIOUS_BIN=${MERIDIAN_PREVIOUS_BIN:-$(chaos/released/build-previous.sh)}\n"
        "export MERIDIAN_PREVIOUS_BIN\n",
    ),
    *(faults(*part) for part in split("faults", FAULTS, 8)),
    *map(simulation, ["coverage", "mutants"]),
    *map(node_simulation, ["tiering", "placement", "conversions", "moves", "features", "groups"]),
    seeded(Step("sim:search:cores", 'make sim-cores FROM="${MERIDIAN_SEED:-}"', SIMULATED_FILES)),
    # The number of seeds ends the run, so that a faster machine runs no others.
    seeded(
        end_to_end(
            "sim:search:nodes", 'make sim-nodes MINUTES=60 SEEDS=16 FROM="${MERIDIAN_SEED:-}"', *NODE_SIMULATION_FILES
        )
    ),
    Step(
        "sim:core-mutants", "cargo run --locked --profile sim -p meridian-sim -- mutants --seeds 3000", SIMULATED_FILES
    ),
    *(
        end_to_end(name, f"cargo run --locked -p meridian-sim-nodes -- mutants {mutants}", *NODE_SIMULATION_FILES)
        for name, mutants in split("sim:node-mutants", NODE_MUTANTS, 10)
    ),
    *(model(layout) for layout in MODEL_LAYOUTS if layout != "home-1"),
    *(model(layout, is_long=True) for layout in MODEL_LAYOUTS),
    *(part for module in TIERING_PART_COUNTS for part in tiering(module)),
    kafka_clients("python", "services/tools/import/*", "services/schemas/*"),
    *map(kafka_clients, ["go", "node", "tools", "flink", "oauth"]),
    kafka_clients("compaction", "services/api/compaction/*", "services/api/reads/*"),
    kafka_clients("failover", *FAILOVER_FILES),
    seeded(kafka_clients("drill", *FAILOVER_FILES, *DRILL_FILES)),
    kafka_clients("changelog", "services/api/compaction/*", "services/api/tiering/*", "services/api/reads/*"),
    kafka_clients("zones", "services/api/reads/*", "services/replication/region/src/*"),
    kafka_clients("moves", "services/api/admin/src/stream_moves/*", "services/api/reads/*"),
    kafka_clients("isolation", "services/replication/region/src/presence.rs"),
    kafka_clients("connect", "services/tools/import/*"),
    end_to_end("demo", 'infra/demo.sh "$MERIDIAN_BIN"', "infra/demo.sh", SHELL_LAUNCHER, *FAILOVER_FILES, *COMMAND),
    end_to_end("browser:short", browser(SHORT_BROWSER_TESTS), "services/console/*", TYPESCRIPT_LAUNCHER),
    *(
        end_to_end(name, browser(files), "services/console/*", TYPESCRIPT_LAUNCHER, "services/api/admin/src/*")
        for name, files in split("browser:other", without(BROWSER_TESTS, [SHORT_BROWSER_TESTS]), 3)
    ),
    end_to_end("examples", "services/sdk/examples/test.sh", "services/sdk/examples/*", SHELL_LAUNCHER, "proto/*"),
    end_to_end(
        "http-clients",
        "services/api/http/clients/test.sh",
        "services/api/http/*",
        "services/api/transport/*",
        "docs/develop/http.md",
        SHELL_LAUNCHER,
    ),
    all_clients("conformance:short", "services/sdk/conformance/test.sh", *CONFORMANCE_FILES),
    all_clients("conformance:nginx", "services/sdk/conformance/test.sh --nginx", *CONFORMANCE_FILES),
    *(
        all_clients(name, f"services/sdk/conformance/test.sh {options}", *CONFORMANCE_FILES, *SERVER)
        for name, options in split("conformance:faults", [*CONFORMANCE_FAULTS, "history"], 2, prefix="--only ")
    ),
    *(
        all_clients(f"sdk-packages:{client}", f"services/sdk/{client}/test.sh install", f"services/sdk/{client}/*")
        for client in PACKAGED_CLIENTS
    ),
    *(install(client, f"services/sdk/{client}/*", "proto/*") for client in ("rust", "go", "java", "typescript")),
    Step("install:server", "infra/test-install.sh server", ["*Cargo.toml", "Cargo.lock", "*/build.rs"]),
    all_clients("client-benches", "benches/clients/run.sh --smoke", "benches/clients/*", PYTHON_LAUNCHER),
    Step(
        "benches",
        f"if command -v go >/dev/null; then benches/peers/jetstream/fetch.sh; fi\n{NEXTEST} --locked -p {BENCHES}",
        ["benches/*"],
        [BUILD_BINARY],
        writes_junit=True,
    ),
    end_to_end("terraform", "terraform/provider/test.sh", "terraform/*", "services/sdk/go/*", "proto/*"),
    end_to_end("region", "terraform/modules/region/test.sh", "terraform/modules/region/*", "docs/operate/regions.md"),
    end_to_end("openstack", "terraform/modules/region-openstack/test.sh", "terraform/modules/region*"),
    Step("cloud:aws-plans", "terraform/cloud_tests/test.sh plans", AWS_FILES),
    # Fourteen nodes on one machine need an optimised build.
    Step(
        "cloud:aws",
        "make release\nMERIDIAN_BIN=$CARGO_TARGET_DIR/release/meridian terraform/cloud_tests/test.sh cluster",
        AWS_FILES,
    ),
    Step(
        "cloud:gcp",
        "terraform/modules/gcp/test.sh",
        [*CLOUD_FILES, "terraform/modules/gcp/*", "terraform/modules/aws/*.tf"],
    ),
    end_to_end("package:hosts", "infra/package/test.sh hosts", "infra/package/*", "docs/get-started/install.md"),
    end_to_end("package:secured", "infra/package/test.sh secured", "infra/package/*", "docs/operate/security.md"),
    *(kubernetes(f"kubernetes:{part}", scenarios) for part, scenarios in KUBERNETES_PARTS.items()),
    *(kubernetes(*part) for part in split("kubernetes:other", without(KUBERNETES_TESTS, KUBERNETES_PARTS.values()), 8)),
    # The only suite that runs the RocksDB build and the features that users get.
    seeded(
        rust_tests(
            "release",
            f"""make package
            export MERIDIAN_BIN=$CARGO_TARGET_DIR/release/meridian
            {nextest(f"{CHAOS_TESTS} & test(/^(stored|kills)::/)")}
            infra/package/test.sh hosts""",
            covers=["*Cargo.toml", "Cargo.lock", "infra/rocksdb.sh", "infra/package/*"],
        )
    ),
    *released(),
]
# CI runs as many of these as its time allows.
ROTATION = [scenario for scenario in SLOW if scenario.name not in ESTIMATED]
ON_DEMAND = [scenario for scenario in SLOW if scenario.name in ESTIMATED]
SCENARIOS = [*GATE, *SLOW]
# These need something that a CI machine may lack, so their skips do not fail CI: four cores, loop devices, a provider's
# sources, the benchmarks' peers, or CAP_SYS_RESOURCE.
MAY_SKIP_IN_CI = {"model:ordered-3", "model:long:ordered-3", "region", "openstack", "benches", "cloud:aws"}


def select(name: str) -> list[Step]:
    """The scenario of this name, or all scenarios of this suite."""
    return [scenario for scenario in SCENARIOS if f"{scenario.name}:".startswith(f"{name}:")]


def suites_of(scenarios: Iterable[Step]) -> list[str]:
    return sorted({scenario.name.partition(":")[0] for scenario in scenarios})
