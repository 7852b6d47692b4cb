"""Two regions and a witness on IPv6. Pruning the protected home region is the outage that causes a failover."""

import json
import socket

from .. import installation
from ..api import Object
from ..harness import Namespace, can_delete, check, collection, expect_rejection, run, scenario, wait
from ..region import KIND, Region
from .backups import BACKUP_CLAIM, run_backup
from .operations import CLAIM, wait_until_deleted

STREAM = "transfers"
TENANT = ("--tenant", "payments")


def wait_for_home(region: Region, home: str, in_sync: bool) -> None:
    def has_home() -> bool:
        tenants = map(json.loads, region.meridian("tenant", "list", "--json").splitlines())
        status: Object = next((tenant.get("survival", {}) for tenant in tenants if tenant["name"] == "payments"), {})
        return (status.get("home"), status.get("moving_to"), status.get("in_sync")) == (home, None, in_sync)

    wait(f"the tenant's home is {home}, {'in' if in_sync else 'out of'} sync", has_home)


def witnesses(region: Region) -> set[int]:
    return {node["node"] for node in region.query("node", "list") if node["state"] == "witness"}


def prune(region: Region) -> None:
    """Checks that the admission policies refuse the deletion, and then deletes the region without them."""
    namespace, path = region.namespace, region.namespace.path(KIND, region.name)
    expect_rejection(region.delete, "deletionProtection")
    wait("the namespace is protected", lambda: not can_delete(f"{collection('Namespace')}/{namespace.name}"))
    check(can_delete(f"{collection('Namespace')}/{installation.NAMESPACE}"), "another namespace is protected")
    try:
        installation.set_value("admissionPolicy.enabled=false")
        wait("the admission policy is gone", lambda: can_delete(path))
        wait_for_home(region, region.name, in_sync=True)
        # Argo CD prunes in the foreground.
        run("kubectl", "delete", "--namespace", namespace.name, KIND, region.name, "--cascade=foreground")
    finally:
        installation.set_value("admissionPolicy.enabled=true")
    wait_until_deleted(region, "Pod")


@scenario
def prune_and_failover(namespace: Namespace) -> None:
    common = {"nodes": 1, "replicationFactor": 1, "service": {"ipFamilies": ["IPv6"]}, "deletionPolicy": "Delete"}
    join = {"secretName": "eu-join"}
    expect_rejection(lambda: Region(namespace, "tiebreak", witness=True, join=join), "a witness needs")
    namespace.create(CLAIM, "backups", BACKUP_CLAIM)
    backup = {"schedule": "@daily", "suspend": True, "claimName": "backups"}
    eu = Region(namespace, "eu", deletionProtection=True, backup=backup, **common)
    us = Region(namespace, "us", join=join, **common)
    witness = Region(namespace, "tiebreak", witness=True, join=join, **common)
    for region in (eu, us, witness):
        region.wait_ready()
        families = {entry[0] for entry in socket.getaddrinfo(f"{region.name}-nodes.{namespace.name}.svc", None)}
        check(families == {socket.AF_INET6}, f"the nodes of {region.name} have addresses of {families}")

    # The failover below shows that the replacement votes.
    [lost] = witness.node_ids()
    run("kubectl", "delete", "--namespace", namespace.name, "--wait=false", "pvc,pod", f"tiebreak-{lost}")
    witness.wait_ready(done=lambda: lost not in witness.node_ids())
    wait("the cluster has only the new witness", lambda: witnesses(us) == witness.node_ids())

    eu.meridian("tenant", "create", "payments", "--survive", "region", "--prefer-regions", "eu,us")
    eu.meridian("stream", "create", STREAM, *TENANT)
    eu.publish(STREAM, range(100), *TENANT)
    claims, nodes = eu.uids(CLAIM), eu.node_ids()

    prune(eu)
    wait_for_home(us, "us", in_sync=False)
    us.publish(STREAM, range(100, 200), *TENANT)
    check(us.numbers(STREAM, *TENANT) == list(range(200)), "the failover lost or repeated events")

    eu.create()
    eu.wait_ready()
    check((claims, nodes) == (eu.uids(CLAIM), eu.node_ids()), "the region resumed with other volumes or nodes")
    report = us.query("verify", STREAM, *TENANT, "--wait", "2m")
    check(report["agree"] and len(report["regions"]) == 2, f"verify reports {report}")
    wait("the resumed region serves each event once", lambda: eu.numbers(STREAM, *TENANT) == list(range(200)))

    # The prune deleted the CronJob and its key. A stream that the region does not store must not fail its backup.
    us.meridian("stream", "create", "restricted", "--regions", "us")
    run_backup(eu, "resumed", "BackupSucceeded")

    namespace.delete(KIND, witness.name, wait_until_gone=False)
    witness.wait_not_ready("tenant payments has --survive region")
    check(witness.ready_pods() == 1, "the witness stopped although a tenant needs it")
    us.meridian("tenant", "update", "payments", "--survive", "none", "--yes")
    wait("the witness is gone", lambda: not namespace.find(KIND, witness.name))
    wait("the cluster has no witness", lambda: not witnesses(us))
    namespace.unprotect()
