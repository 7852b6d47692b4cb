"""An ordered stream keeps its events and their Kafka offsets when only a bucket has its cuts."""

import json
import time

from confluent_kafka import TopicPartition
from confluent_kafka.admin import AdminClient, OffsetSpec

from .scenario import Scenario
from .stream import kafka_settings
from .support import STEP_TIMEOUT, wait_until
from .table import Table


class Ordered(Scenario):
    def start(self, *regions):
        self.cluster = self.new_cluster(*regions)
        self.cluster.start()
        self.table = Table(self.cluster.nodes, "ledger", "--home=us --order=global --log-compaction=off")
        self.write_and_evict_cuts()
        return self.cluster.nodes

    def write_and_evict_cuts(self):
        """Also empties the caches. The nodes must have evicted nothing since they started."""
        nodes, earlier_bytes = self.cluster.nodes, self.tiered_event_bytes()
        for keys in ("ab", "cd", "ef", "gh", "ij", "kl"):
            # Reading waits until the batch is ordered, so each batch has its own cut.
            self.table.write(keys)
            self.table.wait_until_expected()
        self.assert_offsets(nodes[0])
        self.table.wait_until_evicted()
        # Only the metric includes order records.
        event_bytes = self.tiered_event_bytes() - earlier_bytes
        wait_until(
            "cuts are evicted", lambda: all(node.metric("tier_evicted_bytes_total") > event_bytes for node in nodes)
        )
        # Mirroring can send evicted frames until the volume erases them, within `dropped_leaves_within`.
        time.sleep(15)
        for node in nodes:
            node.restart()

    def tiered_event_bytes(self):
        report = json.loads(self.cluster.nodes[0].run(f"stream retention {self.table.name} --json"))[0]
        return sum(lane["tiered"]["bytes"] for lane in report["lanes"] if lane.get("tiered"))

    def fetch(self, node, offset=0):
        with self.table.consumer(node) as consumer:
            return self.table.fetch(consumer, offset=offset)

    def assert_offsets(self, node, start=0):
        self.assertEqual(self.fetch(node, start), dict(enumerate(self.table.expected[start:], start)))

    def assert_tail_works(self, node):
        end = len(self.table.expected)
        admin = AdminClient(kafka_settings(node))
        [latest] = admin.list_offsets({TopicPartition(self.table.topic, 0): OffsetSpec.latest()}).values()
        self.assertEqual(latest.result(STEP_TIMEOUT).offset, end)
        self.table.write("xy")
        wait_until("the events are ordered", lambda: len(self.fetch(node, end)) == 2)
        self.assert_offsets(node, end)

    def test_hung_bucket(self):
        [node] = self.start("us")
        with self.store.hung():
            self.assert_tail_works(node)
            node.restart()
            self.assert_tail_works(node)
        self.assert_offsets(node)

    def test_added_region_outlives_the_origin(self):
        [us] = self.start("us")
        event_bytes = self.tiered_event_bytes()
        eu = self.cluster.add_region("eu")
        wait_until("eu is active", lambda: "joining" not in us.run("region list"))
        us.run(f"stream move {self.table.name} --to=eu")
        eu.run("region remove us --yes")
        self.assertGreater(eu.metric("tier_filled_bytes_total"), event_bytes, "no cuts came from the bucket")
        us.kill()
        eu.restart()
        self.table.nodes = [eu]
        self.assert_tail_works(eu)
        self.assert_offsets(eu)
        self.assertEqual(self.table.read(eu), self.table.expected)

    def test_mirror_repair_loses_no_event(self):
        us, *mirrors = nodes = self.start("us", "eu", "ap")
        before_snapshot = dict(enumerate(self.table.expected))
        us.take_snapshot()
        self.write_and_evict_cuts()
        # The origin would copy its lost events back from a running mirror.
        self.cluster.stop()
        us.roll_back()
        self.table.write("mn")
        for node in mirrors:
            node.restart()
        wait_until("the origin's tier is truncated", lambda: us.metric("tier_diverged_lanes_total"))
        us.run("shard repair us")
        self.table.write("op")
        # A repair repeats the origin's events since the divergence.
        expected = set(self.table.expected)
        wait_until("no event is missing", lambda: all(set(self.table.read(node)) == expected for node in nodes))
        us.run(f"verify {self.table.name} --wait=60s")
        for node in nodes:
            node.restart()
        events = self.fetch(us)
        self.assertEqual(set(events.values()), expected)
        self.assertLessEqual(before_snapshot.items(), events.items())
        for node in mirrors:
            self.assertEqual(self.fetch(node), events)
