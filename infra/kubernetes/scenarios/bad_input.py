"""Invalid or untimely changes to a region. Each gets a rejection or a condition that names the cause."""

import os
import signal
import subprocess
import time
from pathlib import Path

from .. import api, installation
from ..harness import NODE_IMAGE, Namespace, check, expect_rejection, log, scenario, wait
from ..installation import NEWER_NODE_IMAGE
from ..load import Load
from ..region import Region
from .operations import CLAIM, images, wait_until_deleted

API_OUTAGE_SECONDS = 600


@scenario
def invalid_spec(namespace: Namespace) -> None:
    expect_rejection(lambda: Region(namespace, nodes=2), "nodes must be at least replicationFactor")

    region = Region(namespace, storage={"size": "10Gi", "storageClassName": "no-such-class"})
    region.wait_not_ready("no-such-class")
    region.patch(storage={"storageClassName": "standard"})
    region.wait_ready()

    pods = region.uids("Pod")
    expect_rejection(lambda: region.patch(nodes=2), "nodes must be at least replicationFactor")
    expect_rejection(lambda: region.patch(storage={"size": "9000Mi"}), "storage.size cannot be reduced")
    region.patch(image="meridian:0.1.0")
    region.wait_not_ready("feature level")
    region.patch(image=NODE_IMAGE)
    region.wait_ready(min_pods=3)
    check(pods == region.uids("Pod"), "a refused change restarted a node")

    Region(namespace, "us", join={"secretName": "no-such-secret"}).wait_not_ready("no-such-secret")


@scenario
def recreated(namespace: Namespace) -> None:
    region = Region(namespace)
    load = Load(region)
    load.stop()
    claims, cluster = region.uids(CLAIM), region.get()["status"]["clusterUuid"]

    region.patch(image=NEWER_NODE_IMAGE)
    wait("the first node is upgraded", lambda: NEWER_NODE_IMAGE in images(region))
    region.delete()
    wait_until_deleted(region, "Pod")
    check(claims == region.uids(CLAIM), "the volumes were not retained")

    region.create()
    region.wait_ready()
    check(claims == region.uids(CLAIM), "the recreated region has other volumes")
    check(region.get()["status"]["clusterUuid"] == cluster, "the recreated region founded another cluster")
    region.check_members()
    load.start()
    load.finish()


def is_api_ready() -> bool:
    try:
        return api.text("/readyz") == "ok"
    except (api.ApiError, *api.UNAVAILABLE):
        return False


@scenario
def api_server_away(namespace: Namespace) -> None:
    region = Region(namespace)
    load = Load(region)
    claims, operators = region.uids(CLAIM), installation.process_ids()
    region.patch(image=NEWER_NODE_IMAGE)
    wait("the first node is upgraded", lambda: NEWER_NODE_IMAGE in images(region))

    log(f"stopping the API server for {API_OUTAGE_SECONDS} s")
    os.kill(int((api.STATE / "pids" / "kube-apiserver").read_text()), signal.SIGKILL)
    try:
        time.sleep(API_OUTAGE_SECONDS)
    finally:
        component = Path(__file__).parents[1] / "component.sh"
        subprocess.run(["setsid", "--fork", component, "kube-apiserver"], stdin=subprocess.DEVNULL, check=True)
        wait("the API server is back", is_api_ready)

    region.wait_ready(done=lambda: images(region) == [NEWER_NODE_IMAGE] * 3)
    check(operators == installation.process_ids(), "the operator restarted")
    check(claims == region.uids(CLAIM), "a volume was replaced")
    region.check_members()
    load.finish()
