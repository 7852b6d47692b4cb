"""An application that is declared in YAML and publishes from a pod, and the check that none of its events is lost."""

import json
import os
import threading
from collections import Counter

from .harness import Namespace, check, log, wait
from .region import Region

STREAM = "orders"
EVENT_INTERVAL_SECONDS = 0.1
MANIFESTS = f"""
apiVersion: meridian.dev/v1alpha1
kind: MeridianStream
metadata: {{name: {STREAM}}}
spec: {{partitions: 4}}
---
apiVersion: meridian.dev/v1alpha1
kind: MeridianServiceAccount
metadata: {{name: shop}}
---
apiVersion: meridian.dev/v1alpha1
kind: MeridianGrant
metadata: {{name: shop-publishes}}
spec: {{serviceAccount: shop, role: publisher, stream: {STREAM}}}
"""


class Load:
    """Publishes the numbers from 0 on, in the namespace of a region."""

    def __init__(self, region: Region) -> None:
        self.region = region
        self.namespace: Namespace = region.namespace
        self.tenant = region.create_tenant(self.namespace)
        self.sent = 0
        self._runs = 0
        self.namespace.apply(MANIFESTS)
        region.wait_ready()
        self.namespace.wait_ready("MeridianStream", STREAM)
        self.namespace.wait_ready("MeridianServiceAccount", "shop")
        self.namespace.wait_ready("MeridianGrant", "shop-publishes")
        self.start()

    def start(self) -> None:
        """Starts a publisher, and returns when the region has stored one of its events."""
        self._runs += 1
        self._pod, self._first, self._stopping = f"publisher-{self._runs}", self.sent, threading.Event()
        self.namespace.start_client(
            self._pod, "shop", ["publish", STREAM, "--text", "--json", "--file", "/input/events"]
        )
        pipe = wait("the publisher reads its input", self._open_pipe)
        self._feeder = threading.Thread(target=self._feed, args=[pipe], daemon=True)
        self._feeder.start()
        wait("the first event is stored", lambda: self._first in self._stored(self.region))

    def _open_pipe(self) -> int | None:
        pod = self.namespace.get("Pod", self._pod)
        check(pod["status"]["phase"] != "Failed", "the publisher failed")
        folder = f"/var/lib/kubelet/pods/{pod['metadata']['uid']}/volumes/kubernetes.io~empty-dir/input"
        try:
            return os.open(f"{folder}/events", os.O_WRONLY | os.O_NONBLOCK)
        except OSError:
            return None

    def _feed(self, pipe: int) -> None:
        os.set_blocking(pipe, True)
        try:
            while not self._stopping.wait(EVENT_INTERVAL_SECONDS):
                os.write(pipe, b"%d\n" % self.sent)
                self.sent += 1
        except BrokenPipeError:
            pass  # `stop` reports why the publisher has exited.
        finally:
            os.close(pipe)

    def _stored(self, region: Region) -> Counter[int]:
        return Counter(map(int, region.meridian("consume", STREAM, "--tenant", self.tenant, "--until-latest").split()))

    def stop(self) -> float:
        """Checks that the publisher saw no error. Returns its longest wait for an acknowledgement, in milliseconds."""
        self._stopping.set()
        self._feeder.join()
        lines = self.namespace.client_output(self._pod).splitlines()
        summary = json.loads(next(line for line in lines if line.startswith("{")))
        sent = self.sent - self._first
        check(summary["events"] == sent, f"the publisher was given {sent} events, but reports {summary}")
        log(f"{sent} events were acknowledged, in {summary['ack_ms']} ms")
        return float(summary["ack_ms"]["max"])

    def verify(self, *other_regions: Region) -> None:
        """Checks that every region has each event exactly once."""
        regions = [self.region, *other_regions]
        report = self.region.query("verify", STREAM, "--tenant", self.tenant, "--wait", "2m")
        check(report["agree"] and len(report["regions"]) == len(regions), f"verify reports {report}")
        sent = Counter(range(self.sent))
        for region in regions:
            stored = self._stored(region)
            lost, extra = sorted(sent - stored), sorted(stored - sent)
            check(stored == sent, f"region {region.name} lost events {lost}, and has events {extra} too often")
        log(f"all {self.sent} events are stored exactly once")

    def finish(self, *other_regions: Region) -> None:
        self.stop()
        self.verify(*other_regions)
