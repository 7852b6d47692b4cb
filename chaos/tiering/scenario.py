"""The base class of the tests, which share one SeaweedFS server."""

import contextlib
import shutil
import tempfile
import unittest
from pathlib import Path

from .cluster import Cluster
from .store import SECRET, Store
from .support import request

SMALL_SEGMENTS = 'segment_bytes = "1MiB"\nrequest_timeout = "3s"'


class Scenario(unittest.TestCase):
    folder: Path
    store: Store

    @classmethod
    def setUpClass(cls) -> None:
        cls.folder = Path(tempfile.mkdtemp(prefix="meridian-tiering-"))
        print(f"The nodes' logs and last metrics are in {cls.folder}", flush=True)
        cls.store = Store(cls.folder / "store")
        cls.addClassCleanup(shutil.rmtree, cls.folder / "store")
        cls.addClassCleanup(cls.store.stop)

    def new_cluster(self, *regions: str, store_port: int = 0, tiering: str = SMALL_SEGMENTS) -> Cluster:
        """All clusters of a test use the same prefix."""
        name = self.id().rpartition(".test_")[2]
        folder = Path(tempfile.mkdtemp(prefix=f"{name}-", dir=self.folder))
        cluster = Cluster(folder, list(regions), store_port or self.store.port, name, tiering)
        self.addCleanup(self.finish_cluster, cluster)
        return cluster

    def finish_cluster(self, cluster: Cluster) -> None:
        for node in cluster.nodes:
            with contextlib.suppress(OSError):
                (node.folder / "metrics").write_bytes(request(node.ports["admin"], "/metrics"))
        cluster.stop()
        for log in cluster.folder.glob("*/log"):
            shutil.rmtree(log.with_name("data"), ignore_errors=True)
            for text in (SECRET, "panicked"):
                self.assertFalse(text in log.read_text(), f"{log} contains {text!r}")
