"""A stream's owner expires, merges, heals and repairs its tier, and follows changes of keys, nodes and history."""

import json
import shutil
import subprocess
import time

from .cluster import meridian_command
from .scenario import Scenario
from .stream import EVENT_BYTES, NAME, Stream
from .support import MIB, STEP_TIMEOUT, wait_until


def attempt(node, command, text=""):
    arguments = meridian_command(*command.split(), f"--endpoint={node.endpoint}")
    return subprocess.run(arguments, input=text, capture_output=True, text=True, timeout=STEP_TIMEOUT)


def event_numbers(node):
    return sorted(int(line[:9]) for line in node.run(f"consume {NAME} --until-latest --raw").splitlines())


class Lifecycle(Scenario):
    def start(self, *regions):
        self.cluster = self.new_cluster(*regions)
        self.cluster.start()
        self.stream = Stream(self.cluster.nodes[0])
        self.publish(4 * MIB, *self.cluster.nodes)
        return self.cluster.nodes

    def publish(self, size, *nodes):
        self.stream.publish(size)
        self.stream.wait_until_evicted(*nodes)

    def objects(self):
        sizes = self.store.object_sizes(f"{self.cluster.prefix}/us")
        return {name: size for name, size in sizes.items() if "/streams/" in name}

    def wait_until_bucket_is_below(self, size):
        wait_until(f"the bucket has less than {size} bytes", lambda: sum(self.objects().values()) < size)

    def test_trims_and_retention_erase_events(self):
        [node] = self.start("us")
        first_kept = self.stream.count
        cursor = attempt(node, f"consume {NAME} --until-latest --raw --print-cursor").stderr.split()[-1]
        self.publish(8 * MIB, node)
        node.run(f"stream trim {NAME} --before={cursor}")
        self.wait_until_bucket_is_below(8.1 * MIB)
        self.assertEqual(event_numbers(node), list(range(first_kept, self.stream.count)))
        node.run(f"stream update {NAME} --retention-bytes=1MiB")
        self.wait_until_bucket_is_below(4.1 * MIB)
        self.assertEqual(event_numbers(node)[-64:], list(range(self.stream.count - 64, self.stream.count)))
        node.run(f"stream update {NAME} --region-retention=us=1m")
        self.wait_until_bucket_is_below(1)
        self.assertEqual(event_numbers(node), [])

    def test_region_erases_a_stream_that_leaves_it(self):
        self.cluster = self.new_cluster("us", "eu")
        self.cluster.start()
        us, eu = self.cluster.nodes
        self.stream = Stream(us, "--regions=us,eu")
        self.publish(4 * MIB, us, eu)
        self.assertNotEqual(self.objects(), {})
        for options in ("", "--force"):
            plan = attempt(eu, f"region remove us --dry-run {options}")
            self.assertIn("whose objects remain", plan.stdout + plan.stderr)
        eu.run(f"stream update {NAME} --regions=eu --wait --yes")
        self.assertEqual(self.objects(), {})
        self.assertEqual(self.stream.read_natively(eu), "")

    def test_small_segments_merge_and_idle_stream_costs_nothing(self):
        [node] = self.start("us")
        for _ in range(10):
            stored = node.metric("tier_stored_bytes")
            self.stream.publish(EVENT_BYTES)
            wait_until("the event is uploaded", lambda stored=stored: node.metric("tier_stored_bytes") > stored)
        wait_until("segments are merged", lambda: sum(size // EVENT_BYTES == 1 for size in self.objects().values()) < 8)
        time.sleep(3)
        commits, requests = (node.metric("tier_commits_total"), node.metric("tier_requests_total"))
        time.sleep(5)
        self.assertEqual(node.metric("tier_commits_total"), commits)
        # Twenty rounds can include one check of the marker, and one of each sweep.
        self.assertLessEqual(node.metric("tier_requests_total"), requests + 4)
        self.stream.assert_readable(node)

    def test_ownership_moves_and_keys_rotate(self):
        nodes = self.start("us", "us", "us")
        owner = max(nodes, key=lambda node: node.metric("tier_uploaded_bytes_total"))
        others = [node for node in nodes if node != owner]
        owner.kill()
        directory, _, newest = max(self.objects()).rpartition("/")
        orphans = {f"{directory}/{version:016x}-{0:016x}" for version in (1, int(newest[:16], 16) + 1)}
        for name in orphans:
            self.store.request(name, "PUT", b"interrupted")
        wait_until("the new owner deletes the orphans", lambda: not orphans & self.objects().keys())
        self.stream.node = others[0]
        self.publish(4 * MIB, *others)
        others[0].run("tenant rotate-key default --wait")
        owner.restart()
        self.stream.assert_readable(owner)

    def test_new_regions_copy_evicted_events(self):
        [us] = self.start("us")
        wait_until(
            "the volume has erased the evicted events",
            lambda: us.metric("settled_files_total") and us.metric("volume_dead_bytes") < MIB,
        )
        # Mirroring could still send them from memory.
        us.restart()
        eu = self.cluster.add_region("eu")
        self.stream.wait_until_evicted(eu)
        self.assertGreater(eu.metric("tier_filled_bytes_total"), 2 * MIB)
        ap = self.cluster.add_region("ap", "--from=now")
        time.sleep(5)
        for source in ("us", "eu"):
            us.run(f"link pause {source} ap")
        us.run(f"stream fill {NAME} --into=ap")
        ap.wait_for_log("its link is paused")
        self.assertEqual(ap.metric("tier_filled_bytes_total"), 0)
        us.run("link resume us ap")
        self.stream.wait_until_evicted(ap)
        us.run(f"verify {NAME} --wait=30s")
        us.kill()
        eu.kill()
        self.assertEqual(self.stream.read_natively(ap), "")

    def test_fill_of_an_untiered_stream(self):
        [us] = self.start("us")
        us.run(f"stream update {NAME} --no-tiering")
        self.stream.publish(2 * MIB)
        skipped_bytes = self.stream.published_bytes
        eu = self.cluster.add_region("eu", "--from=now")
        self.stream.publish(2 * MIB)
        us.run(f"stream fill {NAME} --into=eu --wait")
        self.assertEqual(eu.metric("tier_filled_bytes_total") // MIB, skipped_bytes // MIB)
        us.run(f"verify {NAME} --wait=30s")
        self.assertEqual(self.stream.read_natively(eu), "")

    def test_lost_manifest_is_rebuilt_from_another_region(self):
        us, eu = self.start("us", "eu")
        us.kill()
        for name, size in self.objects().items():
            if size < EVENT_BYTES:
                self.store.request(name, "DELETE")
        us.restart()
        wait_until("the manifest is rebuilt", lambda: us.metric("tier_repaired_objects_total"))
        self.wait_until_bucket_is_below(4.1 * MIB)
        eu.kill()
        self.stream.assert_readable(us)

    def test_accepted_loss_is_reported_as_a_gap(self):
        [node] = self.start("us")
        self.publish(4 * MIB, node)
        self.store.request(min(name for name, size in self.objects().items() if size > MIB // 4), "DELETE")
        refused = attempt(node, f"stream fill {NAME} --wait")
        self.assertNotEqual(refused.returncode, 0)
        self.assertIn("--accept-loss", refused.stdout + refused.stderr)
        attempt(node, f"stream fill {NAME} --accept-loss --wait")
        wait_until(
            "the alerts end", lambda: not node.metric("tier_damaged_objects") + node.metric("tier_failing_streams")
        )
        node.restart()
        read = attempt(node, f"consume {NAME} --until-latest --raw")
        self.assertIn("are lost", read.stderr)
        self.assertIn(len(read.stdout.splitlines()), range(self.stream.count - 64, self.stream.count))

    def test_tiers_follow_a_rollback_and_a_mirror_repair(self):
        us, *mirrors = self.start("us", "eu", "ap")
        us.kill()
        snapshot = shutil.copytree(us.data, us.folder / "snapshot")
        us.restart()
        self.publish(4 * MIB, us, *mirrors)
        # The origin would copy its lost events back from a running mirror.
        self.cluster.stop()
        shutil.rmtree(us.data)
        snapshot.rename(us.data)
        us.restart()
        self.stream.publish(2 * MIB)
        for node in mirrors:
            node.restart()
        wait_until("the origin's tier is truncated", lambda: us.metric("tier_diverged_lanes_total"))
        us.run("shard repair us")
        for node in mirrors:
            wait_until("the mirror's tier is truncated", lambda node=node: node.metric("tier_diverged_lanes_total"))
        time.sleep(5)
        us.run(f"verify {NAME} --wait=30s")
        self.assertEqual(set(event_numbers(us)), set(range(self.stream.count)))
        self.assertEqual(event_numbers(mirrors[0]), event_numbers(us))

    def test_repair_on_a_node_without_a_replica_revives_no_key(self):
        cluster = self.new_cluster("us", "us", "eu", "ap", tiering="[placement]\nreplication = 1")
        cluster.start()
        origins, mirrors, us = cluster.nodes[:2], cluster.nodes[2:], cluster.nodes[0]

        def write(prefix, value):
            events = "\n".join(json.dumps({"key": f"{prefix}{number}", "value": value}) for number in range(16))
            attempt(us, "publish table --with-metadata", events).check_returncode()

        def values(node):
            lines = node.run("consume table --until-latest --with-metadata").splitlines()
            return {json.loads(line).get("value") for line in lines}

        def start(nodes):
            for node in nodes:
                node.start()
            for node in nodes:
                node.wait_until_ready()

        policy = "--cleanup-policy=compact --max-compaction-lag=1s --delete-retention=1s"
        us.run(f"stream create table --partitions=4 {policy}")
        write("a", "deleted")
        cluster.stop()
        snapshots = [shutil.copytree(node.data, node.folder / "snapshot") for node in origins]
        start(cluster.nodes)
        write("a", None)
        write("b", "kept")
        wait_until("the tombstones are purged", lambda: all(values(node) == {"kept"} for node in mirrors))
        cluster.stop()
        for node, snapshot in zip(origins, snapshots, strict=True):
            shutil.rmtree(node.data)
            snapshot.rename(node.data)
        start(origins)
        write("c", "new")
        start(mirrors)
        wait_until(
            "both shards have diverged", lambda: attempt(us, "shard repair us --dry-run").stdout.count("diverged") == 2
        )
        us.run("shard repair us")
        for node in cluster.nodes:
            self.assertEqual(values(node), {"kept", "new"})
