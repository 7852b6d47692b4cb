"""Installs the operator with the Helm chart, and kills or measures its process."""

import contextlib
import os
import signal
from pathlib import Path

from . import api, harness
from .api import Object
from .harness import NODE_IMAGE, VERSION, check, collection, log, run, wait

NAMESPACE = "meridian"
RELEASE = "meridian"
CHART = "infra/helm"
OPERATOR_IMAGE = f"meridian-operator:{VERSION}"
NEWER_NODE_IMAGE = f"{NODE_IMAGE}-next"
"""The same binary under another tag."""
CTR = ("ctr", "--namespace", "k8s.io", "images")


def import_images(folder: Path) -> None:
    tags = {"meridian": [NODE_IMAGE, NEWER_NODE_IMAGE], "meridian-operator": [OPERATOR_IMAGE]}
    for archive in folder.glob("*.image.tar"):
        # The output starts with "unpacking docker.io/library/NAME:TAG".
        image = run(*CTR, "import", str(archive)).split()[1]
        prefix, _, name = image.split(":")[0].rpartition("/")
        for tag in tags[name]:
            if f"{prefix}/{tag}" != image:
                run(*CTR, "tag", "--force", image, f"{prefix}/{tag}")


def is_installed() -> bool:
    return RELEASE in run("helm", "list", "--short", "--namespace", NAMESPACE).split()


def install(*options: str) -> None:
    log("installing the chart")
    chart = Path(CHART, "Chart.yaml")
    check(f"appVersion: {VERSION}\n" in chart.read_text(), f"{chart} is out of date: set appVersion to {VERSION}")
    run("helm", "lint", "--strict", CHART)
    run("helm", "install", RELEASE, CHART, "--namespace", NAMESPACE, "--create-namespace", "--wait", *options)


def upgrade(*options: str) -> None:
    run("helm", "upgrade", RELEASE, CHART, "--namespace", NAMESPACE, "--reuse-values", *options)


def set_value(assignment: str) -> None:
    upgrade("--set", assignment)


def uninstall() -> None:
    log("uninstalling the chart")
    run("helm", "uninstall", RELEASE, "--namespace", NAMESPACE)
    wait("the operator has stopped", lambda: not pods())
    # The leader loses its permissions before it can release the Lease, which would delay the next installation.
    run("kubectl", "delete", "lease", "meridian-operator", "--namespace", NAMESPACE, "--ignore-not-found")


def reinstall() -> None:
    uninstall()
    # Helm 3 skips existing CRDs, and Helm 4 refuses to change those that the operator has applied.
    run("kubectl", "apply", "--server-side", "--force-conflicts", "--filename", f"{CHART}/crds")
    install()


def pods() -> list[Object]:
    return api.items(f"{collection('Pod', NAMESPACE)}?labelSelector=app.kubernetes.io/name=meridian-operator")


def process_ids() -> list[int]:
    return harness.process_ids(*pods())


def kill() -> None:
    """Sends SIGKILL, and replaces the pods, because the kubelet would delay each further restart for longer."""
    log("killing the operator")
    killed = pods()
    # The pods of the previous call may still be terminating, and can disappear at any time.
    for pid in process_ids():
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    for pod in killed:
        api.delete_if_present(f"{collection('Pod', NAMESPACE)}/{pod['metadata']['name']}")


def cpu_seconds() -> float:
    fields = [Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split() for pid in process_ids()]
    return sum(int(stat[11]) + int(stat[12]) for stat in fields) / os.sysconf("SC_CLK_TCK")
