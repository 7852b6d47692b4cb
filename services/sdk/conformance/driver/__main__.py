"""Selects clients and scenarios, starts the clusters and agents that they share, and prints the results."""

import argparse
import asyncio
import contextlib
import itertools
import json
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Coroutine
from pathlib import Path
from typing import Any

from .agents import CLIENTS, SDK, Agent, Client, build_agent
from .basics import run_basics
from .cluster import Cluster, start_cluster
from .delivery import DeliveryScenario
from .events import Failure, Json
from .failover import run_failover
from .faults import run_fault, uses_nginx
from .history import run_history
from .interop import run_interop
from .nginx import start_nginx
from .rules import RULES, Trial


def load(folder: str) -> dict[str, Json]:
    return {file.stem: json.loads(file.read_text()) for file in sorted((SDK / "scenarios" / folder).glob("*.json"))}


DELIVERY, FAILOVER, FAULTS = load("."), load("publishing"), load("faults")
SHORT = [*DELIVERY, *FAILOVER, *RULES, "basics", "interop"]
# These tests run alone, for one client at a time.
EXCLUSIVE = [
    # A stopping worker waits only 500 ms for its last Receive call, which can take longer beside the other tests.
    "queue-worker-leaves",
    # Its connections delay other tests' calls by seconds, and those of all clients would exceed the node's limit.
    "many-consumers",
]
NGINX_RELOAD_INTERVAL = 2
CLUSTER_FLAGS = {
    "basic": ["--nodes=1"],
    "secure": ["--nodes=1", "--secure"],
    "replicated": ["--nodes=3", "--processes", "--secure"],
}


class Run:
    def __init__(self, scenarios: list[str], folder: Path, is_proxied: bool) -> None:
        self.scenarios, self.folder, self.is_proxied = scenarios, folder, is_proxied
        self.passed = self.failed = 0

    def record(self, scenario: str, started: float, failures: dict[str, Exception | None]) -> None:
        for client, failure in failures.items():
            result = f"FAILED: {failure}" if failure else "ok"
            print(f"{time.monotonic() - started:5.1f} s  {client:<10}  {scenario:<26}  {result}", flush=True)
            self.failed += failure is not None
            self.passed += failure is None

    async def attempt(self, scenario: str, client: Client, test: Coroutine[Any, Any, None]) -> None:
        started = time.monotonic()
        try:
            await test
        except Failure as failure:
            self.record(scenario, started, {client.name: failure})
        else:
            self.record(scenario, started, {client.name: None})

    async def run_in_turn(self, names: list[str], client: Client, agent: Agent, cluster: Cluster) -> None:
        """Runs those of the named rules and delivery scenarios that are selected."""
        for name in (name for name in names if name in self.scenarios):
            stream = f"{name}-{client.name}"
            if name in RULES:
                test = Trial(stream, cluster, client, agent).run(RULES[name])
            else:
                test = DeliveryScenario(DELIVERY[name], stream, cluster).run(client, agent)
            await self.attempt(name, client, test)

    async def run_short(self, client: Client, agent: Agent, cluster: Cluster) -> None:
        # This test has no short timeout, so it runs first: a new JVM can take ten seconds for its first call.
        if "basics" in self.scenarios:
            await self.attempt("basics", client, run_basics(f"basics-{client.name}", cluster, agent))
        # Rules and failover scenarios mostly wait for a timeout, so they run beside the others.
        failovers = [
            self.attempt(name, client, run_failover(spec, f"{name}-{client.name}", cluster, client.name, agent))
            for name, spec in FAILOVER.items()
            if name in self.scenarios
        ]
        sequences = [[name for name in names if name not in EXCLUSIVE] for names in (DELIVERY, RULES)]
        await asyncio.gather(*(self.run_in_turn(names, client, agent, cluster) for names in sequences), *failovers)

    async def run_on(self, kind: str, clients: list[Client]) -> None:
        """Runs the scenarios that use this kind of cluster."""
        faults = [name for name, spec in FAULTS.items() if name in self.scenarios and spec["cluster"] == kind]
        has_short = kind == "basic" and not set(SHORT).isdisjoint(self.scenarios)
        has_history = kind == "basic" and "history" in self.scenarios
        if not faults and not has_short and not has_history:
            return
        async with contextlib.AsyncExitStack() as cleanup:
            enter = cleanup.enter_async_context
            cluster = await enter(start_cluster(self.folder / kind, *CLUSTER_FLAGS[kind]))
            for node in cluster.nodes if self.is_proxied and kind == "basic" else ():
                nginx = await enter(start_nginx(cluster.direct_endpoint(node), self.folder))
                cluster.proxied_endpoints[node] = nginx.endpoint
                cleanup.callback(asyncio.create_task(nginx.reload_every(NGINX_RELOAD_INTERVAL)).cancel)
            agents = {client.name: await enter(client.start_agent(kind)) for client in clients}
            if has_short:
                await asyncio.gather(*(self.run_short(client, agents[client.name], cluster) for client in clients))
                for name, client in itertools.product(EXCLUSIVE, clients):
                    await self.run_in_turn([name], client, agents[client.name], cluster)
            if has_short and "interop" in self.scenarios:
                self.record("interop", time.monotonic(), await run_interop(cluster, agents))
            for client in clients if has_history else ():
                await self.attempt("history", client, run_history(cluster, client.name, agents[client.name]))
            if faults:
                pairs = {c.name: (agents[c.name], await enter(c.start_agent(f"{kind}-peer"))) for c in clients}
                for name in faults:
                    self.record(name, time.monotonic(), await run_fault(name, FAULTS[name], cluster, pairs))

    async def run(self, names: list[str]) -> None:
        task = asyncio.current_task()
        assert task
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            asyncio.get_running_loop().add_signal_handler(number, task.cancel)
        clients = []
        for name in names:
            started = time.monotonic()
            try:
                if command := await build_agent(name):
                    clients.append(Client(name, command, self.folder))
            except Failure as failure:
                self.record("build", started, {name: failure})
        for kind in CLUSTER_FLAGS:
            await self.run_on(kind, clients)


def main() -> int:
    parser = argparse.ArgumentParser("test.sh", description="Runs the conformance tests of the clients.")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--full", action="store_true", help="also run the fault matrix")
    mode.add_argument(
        "--nginx", action="store_true", help="connect through an nginx that reloads, and inject its faults"
    )
    names = [*SHORT, "history", *FAULTS]
    parser.add_argument("--only", action="append", choices=names, metavar="SCENARIO", help="run only: %(choices)s")
    parser.add_argument("clients", nargs="*", metavar="CLIENT", help=f"default: {' '.join(CLIENTS)}")
    arguments = parser.parse_args()
    if unknown := set(arguments.clients) - set(CLIENTS):
        parser.error(f"unknown client {unknown.pop()}: choose from {', '.join(CLIENTS)}")
    faults = [name for name, spec in FAULTS.items() if arguments.full or (arguments.nginx and uses_nginx(spec))]
    scenarios = arguments.only or [*SHORT, *faults, *(["history"] if arguments.full else [])]
    run = Run(scenarios, Path(tempfile.mkdtemp(prefix="meridian-conformance-")), arguments.nginx)
    try:
        asyncio.run(run.run(list(dict.fromkeys(arguments.clients or CLIENTS))))
    except (Failure, asyncio.CancelledError) as failure:
        print(f"FAILED: {str(failure) or 'interrupted'}")
        run.failed += 1
    print(f"{run.passed} passed, {run.failed} failed")
    if run.failed:
        print(f"The logs of the agents and nodes are in {run.folder}")
        return 1
    shutil.rmtree(run.folder)
    return 0


if __name__ == "__main__":
    sys.exit(main())
