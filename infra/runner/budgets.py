"""The time budget of each step that CI runs."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from .results import Result


@dataclass(frozen=True)
class Budget:
    """Times in seconds."""

    cpu: int
    elapsed: int = 0
    """Zero for builds and linters, whose elapsed time depends on caches and on the steps that run beside them."""


# About a fifth above the times on two 2 GHz Xeon cores. Builds and linters are measured with an empty build directory.
BUDGETS = {
    "rustfmt": Budget(cpu=60),
    "links": Budget(cpu=60),
    "lint-scripts": Budget(cpu=60),
    "build-console": Budget(cpu=60),
    "lint-console": Budget(cpu=60),
    "fetch-crates": Budget(cpu=60),
    "cargo-deny": Budget(cpu=60),
    "runner-tests": Budget(cpu=60, elapsed=60),
    "conformance-driver-tests": Budget(cpu=60, elapsed=60),
    "client-benches-tests": Budget(cpu=60, elapsed=60),
    "console-tests": Budget(cpu=60, elapsed=60),
    "tidy": Budget(cpu=60),
    "lint-examples": Budget(cpu=60),
    "lint-go-client": Budget(cpu=60),
    "lint-python-client": Budget(cpu=60),
    "lint-typescript-client": Budget(cpu=60),
    "lint-java-client": Budget(cpu=60),
    "lint-kafka-clients": Budget(cpu=60),
    "lint-model": Budget(cpu=60),
    "lint-terraform": Budget(cpu=60),
    "lint-go-tools": Budget(cpu=60),
    "build-tests": Budget(cpu=60),
    "build-binary": Budget(cpu=60),
    "fetch-servers": Budget(cpu=60),
    "rust-tests": Budget(cpu=60, elapsed=60),
    "clippy": Budget(cpu=60),
    "doctests": Budget(cpu=60),
    "chaos:smoke": Budget(cpu=60, elapsed=60),
    "sim:smoke": Budget(cpu=60, elapsed=60),
    "model:home-1": Budget(cpu=60, elapsed=60),
    "go-client": Budget(cpu=60, elapsed=60),
    "python-client": Budget(cpu=60, elapsed=60),
    "typescript-client": Budget(cpu=60, elapsed=60),
    "java-client": Budget(cpu=60, elapsed=60),
    "kafka-clients:go": Budget(cpu=60, elapsed=60),
    "browser:short": Budget(cpu=60, elapsed=60),
    "command-clusters": Budget(cpu=60, elapsed=60),
    "chaos:failover": Budget(cpu=60, elapsed=60),
    "chaos:machines": Budget(cpu=60, elapsed=60),
    "chaos:storage": Budget(cpu=60, elapsed=60),
    "chaos:other": Budget(cpu=60, elapsed=60),
    "sim:coverage": Budget(cpu=60, elapsed=60),
    "model:ordered-1": Budget(cpu=60, elapsed=60),
    "model:regional-3": Budget(cpu=60, elapsed=60),
    "model:regional-1": Budget(cpu=60, elapsed=60),
    "model:home-3": Budget(cpu=60, elapsed=60),
    "model:ordered-3": Budget(cpu=60, elapsed=60),
    "kafka-clients:python": Budget(cpu=60, elapsed=60),
    "kafka-clients:node": Budget(cpu=60, elapsed=60),
    "kafka-clients:tools": Budget(cpu=60, elapsed=60),
    "kafka-clients:connect": Budget(cpu=60, elapsed=60),
    "kafka-clients:flink": Budget(cpu=60, elapsed=60),
    "kafka-clients:oauth": Budget(cpu=60, elapsed=60),
    "kafka-clients:failover": Budget(cpu=60, elapsed=60),
    "examples": Budget(cpu=60, elapsed=60),
    "conformance:short": Budget(cpu=60, elapsed=60),
    "terraform": Budget(cpu=60, elapsed=60),
    "package:hosts": Budget(cpu=60, elapsed=60),
    "build-operator": Budget(cpu=60),
    "kubernetes:short": Budget(cpu=60, elapsed=60),
    "released:0.2.0:go": Budget(cpu=60, elapsed=60),
    "released:0.2.0:examples": Budget(cpu=60, elapsed=60),
    "released:0.2.0:kafka-node": Budget(cpu=60, elapsed=60),
    "released:0.2.0:terraform-modules": Budget(cpu=60, elapsed=60),
    "released:0.3.0:terraform-modules": Budget(cpu=60, elapsed=60),
}


def over_budget(results: Sequence[Result], budgets: Mapping[str, Budget]) -> list[str]:
    return [
        f"{result.step}: {used:.0f} s of {kind} time; the budget is {allowed} s"
        for result in results
        if (budget := budgets.get(result.step))
        for kind, used, allowed in (
            ("CPU", result.cpu_seconds, budget.cpu),
            ("elapsed", result.seconds, budget.elapsed),
        )
        if 0 < allowed < round(used)
    ]
