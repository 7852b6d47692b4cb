"""The node agent, which converges its machine to the node's approval and reports the result.

Each pass reads the nonce before the approval, and reports last. A status therefore covers all approvals that were
written before its nonce.
"""

import json
import random
import sys
import time
from collections.abc import Callable
from threading import Thread

from . import backups, disk, service
from .adapters import connect
from .credentials import ACCOUNT_ROLES, AGENT_ACCOUNT, Credentials, connection_flags
from .documents import (
    INVENTORY_KEY,
    REPORT_KEY,
    Approval,
    ControlBucket,
    Installation,
    Inventory,
    Status,
    approval_key,
    digest,
    status_key,
)
from .host import (
    CONFIGURATION,
    DATA_DIRECTORY,
    TLS_DIRECTORY,
    CommandError,
    Failure,
    Pending,
    node_user_file,
    read_file,
    run,
)
from .membership import Member, admission_commands, is_backup_node, membership_problem

POLL_INTERVAL_SECONDS = 3
# A new nonce starts a pass at once.
PASS_INTERVAL_SECONDS = 20
# On the data disk, so that a new machine does not need the first owner key, which may have been revoked.
ACCOUNTS_MARKER = DATA_DIRECTORY / "agent-accounts-created"


class Reconciliation:
    """One pass of the agent. Every step is safe to repeat."""

    def __init__(self, bucket: ControlBucket, name: str, inventory: Inventory, approval: Approval) -> None:
        self.bucket = bucket
        self.approval = approval
        self.nonce = inventory["nonce"]
        self.deployment = inventory["deployment"]
        self.node = self.deployment["nodes"][name]
        self.region = self.deployment["regions"][self.node["region"]]
        self.is_founder = name in self.deployment["founders"]
        self.recorded_disk = inventory["disks"].get(name)
        self.credentials = Credentials(bucket.cloud, inventory, name)
        self.formatted_disk = ""
        self.can_tier = self.region["witness"]
        self.members: list[Member] = []
        self.errors: list[Exception] = []

    def run(self) -> Status:
        installation = self.approval["installation"]
        self.attempt(lambda: self.start(installation))
        is_started = service.is_started_with(installation)
        if is_started:
            self.attempt(self.check_service)
            self.attempt(lambda: disk.grow(self.node["device"], self.node["disk_gb"]))
        # These steps continue after a rejected upgrade, while the earlier installation runs.
        if self.recorded_disk:
            self.attempt(self.credentials.renew_certificates)
            if not self.region["witness"]:
                # Terraform replaces a deleted secret with an empty one, which must not go unnoticed.
                self.attempt(self.credentials.tiering_key)
            self.attempt(lambda: self.update_membership(may_join=is_started))
        failures = [error for error in self.errors if isinstance(error, Failure)]
        return Status(
            nonce=self.nonce,
            revision=digest(self.approval) if is_started else "",
            disk=self.formatted_disk,
            ca_certificate=read_file(TLS_DIRECTORY / "ca.crt"),
            running=service.is_running(),
            ready=service.readiness().is_ready,
            problem="; ".join(str(error) or repr(error) for error in failures or self.errors),
            failed=bool(failures),
            can_tier=self.can_tier,
        )

    def attempt(self, step: Callable[[], object]) -> None:
        try:
            step()
        except Exception as error:
            self.errors.append(error)

    def start(self, installation: Installation) -> None:
        if service.is_started_with(installation):
            return
        service.install(self.bucket, installation)
        self.credentials.install_tiering_files()
        self.credentials.renew_certificates()
        disk.mount(self.node, is_new=not self.recorded_disk)
        self.formatted_disk = self.format_if_empty()
        if not self.recorded_disk:
            raise Pending("the rollout has not recorded its disk yet")
        if self.formatted_disk != self.recorded_disk:
            raise Failure(f"its disk is {self.formatted_disk}, but was {self.recorded_disk}. {disk.REPLACE_ADVICE}")
        service.restart(installation, self.recorded_disk if self.is_founder else None)

    def format_if_empty(self) -> str:
        owner_key = self.credentials.owner_key() if self.is_founder and not self.recorded_disk else ""
        with node_user_file(owner_key) as key, node_user_file() as report:
            flags = [f"--owner-key-file={key}"] if owner_key else []
            try:
                run("meridian", "format", f"--config={CONFIGURATION}", "--if-empty", f"--report={report}", *flags)
            except CommandError as error:
                raise Failure(error) from error
            return str(json.loads(report.read_text())["disk"])

    def check_service(self) -> None:
        if (DATA_DIRECTORY / "removed").exists():
            raise Failure("it was removed from the cluster. Add it to `retired`, or drop its region from `regions`")
        service.check_not_crashed()
        if problem := service.readiness().problem:
            raise Pending(problem)
        if self.is_founder and not ACCOUNTS_MARKER.exists():
            self.create_accounts()
        if not self.region["witness"]:
            flags = connection_flags(AGENT_ACCOUNT, self.node["endpoint"])
            metrics = run("meridian", "node", "show", self.node["id"], "--metrics", "--timeout=10s", *flags)
            self.can_tier = "meridian_tier_store_usable 1" in metrics.splitlines()

    def create_accounts(self) -> None:
        with node_user_file(self.credentials.owner_key()) as key:
            flags = [f"--endpoint={self.node['endpoint']}", f"--tls-ca={TLS_DIRECTORY}/ca.crt", f"--api-key-file={key}"]
            for account, role in ACCOUNT_ROLES.items():
                run("meridian", "service-account", "create", account, *flags)
                run("meridian", "grant", "create", f"service:{account}", role, "cluster", *flags)
        ACCOUNTS_MARKER.touch()

    def list_members(self) -> tuple[list[Member], list[str]]:
        """Also returns the connection flags of the node that answered. It tries only a few, to keep the pass short."""
        regions = self.deployment["regions"]
        servers = [node for node in self.deployment["nodes"].values() if not regions[node["region"]]["witness"]]
        if self.node in servers and service.readiness().is_ready:
            servers = [self.node]
        for server in random.sample(servers, min(3, len(servers))):
            flags = connection_flags(AGENT_ACCOUNT, server["endpoint"])
            try:
                return json.loads(run("meridian", "node", "list", "--json", "--timeout=4s", *flags)), flags
            except CommandError as error:
                problem = str(error)
        raise Pending(problem)

    def update_membership(self, may_join: bool) -> None:
        self.members, flags = self.list_members()
        self.write_report()
        if may_join and not self.is_founder:
            for command in admission_commands(self.deployment, self.node, self.members, str(CONFIGURATION)):
                run("meridian", *command, "--timeout=15s", *flags)
        if problem := membership_problem(self.node, self.members):
            raise Pending(problem)

    def is_live(self, member: Member) -> bool:
        if member["state"] != "witness":
            return member["state"] in ("live", "draining")
        # The cluster does not track a witness's liveness. A witness omits itself, because its report would outlive it.
        others = [node for node in self.deployment["nodes"].values() if node != self.node]
        return any(service.accepts_peers(node["hosts"][0]) for node in others if node["id"] == member["node"])

    def write_report(self) -> None:
        """Writes the facts that guards.tf checks at plan time."""
        nodes = self.deployment["nodes"].items()
        report = {
            "members": [
                {"id": member["node"], "region": member["region"], "live": self.is_live(member)}
                for member in self.members
            ],
            "disk_gb": {name: node["disk_gb"] for name, node in nodes if node["region"] == self.node["region"]},
            "backup_error": "",
        }
        if schedule := self.region["backups"]:
            report["backup_error"] = backups.backup_problem(schedule, backups.read_state(self.bucket), time.time())
        if self.bucket.read(REPORT_KEY) != report:
            self.bucket.write(REPORT_KEY, report)

    def back_up(self) -> None:
        schedule, url = self.region["backups"], self.region["backup_url"]
        if schedule and url and is_backup_node(self.node, self.members):
            backups.back_up_if_due(self.bucket, schedule, url, self.node["endpoint"])


def main() -> None:
    adapter, location, bucket_name, name, own_checksum = sys.argv[1:]
    bucket = ControlBucket(connect(adapter, location), bucket_name)
    reported: Status | None = None
    next_pass = 0.0
    backup = Thread()
    while True:
        try:
            inventory: Inventory = bucket.read(INVENTORY_KEY)
            if not reported or reported["nonce"] != inventory["nonce"] or time.monotonic() >= next_pass:
                approval: Approval = bucket.read(approval_key(name))
                if approval["agent"] != own_checksum:
                    print("exiting to load the approved agent")
                    return
                reconciliation = Reconciliation(bucket, name, inventory, approval)
                status = reconciliation.run()
                if not reported or reported["problem"] != status["problem"]:
                    print(f"node {name}: {status['problem'] or 'ready'}")
                if status != reported:
                    bucket.write(status_key(name), status)
                reported, next_pass = status, time.monotonic() + PASS_INTERVAL_SECONDS
                if status["ready"] and not backup.is_alive():
                    backup = Thread(target=reconciliation.back_up, daemon=True)
                    backup.start()
        except Exception as error:
            print(f"node {name} cannot report to the bucket {bucket_name}, and will retry: {error!r}")
        time.sleep(POLL_INTERVAL_SECONDS)
