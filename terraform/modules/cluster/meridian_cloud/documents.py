"""The JSON objects in a control bucket. During an upgrade, old agents share them with a new rollout program."""

import hashlib
import json
from dataclasses import dataclass
from typing import Any, TypedDict

from .adapters import Cloud

INVENTORY_KEY = "inventory.json"
CA_KEY = "ca.crt"
REPORT_KEY = "status/region.json"
BACKUP_KEY = "status/backup.json"


def approval_key(node: str) -> str:
    return f"approved/{node}.json"


def status_key(node: str) -> str:
    return f"status/nodes/{node}.json"


def package_key(checksum: str) -> str:
    return f"packages/{checksum}.deb"


class BackupSchedule(TypedDict):
    every_hours: float
    keep_days: int


class Region(TypedDict):
    location: str
    witness: bool
    control_bucket: str
    backup_url: str | None
    backups: BackupSchedule | None
    secrets: dict[str, str]


class Node(TypedDict):
    id: int
    region: str
    endpoint: str
    device: str
    file_system: str
    disk_gb: int
    # Names that the node's certificate must cover. The first is the node's own.
    hosts: list[str]


class Deployment(TypedDict):
    """The facts that can reach all nodes at once, because they restart none."""

    cluster_uuid: str
    founders: list[str]
    # ID of the node that generates the cluster's secrets.
    seed: int
    regions: dict[str, Region]
    nodes: dict[str, Node]


class Inventory(TypedDict):
    deployment: Deployment
    # The only disk with which each node may run, by node name. Entries are never changed or removed, so an empty disk
    # cannot take a founder's place and found a second cluster.
    disks: dict[str, str]
    # Agents echo it, which proves that a status is newer than every earlier approval.
    nonce: str


class Installation(TypedDict):
    """Everything whose change restarts the node."""

    package: str
    configuration: str
    units: dict[str, str]
    restart_token: str


class Approval(TypedDict):
    agent: str
    installation: Installation


class Status(TypedDict):
    nonce: str
    # Digest of the approval that is in effect, or empty while the agent has not applied the current one.
    revision: str
    disk: str
    ca_certificate: str
    running: bool
    # None if the probe failed, in which case the node may be serving.
    ready: bool | None
    # Why the node has not converged, or empty.
    problem: str
    # Whether the problem needs an operator.
    failed: bool
    # Whether the node has verified its tiering bucket and master keys. True for a witness.
    can_tier: bool


def digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()


@dataclass(frozen=True)
class ControlBucket:
    cloud: Cloud
    name: str

    def read(self, key: str) -> Any:
        content = self.cloud.read_object(self.name, key)
        return None if content is None else json.loads(content)

    def write(self, key: str, value: object) -> None:
        self.cloud.write_object(self.name, key, json.dumps(value, indent=1).encode(), "application/json")
