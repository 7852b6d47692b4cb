"""Every fault of the bucket or the keys is reported, no reader skips an event, and publishing continues."""

import time

from .cluster import new_master_key
from .scenario import Scenario
from .store import Proxy
from .stream import NAME, Stream, event_value
from .support import MIB, STEP_TIMEOUT, wait_until

# Long enough for a node to evict events, if it were going to.
EVICTION_SECONDS = 5


class Faults(Scenario):
    def start_with_tiered_events(self, *other_regions, store_port=0):
        cluster = self.new_cluster("us", *other_regions, store_port=store_port)
        cluster.start()
        stream = Stream(cluster.nodes[0])
        stream.publish(8 * MIB)
        stream.wait_until_evicted(*cluster.nodes)
        return cluster, cluster.nodes[0], stream

    def start_proxy(self):
        proxy = Proxy(self.store)
        self.addCleanup(proxy.stop)
        return proxy

    def segments(self, cluster):
        return sorted(name for name, size in self.store.object_sizes(f"{cluster.prefix}/us").items() if size > MIB // 4)

    def assert_outage(self, node, stream, expected_error, reason=""):
        node.restart()
        stream.publish(4 * MIB)
        stream.assert_unreadable(node, expected_error)
        node.wait_for_log(expected_error)
        wait_until(
            "an alert's metric is set",
            lambda: node.metric("tier_failing_streams") or not node.metric("tier_store_usable"),
        )
        if reason:
            self.assertGreater(node.metric("tier_request_errors_total", reason), 0)

    def assert_recovers(self, node, stream, evicted_mib):
        """Counts evictions since the node started, because the volume's gauges are inexact after a crash."""
        wait_until(
            "the alerts end", lambda: node.metric("tier_store_usable") and not node.metric("tier_failing_streams")
        )
        wait_until("all events are uploaded", lambda: node.metric("tier_stored_bytes") >= stream.published_bytes)
        wait_until("all events are evicted", lambda: node.metric("tier_evicted_bytes_total") >= evicted_mib * MIB)
        stream.assert_readable(node)

    def test_hung_bucket(self):
        _, node, stream = self.start_with_tiered_events()
        with self.store.hung():
            stream.publish(4 * MIB)
            wait_until("an upload times out", lambda: node.metric("tier_request_errors_total", "timed_out"))
            self.assert_outage(node, stream, "tiering.request_timeout", "timed_out")
        self.assert_recovers(node, stream, evicted_mib=8)

    def test_throttled_bucket(self):
        proxy = self.start_proxy()
        _, node, stream = self.start_with_tiered_events(store_port=proxy.server_port)
        proxy.is_throttling = True
        self.assert_outage(node, stream, "SlowDown", "throttled")
        proxy.is_throttling = False
        self.assert_recovers(node, stream, evicted_mib=4)

    def test_expired_credentials(self):
        proxy = self.start_proxy()
        cluster, node, stream = self.start_with_tiered_events(store_port=proxy.server_port)
        proxy.expired_key_id = "first"
        self.assert_outage(node, stream, "ExpiredToken", "denied")
        cluster.set_key_id("unknown")
        stream.assert_unreadable(node, "InvalidAccessKeyId")
        cluster.set_key_id("second")
        self.assert_recovers(node, stream, evicted_mib=4)

    def test_damaged_object_without_another_copy(self):
        cluster, node, stream = self.start_with_tiered_events()
        name = self.segments(cluster)[1]
        intact = self.store.request(name)
        for number in range(stream.count):
            self.assertFalse(event_value(number)[:32] in intact, "the segment is not encrypted")
        for method, body in [("PUT", flip_one_bit(intact)), ("PUT", intact[:1000]), ("DELETE", None)]:
            self.store.request(name, method, body)
            node.restart()
            stream.assert_unreadable(node, name.rpartition("/")[2])
            wait_until("the damage is reported", lambda: node.metric("tier_damaged_objects"))
        self.store.request(name, "PUT", intact)
        stream.publish(MIB)
        self.assert_recovers(node, stream, evicted_mib=1)
        wait_until("the damage is no longer reported", lambda: not node.metric("tier_damaged_objects"))

    def test_damaged_objects_are_repaired_from_another_region(self):
        cluster, node, stream = self.start_with_tiered_events("eu")
        lost, corrupt, *_ = self.segments(cluster)
        self.store.request(lost, "DELETE")
        self.store.request(corrupt, "PUT", flip_one_bit(self.store.request(corrupt)))
        node.restart()
        stream.assert_readable(node)
        wait_until("both objects are repaired", lambda: node.metric("tier_repaired_objects_total") >= 2)
        # Leave the other region without a copy.
        self.store.request(f"{cluster.prefix}/eu?recursive=true", "DELETE")
        for member in cluster.nodes:
            member.restart()
        stream.assert_readable(node)

    def test_two_clusters_with_one_prefix(self):
        cluster, node, stream = self.start_with_tiered_events()
        node.kill()
        objects = self.store.object_sizes(cluster.prefix)
        other_cluster = self.new_cluster("us")
        other_cluster.start()
        [other_node] = other_cluster.nodes
        other_stream = Stream(other_node)
        other_stream.publish(4 * MIB)
        other_node.wait_for_log("another cluster")
        time.sleep(EVICTION_SECONDS)
        self.assertEqual(other_node.metric("tier_store_usable"), 0)
        other_stream.assert_readable(other_node)
        self.assertEqual(self.store.object_sizes(cluster.prefix), objects)
        node.restart()
        self.assert_recovers(node, stream, evicted_mib=0)

    def test_wrong_prefix(self):
        cluster, node, stream = self.start_with_tiered_events()
        config = node.config.read_text()
        node.config.write_text(config.replace(f"/{cluster.prefix}/us", f"/{cluster.prefix}/su"))
        self.assert_outage(node, stream, "meridian-owner.json is missing")
        self.assertEqual([name for name in self.store.object_sizes(cluster.prefix) if "/su/" in name], [])
        node.config.write_text(config)
        node.restart()
        self.assert_recovers(node, stream, evicted_mib=4)

    def test_missing_master_key(self):
        _, node, stream = self.start_with_tiered_events()
        old_key, new_key = node.key_file.read_text(), new_master_key()
        node.kill()
        node.key_file.unlink()
        self.assertNotEqual(node.start().wait(STEP_TIMEOUT), 0)
        node.wait_for_log("cannot read tiering.key_file")
        node.key_file.touch(0o600)
        node.key_file.write_text(new_key)
        self.assert_outage(node, stream, "lacks master key")
        # Rotate the key properly.
        for keys, evicted_mib in [(new_key + old_key, 4), (new_key, 0)]:
            node.key_file.write_text(keys)
            node.restart()
            self.assert_recovers(node, stream, evicted_mib)
            wait_until("the old key is unused", lambda: not node.metric("tier_old_keys"))

    def test_policy_changed_back_and_forth(self):
        cluster, node, stream = self.start_with_tiered_events()
        for option in 2 * ["--no-tiering", "--local-retention=1s"]:
            node.run(f"stream update {NAME} {option}")
            stream.publish(4 * MIB)
            stream.assert_readable(node)
        self.assert_recovers(node, stream, evicted_mib=24)
        node.run(f"stream delete {NAME} --yes")
        wait_until("only the marker is left", lambda: len(self.store.object_sizes(cluster.prefix)) == 1)


def flip_one_bit(data):
    damaged = bytearray(data)
    damaged[len(data) // 2] ^= 1
    return bytes(damaged)
