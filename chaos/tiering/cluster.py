"""Clusters of real nodes that store their segments in SeaweedFS."""

import base64
import os
import re
import shutil
import subprocess
import uuid
from pathlib import Path

from .store import BUCKET, SECRET
from .support import PORTS, STEP_TIMEOUT, request, wait_until


def meridian_command(*arguments: str) -> list[str]:
    return [os.environ["MERIDIAN_BIN"], *arguments]


def run_meridian(*arguments: str) -> str:
    result = subprocess.run(
        meridian_command(*arguments), input="", capture_output=True, text=True, timeout=STEP_TIMEOUT
    )
    assert result.returncode == 0, f"meridian {' '.join(arguments)}: {result.stdout}{result.stderr}"
    return result.stdout


def new_master_key() -> str:
    return base64.b64encode(os.urandom(32)).decode() + "\n"


class Node:
    def __init__(self, cluster_folder: Path, node_id: int, region: str) -> None:
        self.id, self.region = node_id, region
        self.folder = cluster_folder / f"{region}-{node_id}"
        self.config, self.data, self.log = (self.folder / name for name in ("node.toml", "data", "log"))
        self.key_file = cluster_folder / f"{region}.key"
        self.ports = {name: next(PORTS) for name in ("client", "peer", "admin", "kafka")}
        self.endpoint, self.peer = (f"http://127.0.0.1:{self.ports[name]}" for name in ("client", "peer"))
        self.process: subprocess.Popen[bytes] | None = None
        self.data.mkdir(mode=0o700, parents=True)

    def start(self) -> subprocess.Popen[bytes]:
        with self.log.open("a") as log:
            self.process = subprocess.Popen(
                meridian_command("serve", f"--config={self.config}"), stdout=log, stderr=log
            )
        return self.process

    def kill(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()

    def wait_until_ready(self) -> None:
        wait_until(f"node {self.id} is ready", lambda: request(self.ports["admin"], "/readyz") is not None)

    def restart(self) -> None:
        """Also empties the node's caches."""
        self.kill()
        self.start()
        self.wait_until_ready()

    def take_snapshot(self) -> None:
        self.kill()
        shutil.copytree(self.data, self.folder / "snapshot")
        self.restart()

    def roll_back(self) -> None:
        self.kill()
        shutil.rmtree(self.data)
        (self.folder / "snapshot").rename(self.data)
        self.restart()

    def run(self, command: str) -> str:
        return run_meridian(*command.split(), f"--endpoint={self.endpoint}")

    def metric(self, name: str, label: str = "") -> float:
        return self.metrics(name, label=label)[0]

    def metrics(self, *names: str, label: str = "") -> list[float]:
        """Sums each metric's series whose labels contain `label`, all from one scrape."""
        page = request(self.ports["admin"], "/metrics").decode()
        matches = (re.findall(rf"\nmeridian_{name}(\{{.*\}})? (\S+)$", page, re.MULTILINE) for name in names)
        return [sum(float(value) for labels, value in series if label in labels) for series in matches]

    def wait_for_log(self, text: str) -> None:
        wait_until(f"node {self.id} logs {text!r}", lambda: text in self.log.read_text())


class Cluster:
    """Has one founder for each entry of `regions`. `tiering` is appended to each `[tiering]` section."""

    def __init__(self, folder: Path, regions: list[str], store_port: int, prefix: str, tiering: str) -> None:
        self.folder, self.store_port, self.prefix, self.tiering = folder, store_port, prefix, tiering
        self.nodes = [Node(folder, node_id, region) for node_id, region in enumerate(regions, 1)]
        self.membership = f'[cluster]\nuuid = "{uuid.uuid4()}"\nfounding_delay = "0s"\n'
        for region_id, region in enumerate(dict.fromkeys(regions), 1):
            self.membership += f'[[cluster.regions]]\nid = {region_id}\nname = "{region}"\nshards = 2\n'
        for node in self.nodes:
            self.membership += f'[[cluster.nodes]]\nid = {node.id}\nregion = "{node.region}"\n'
            self.membership += f'peer = "{node.peer}"\nclient = "{node.endpoint}"\n'
            node.key_file.touch(0o600)
            node.key_file.write_text(new_master_key())
        self.set_key_id("first")

    def set_key_id(self, key_id: str) -> None:
        (self.folder / "credentials").write_text(f"AWS_ACCESS_KEY_ID={key_id}\nAWS_SECRET_ACCESS_KEY={SECRET}\n")

    def format(self, node: Node, node_settings: str = "") -> None:
        listeners = "\n".join(f'{name} = "127.0.0.1:{port}"' for name, port in node.ports.items())
        node.config.write_text(f"""
            [node]
            id = {node.id}
            region = "{node.region}"
            data = "data"
            {node_settings}
            [listen]
            {listeners}
            [storage]
            file_bytes = "16MiB"
            stock = 1
            retention_check_every = "250ms"
            dropped_leaves_within = "5s"
            [tiering]
            url = "s3://{BUCKET}/{self.prefix}/{node.region}"
            endpoint = "http://127.0.0.1:{self.store_port}"
            key_file = "{node.key_file}"
            credentials_file = "../credentials"
            upload_within = "1s"
            {self.tiering}
            {self.membership}""")
        run_meridian("format", f"--config={node.config}")

    def start(self) -> None:
        for node in self.nodes:
            self.format(node)
            node.start()
        for node in self.nodes:
            node.wait_until_ready()

    def add_region(self, name: str, options: str = "", has_bucket: bool = True) -> Node:
        node = Node(self.folder, len(self.nodes) + 1, name)
        node.key_file.touch(0o600)
        node.key_file.write_text(new_master_key())
        self.nodes.append(node)
        self.format(node, f'advertise_peer = "{node.peer}"\nadvertise_client = "{node.endpoint}"')
        self.nodes[0].run(f"region add {name} --config={node.config} {options}")
        node.restart()
        if has_bucket:
            wait_until("the region has a bucket", lambda: node.metric("tier_store_usable"))
        return node

    def replace(self, lost: Node) -> Node:
        lost.kill()
        node = Node(self.folder, self.nodes[-1].id + 1, lost.region)
        self.nodes.remove(lost)
        self.nodes.append(node)
        self.format(node, f'advertise_peer = "{node.peer}"\nadvertise_client = "{node.endpoint}"')
        self.nodes[0].run(f"node add --config={node.config} --replaces={lost.id}")
        node.restart()
        return node

    def stop(self) -> None:
        for node in self.nodes:
            node.kill()
