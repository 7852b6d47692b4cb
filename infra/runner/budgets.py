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


# For two 2 GHz Xeon cores. The budgets of builds and linters cover their first run after `make build`.
BUDGETS = {
    "rustfmt": Budget(cpu=30),
    "links": Budget(cpu=5),
    "guarantees": Budget(cpu=5),
    "lint-scripts": Budget(cpu=130),
    "build-console": Budget(cpu=70),
    "lint-console": Budget(cpu=40),
    "fetch-crates": Budget(cpu=5),
    "cargo-deny": Budget(cpu=10),
    "runner-tests": Budget(cpu=5, elapsed=5),
    "guarantees-tests": Budget(cpu=5, elapsed=5),
    "conformance-driver-tests": Budget(cpu=5, elapsed=5),
    "client-benches-tests": Budget(cpu=5, elapsed=5),
    "cloud-agent-tests": Budget(cpu=5, elapsed=5),
    "console-tests": Budget(cpu=60, elapsed=60),
    "tidy": Budget(cpu=90),
    "lint-examples": Budget(cpu=220),
    "lint-go-client": Budget(cpu=90),
    "lint-python-client": Budget(cpu=55),
    "lint-typescript-client": Budget(cpu=100),
    "lint-java-client": Budget(cpu=65),
    "lint-kafka-clients": Budget(cpu=60),
    "lint-model": Budget(cpu=15),
    "lint-terraform": Budget(cpu=400),
    "lint-go-tools": Budget(cpu=100),
    "build-tests": Budget(cpu=2235),
    "build-binary": Budget(cpu=5),
    "fetch-servers": Budget(cpu=10),
    "rust-tests": Budget(cpu=820, elapsed=545),
    "clippy": Budget(cpu=1515),
    "doctests": Budget(cpu=20),
    "chaos:smoke": Budget(cpu=165, elapsed=105),
    "sim:smoke": Budget(cpu=80, elapsed=55),
    "sim:nodes": Budget(cpu=100, elapsed=70),
    "model:home-1": Budget(cpu=55, elapsed=75),
    "go-client": Budget(cpu=30, elapsed=50),
    "python-client": Budget(cpu=15, elapsed=25),
    "typescript-client": Budget(cpu=20, elapsed=40),
    "java-client": Budget(cpu=20, elapsed=40),
    "command-clusters": Budget(cpu=160, elapsed=135),
    "failover-clusters": Budget(cpu=200, elapsed=130),
    "move-clusters": Budget(cpu=100, elapsed=100),
    "chaos:machines": Budget(cpu=150, elapsed=355),
    "chaos:storage": Budget(cpu=185, elapsed=135),
    "chaos:zones": Budget(cpu=60, elapsed=60),
    "chaos:moves": Budget(cpu=150, elapsed=150),
    "chaos:other": Budget(cpu=455, elapsed=415),
    "sim:tiering": Budget(cpu=180, elapsed=120),
    "sim:placement": Budget(cpu=300, elapsed=200),
    "sim:conversions": Budget(cpu=300, elapsed=200),
    "sim:moves": Budget(cpu=460, elapsed=300),
    "sim:features": Budget(cpu=690, elapsed=420),
    "sim:coverage": Budget(cpu=360, elapsed=210),
    "model:ordered-1": Budget(cpu=145, elapsed=125),
    "model:regional-1": Budget(cpu=145, elapsed=115),
    "model:regional-3": Budget(cpu=200, elapsed=150),
    "model:home-3": Budget(cpu=200, elapsed=150),
    "kafka-clients:python": Budget(cpu=200, elapsed=260),
    "kafka-clients:go": Budget(cpu=95, elapsed=125),
    "kafka-clients:node": Budget(cpu=100, elapsed=150),
    "kafka-clients:tools": Budget(cpu=160, elapsed=145),
    "kafka-clients:flink": Budget(cpu=95, elapsed=95),
    "kafka-clients:oauth": Budget(cpu=10, elapsed=30),
    "kafka-clients:compaction": Budget(cpu=70, elapsed=150),
    "kafka-clients:failover": Budget(cpu=450, elapsed=600),
    "kafka-clients:drill": Budget(cpu=600, elapsed=540),
    "demo": Budget(cpu=30, elapsed=45),
    "browser:short": Budget(cpu=95, elapsed=160),
    "http-clients": Budget(cpu=45, elapsed=60),
    "examples": Budget(cpu=50, elapsed=105),
    "conformance:short": Budget(cpu=150, elapsed=130),
    "conformance:nginx": Budget(cpu=180, elapsed=180),
    "terraform": Budget(cpu=790, elapsed=720),
    "cloud:aws-plans": Budget(cpu=150, elapsed=160),
    "cloud:gcp": Budget(cpu=180, elapsed=160),
    "package:hosts": Budget(cpu=195, elapsed=430),
    "build-operator": Budget(cpu=215),
    "kubernetes:short": Budget(cpu=55, elapsed=130),
    "kubernetes:platform": Budget(cpu=55, elapsed=230),
    "kubernetes:recovery": Budget(cpu=55, elapsed=280),
    "released:0.1.0:rust": Budget(cpu=110, elapsed=130),
    "released:0.1.0:rust-source": Budget(cpu=120, elapsed=155),
    "released:0.2.0:examples": Budget(cpu=90, elapsed=90),
    "released:0.2.0:go": Budget(cpu=35, elapsed=70),
    "released:0.2.0:kafka-node": Budget(cpu=60, elapsed=60),
    "released:0.2.0:terraform-configurations": Budget(cpu=200, elapsed=255),
    "released:0.2.0:terraform-modules": Budget(cpu=20, elapsed=20),
    "released:0.3.0:examples": Budget(cpu=40, elapsed=65),
    "released:0.3.0:go": Budget(cpu=45, elapsed=115),
    "released:0.3.0:java": Budget(cpu=95, elapsed=160),
    "released:0.3.0:python": Budget(cpu=30, elapsed=90),
    "released:0.3.0:rust-source": Budget(cpu=130, elapsed=200),
    "released:0.3.0:terraform-configurations": Budget(cpu=410, elapsed=490),
    "released:0.3.0:terraform-modules": Budget(cpu=20, elapsed=20),
    "released:0.3.0:typescript": Budget(cpu=60, elapsed=125),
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
