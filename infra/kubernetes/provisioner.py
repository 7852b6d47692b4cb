"""Creates, expands and deletes the test cluster's volumes. A volume is a folder, and its size is not enforced."""

import shutil
import time

from . import api
from .api import Object

PROVISIONER = "meridian.dev/test-folders"
VOLUMES = "/api/v1/persistentvolumes"
POLL_INTERVAL_SECONDS = 0.5


def create(claim: Object) -> None:
    metadata, spec = claim["metadata"], claim["spec"]
    name = f"pvc-{metadata['uid']}"
    folder = api.STATE / "volumes" / name
    # A new ext4 file system is not empty.
    (folder / "lost+found").mkdir(mode=0o700, parents=True, exist_ok=True)
    on_node = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["node"]}]}
    volume = {
        "metadata": {"name": name, "annotations": {"pv.kubernetes.io/provisioned-by": PROVISIONER}},
        "spec": {
            "accessModes": spec["accessModes"],
            "capacity": spec["resources"]["requests"],
            "claimRef": {key: metadata[key] for key in ("namespace", "name", "uid")},
            "local": {"path": str(folder)},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [on_node]}},
            "persistentVolumeReclaimPolicy": "Delete",
            "storageClassName": spec["storageClassName"],
        },
    }
    if not api.find(f"{VOLUMES}/{name}"):
        api.request("POST", VOLUMES, volume)


def expand(claim: Object) -> None:
    metadata, capacity = claim["metadata"], {"capacity": claim["spec"]["resources"]["requests"]}
    api.request("PATCH", f"{VOLUMES}/{claim['spec']['volumeName']}", {"spec": capacity})
    path = f"/api/v1/namespaces/{metadata['namespace']}/persistentvolumeclaims/{metadata['name']}"
    api.request("PATCH", f"{path}/status", {"status": capacity})


def reconcile() -> None:
    for claim in api.items("/api/v1/persistentvolumeclaims"):
        if claim["metadata"].get("annotations", {}).get("volume.kubernetes.io/storage-provisioner") != PROVISIONER:
            continue
        if claim["status"]["phase"] == "Pending":
            create(claim)
        elif claim["status"].get("capacity") not in (None, claim["spec"]["resources"]["requests"]):
            expand(claim)
    for volume in api.items(VOLUMES):
        if volume["status"]["phase"] == "Released":
            name = volume["metadata"]["name"]
            shutil.rmtree(api.STATE / "volumes" / name, ignore_errors=True)
            api.delete_if_present(f"{VOLUMES}/{name}")


if __name__ == "__main__":
    while True:
        try:
            reconcile()
        except (api.ApiError, *api.UNAVAILABLE) as error:
            print(error)
        time.sleep(POLL_INTERVAL_SECONDS)
