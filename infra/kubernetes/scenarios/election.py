"""Leader election between the operator's two replicas."""

import json
import os
import signal
import time
from pathlib import Path

from .. import api, installation
from ..harness import Namespace, check, collection, log, scenario, wait

LEASES = f"/apis/coordination.k8s.io/v1/namespaces/{installation.NAMESPACE}/leases"
LEASE = f"{LEASES}/meridian-operator"


def holder() -> str:
    return str((api.find(LEASE) or {}).get("spec", {}).get("holderIdentity", ""))


def pod_path(name: str) -> str:
    return f"{collection('Pod', installation.NAMESPACE)}/{name}"


def process_id(pod: str) -> int:
    """Finds a pod's operator by the host name that the kubelet gives it."""
    variable = f"HOSTNAME={pod}\0".encode()
    return next(pid for pid in installation.process_ids() if variable in Path(f"/proc/{pid}/environ").read_bytes())


def wait_for_successor(leader: str, cause: str) -> str:
    start = time.monotonic()
    successor = wait("another replica leads", lambda: name if (name := holder()) != leader else None)
    log(f"FIGURE: takeover {time.monotonic() - start:.0f} s after {cause}")
    return successor


def check_reconciles(namespace: Namespace, name: str) -> None:
    namespace.create("MeridianStream", name, {})
    namespace.wait_not_ready("MeridianStream", name, "TenantNotAllowed")


@scenario
def leader_election(namespace: Namespace) -> None:
    first = wait("a replica leads", holder)
    pid = process_id(first)
    os.kill(pid, signal.SIGSTOP)
    try:
        second = wait_for_successor(first, "the leader hung")
        check_reconciles(namespace, "after-hang")
    finally:
        os.kill(pid, signal.SIGCONT)
    wait("the former leader has stopped", lambda: "lost the lease" in api.text(f"{pod_path(first)}/log"))
    check(holder() == second and pid == process_id(first), "the former leader took the lease back or exited")

    version = api.request("GET", LEASE)["metadata"]["resourceVersion"]
    api.request("DELETE", pod_path(second))
    third = wait_for_successor(second, "the leader was told to stop")
    history = api.text(f"{LEASES}?watch=true&resourceVersion={version}&timeoutSeconds=1").splitlines()
    check(
        any("holderIdentity" not in json.loads(line)["object"]["spec"] for line in history),
        "the lease was not released",
    )
    check_reconciles(namespace, "after-shutdown")

    os.kill(process_id(third), signal.SIGKILL)
    start = time.monotonic()
    check_reconciles(namespace, "after-kill")
    log(f"FIGURE: reconciling again {time.monotonic() - start:.0f} s after the leader was killed")
