"""Invalid or untimely changes to a region. Each gets a rejection or a condition that names the cause."""

import http.client
import os
import re
import signal
import subprocess
import time
from contextlib import closing
from pathlib import Path

from .. import api, installation
from ..api import Object
from ..harness import NODE_IMAGE, Namespace, check, collection, expect_rejection, log, scenario, wait
from ..installation import NEWER_NODE_IMAGE
from ..load import Load
from ..region import Region
from .operations import CLAIM, images, wait_until_deleted

API_OUTAGE_SECONDS = 600
# The operator notices an outage only with its next request.
MIN_REPORTED_OUTAGE_SECONDS = API_OUTAGE_SECONDS - 30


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


def outage_metric(operator: Object) -> int:
    with closing(http.client.HTTPConnection(operator["status"]["podIP"], 8080, timeout=30)) as connection:
        connection.request("GET", "/metrics")
        metrics = connection.getresponse().read().decode()
    return int(re.findall(r"^meridian_operator_api_server_outage_seconds (\d+)", metrics, re.MULTILINE)[0])


def check_outage_reports(namespace: Namespace, operators: list[Object]) -> None:
    def find_event() -> Object | None:
        return next((event for event in namespace.items("Event") if event["reason"] == "ApiServerUnavailable"), None)

    event = wait("the region has an event about the outage", find_event)
    log(f"{event['reason']}: {event['message']}")
    check((event["type"], event["involvedObject"]["name"]) == ("Warning", "eu"), f"unexpected event {event}")
    seconds = int(re.findall(r"for (\d+) s.*Cause: \S", event["message"])[0])
    check(seconds >= MIN_REPORTED_OUTAGE_SECONDS, f"the event reports an outage of only {seconds} s")
    wait("the outage metric is 0", lambda: not any(map(outage_metric, operators)))
    for name in (operator["metadata"]["name"] for operator in operators):
        output = api.text(f"{collection('Pod', installation.NAMESPACE)}/{name}/log")
        check("on the Kubernetes API server, retrying" in output, f"operator {name} did not log the outage")


@scenario
def api_server_away(namespace: Namespace) -> None:
    region = Region(namespace)
    load = Load(region)
    claims, operators, processes = region.uids(CLAIM), installation.pods(), set(installation.process_ids())
    region.patch(image=NEWER_NODE_IMAGE)
    wait("the first node is upgraded", lambda: NEWER_NODE_IMAGE in images(region))

    log(f"stopping the API server for {API_OUTAGE_SECONDS} s")
    os.kill(int((api.STATE / "pids" / "kube-apiserver").read_text()), signal.SIGKILL)
    try:
        time.sleep(API_OUTAGE_SECONDS)
        seconds = min(map(outage_metric, operators))
        check(seconds >= MIN_REPORTED_OUTAGE_SECONDS, f"the metric reports an outage of only {seconds} s")
    finally:
        component = Path(__file__).parents[1] / "component.sh"
        subprocess.run(["setsid", "--fork", component, "kube-apiserver"], stdin=subprocess.DEVNULL, check=True)
        wait("the API server is back", is_api_ready)

    region.wait_ready(done=lambda: images(region) == [NEWER_NODE_IMAGE] * 3)
    check(processes == set(installation.process_ids()), "the operator restarted")
    check_outage_reports(namespace, operators)
    check(claims == region.uids(CLAIM), "a volume was replaced")
    region.check_members()
    load.finish()
