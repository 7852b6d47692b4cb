"""Unusual states of regions: lost records and majorities, the smallest sizes, and simultaneous joins and deletions."""

from ..harness import Namespace, check, run, scenario, wait
from ..load import Load
from ..region import KIND, Region
from .operations import CLAIM, wait_until_deleted


@scenario
def shrink_to_one_node(namespace: Namespace) -> None:
    region = Region(namespace, deletionPolicy="Delete")
    load = Load(region)
    namespace.delete("ConfigMap", "eu-state")
    for nodes in (1, 3):
        region.patch(nodes=nodes, replicationFactor=nodes)
        region.wait_ready(min_pods=1)
        region.check_members()
        sizes = {len(shard["members"]) for shard in region.query("shard", "list")}
        check(sizes == {nodes}, f"the shards have {sizes} replicas")
    load.finish()


@scenario
def lost_majority(namespace: Namespace) -> None:
    # The first region has the catalog's majority, which a restore needs.
    eu = Region(namespace)
    us = Region(namespace, "us", join={"secretName": "eu-join"}, deletionPolicy="Delete")
    us.wait_ready()
    ids = us.node_ids()
    lost = sorted(ids)[1:]
    names = [f"us-{node}" for node in lost]
    run("kubectl", "delete", "--namespace", namespace.name, "--wait=false", "pvc,pod", *names)
    us.wait_not_ready("MajorityLost")

    annotation = f"meridian.dev/accept-data-loss={','.join(map(str, lost))}"
    run("kubectl", "annotate", "--namespace", namespace.name, KIND, "us", annotation)
    us.wait_ready(done=lambda: not us.node_ids() & set(lost))
    us.check_members()
    eu.wait_ready()


@scenario
def simultaneous_regions(namespace: Namespace) -> None:
    small = {"nodes": 1, "replicationFactor": 1}
    regions = [Region(namespace, "eu", **small)]
    regions += [Region(namespace, name, join={"secretName": "eu-join"}, **small) for name in ("us", "ap")]
    for region in regions:
        region.wait_ready()
    Region(namespace, "twin", regionName="us", join={"secretName": "eu-join"}, **small).wait_not_ready(
        "RegionNameTaken"
    )

    # Argo CD deletes in the foreground, so the garbage collector deletes the pods first.
    run("kubectl", "delete", "--namespace", namespace.name, KIND, "--all", "--cascade=foreground", "--wait=false")
    wait("all regions are deleted", lambda: not namespace.items(KIND))
    for region in regions:
        wait_until_deleted(region, "Pod", "Service")
        check(len(region.objects(CLAIM)) == 1, f"the volume of region {region.name} was not retained")


@scenario
def recreated_differently(namespace: Namespace) -> None:
    region = Region(namespace, nodes=1, replicationFactor=1)
    region.wait_ready()
    cluster = region.get()["status"]["clusterUuid"]
    region.delete()

    region.spec["storage"] = {"size": "1Gi"}
    region.create()
    region.wait_not_ready("storage.size of at least 10240Mi")
    namespace.delete(CLAIM, "eu-1")
    region.wait_ready()
    check(region.get()["status"]["clusterUuid"] != cluster, "an empty region kept the earlier cluster's UUID")
