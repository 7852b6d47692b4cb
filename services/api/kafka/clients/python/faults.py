"""Runs three regions of one node each, 80 ms apart, and kills, freezes or isolates them.

`meridian dev` cannot isolate a region. These nodes therefore have their own configuration, with a proxy in front of
each peer port. An isolated region remains reachable for clients.
"""

import json
import os
import random
import signal
import socket
import threading
import uuid
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

from programs import Programs
from regions import REGIONS, TIMEOUT_SECONDS, meridian, wait_until

FAULTS = ("kill", "freeze", "isolate")
HOST = "127.0.0.1"


def reserve_port(resources: ExitStack) -> int:
    """Reserves a port as `meridian dev` does: with a UDP socket, and below the ports of outgoing connections."""
    for port in random.sample(range(15_000, 32_000), 100):
        with suppress(OSError):
            resources.enter_context(socket.socket(type=socket.SOCK_DGRAM)).bind((HOST, port))
            socket.create_server((HOST, port)).close()
            return port
    raise OSError("no free port between 15000 and 32000")


class Proxy:
    """Forwards TCP connections. It holds back a connection's data while one of the connection's gates is not set."""

    def __init__(self, port: int, target_port: int, gates_of: Callable[[socket.socket], list[threading.Event]]) -> None:
        self.listener = socket.create_server((HOST, port))
        self.target_port, self.gates_of = target_port, gates_of
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self) -> None:
        with self.listener, suppress(OSError):
            while True:
                threading.Thread(target=self.serve, args=(self.listener.accept()[0],), daemon=True).start()

    def serve(self, client: socket.socket) -> None:
        with suppress(OSError), client, socket.create_connection((HOST, self.target_port)) as server:
            gates = self.gates_of(client)
            responses = threading.Thread(target=self.forward, args=(server, client, gates), daemon=True)
            responses.start()
            self.forward(client, server, gates)
            responses.join()

    @staticmethod
    def forward(source: socket.socket, target: socket.socket, gates: list[threading.Event]) -> None:
        def wait_for_gates() -> None:
            for gate in gates:
                gate.wait()

        with suppress(OSError):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(1 << 16):
                wait_for_gates()
                target.sendall(data)
        wait_for_gates()
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self.listener.shutdown(socket.SHUT_RDWR)


class Node:
    def __init__(self, programs: Programs, region: str, resources: ExitStack, zone: int = 0) -> None:
        """Zones are numbered from 1, and are for a cluster with one region."""
        self.programs, self.region, self.zone = programs, region, zone
        self.id, self.name = zone or REGIONS.index(region) + 1, f"{region}{zone or ''}"
        self.ports = {name: reserve_port(resources) for name in ("client", "peer", "admin", "kafka")}
        self.peer_proxy_port, self.kafka_proxy_port = reserve_port(resources), reserve_port(resources)
        self.endpoint, self.kafka = f"http://{HOST}:{self.ports['client']}", f"{HOST}:{self.ports['kafka']}"
        self.config_path = programs.directory / f"node-{self.name}.toml"
        self.connected = threading.Event()
        self.connected.set()

    def format(self, cluster_id: uuid.UUID, founders: list[Node]) -> None:
        lines = ["[node]", f"id = {self.id}", f'region = "{self.region}"', f'data = "data-{self.name}"']
        lines += [f'zone = "zone-{self.zone}"'] if self.zone else []
        lines += ["[listen]", *(f'{name} = "{HOST}:{port}"' for name, port in self.ports.items())]
        lines += ["[storage]", 'file_bytes = "16MiB"', "[auth]", "required = false"]
        lines += [] if self.zone else ["[wan]", 'us-eu = "80ms"', 'us-ap = "80ms"', 'eu-ap = "80ms"']
        lines += ["[cluster]", f'uuid = "{cluster_id}"', 'founding_delay = "0s"']
        for node in founders[:1] if self.zone else founders:
            lines += ["[[cluster.regions]]", f"id = {node.id}", f'name = "{node.region}"', "shards = 4"]
        for node in founders:
            lines += ["[[cluster.nodes]]", f"id = {node.id}", f'region = "{node.region}"']
            lines += [f'peer = "http://{HOST}:{node.peer_proxy_port}"', f'client = "{node.endpoint}"']
        self.config_path.write_text("\n".join(lines))
        meridian(f"format --config {self.config_path}", region=None)

    def start(self) -> None:
        command = [os.environ["MERIDIAN_BIN"], "serve", "--config", str(self.config_path)]
        self.process = self.programs.run(f"node-{self.name}.log", command)

    def run(self, command: str) -> str:
        """Runs the CLI against this node, and waits for the node if it is starting."""
        return meridian(f"{command} --endpoint {self.endpoint} --timeout {TIMEOUT_SECONDS}s", region=None)

    def home(self) -> str | None:
        """Returns the tenant's home as this node knows it, or None if the tenant is moving or out of sync."""
        tenants = map(json.loads, self.run("tenant list --json").splitlines())
        status = next(tenant for tenant in tenants if tenant["name"] == "default").get("survival")
        return status["home"] if status and status["in_sync"] and not status["moving_to"] else None

    def open_files(self) -> Iterator[str]:
        with suppress(OSError):
            for descriptor in Path(f"/proc/{self.process.pid}/fd").iterdir():
                with suppress(OSError):
                    yield os.readlink(descriptor)


def gates_of(nodes: Collection[Node], connection: socket.socket) -> list[threading.Event]:
    """Returns the gates of both nodes of a peer connection. All nodes connect from the same IP address."""
    ports = [connection.getpeername()[1], connection.getsockname()[1]]
    rows = map(str.split, Path("/proc/net/tcp").read_text().splitlines()[1:])
    sockets = {f"socket:[{row[9]}]" for row in rows if [int(end[-4:], 16) for end in row[1:3]] == ports}
    target = next(node for node in nodes if node.peer_proxy_port == ports[1])
    for source in nodes:
        if sockets.intersection(source.open_files()):
            return [] if source is target else [source.connected, target.connected]
    raise ConnectionAbortedError("the node has already closed this connection")


class DrillCluster:
    """A cluster whose default tenant has `--survive region`. Its first home is us."""

    def __init__(self, directory: Path, resources: ExitStack) -> None:
        self.resources, programs, cluster_id = resources, Programs(directory), uuid.uuid4()
        self.nodes = {region: Node(programs, region, resources) for region in REGIONS}
        resources.callback(programs.stop)
        for node in self.nodes.values():
            node.format(cluster_id, list(self.nodes.values()))
            node.start()
        gates = partial(gates_of, self.nodes.values())
        for node in self.nodes.values():
            resources.callback(Proxy(node.peer_proxy_port, node.ports["peer"], gates).close)
        for node in self.nodes.values():
            node.run("stream list")
        self.nodes["us"].run("tenant update default --survive region --home us")

    def others(self, region: str) -> list[Node]:
        return [node for node in self.nodes.values() if node.region != region]

    def endpoints(self, region: str) -> str:
        return ",".join(node.endpoint for node in [self.nodes[region], *self.others(region)])

    def bootstrap_servers(self, region: str) -> str:
        """Returns a Kafka address of each region.

        Kafka clients pick one at random. To make them start in `region`, the other addresses refuse connections until
        `open_fallbacks` is called.
        """
        fallbacks = [f"{HOST}:{node.kafka_proxy_port}" for node in self.others(region)]
        return ",".join([self.nodes[region].kafka, *fallbacks])

    def open_fallbacks(self) -> None:
        for node in self.nodes.values():
            self.resources.callback(Proxy(node.kafka_proxy_port, node.ports["kafka"], lambda _: []).close)

    def wait_for_home(self, without: str = "") -> str:
        """Waits until all regions but `without` agree on a home among them, and returns it."""
        homes: list[str | None] = []

        def is_agreed() -> bool:
            homes[:] = [node.home() for node in self.others(without)]
            return len(set(homes)) == 1 and homes[0] not in (None, without)

        wait_until(is_agreed, lambda: f"the regions to agree on a healthy home: {homes}")
        return str(homes[0])

    @contextmanager
    def fault(self, kind: str, region: str) -> Iterator[None]:
        node = self.nodes[region]
        if kind == "kill":
            node.process.kill()
            node.process.wait()
            yield
            node.start()
        elif kind == "freeze":
            node.process.send_signal(signal.SIGSTOP)
            yield
            node.process.send_signal(signal.SIGCONT)
        else:
            node.connected.clear()
            yield
            node.connected.set()
