"""History is limited by the bucket, not by the disks."""

import subprocess

from confluent_kafka import TopicPartition

from .scenario import Scenario
from .stream import FIRST_TIMESTAMP_MS, NAME, PARTITIONS, Stream
from .support import MIB, wait_until

# The node reserves 256 MiB of this.
DISK_BYTES = 416 * MIB


class Capacity(Scenario):
    def test_keeps_ten_times_the_disk(self):
        cluster = self.new_cluster("us", tiering="")
        [node] = cluster.nodes
        subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES},mode=700", "disk", node.data], check=True)
        cluster.start()
        self.assertEqual(node.metric("disk_size_bytes"), DISK_BYTES)
        stream = Stream(node)
        producer = stream.kafka_producer()
        while stream.published_bytes < 10 * DISK_BYTES:
            stream.publish(16 * MIB, producer)
            stream.wait_until_evicted(node, backlog=80 * MIB)
        stream.wait_until_evicted(node)
        self.assertGreaterEqual(sum(self.store.object_sizes(cluster.prefix).values()), 10 * DISK_BYTES)
        node.restart()
        stream.assert_readable(node)

        offset = stream.count // PARTITIONS // 3
        number = offset * PARTITIONS
        consumer = stream.kafka_consumer(node)
        self.addCleanup(consumer.close)
        [found] = consumer.offsets_for_times([TopicPartition(NAME, 0, FIRST_TIMESTAMP_MS + number)], 30)
        self.assertEqual(found.offset, offset)
        first = node.run(f"consume {NAME} --from={FIRST_TIMESTAMP_MS + number} --limit=1")
        self.assertIn(int(first[:9]), range(number, number + PARTITIONS))

    def test_replaced_node_copies_no_tiered_data(self):
        cluster = self.new_cluster("us", "us", "us", tiering="")
        cluster.start()
        first, second, lost = cluster.nodes
        stream = Stream(first)
        stream.publish(128 * MIB)
        stream.wait_until_evicted(*cluster.nodes)
        replacement = cluster.replace(lost)
        wait_until("the lost node is removed", lambda: lost.endpoint not in first.run("node list --json"))
        self.assertLess(replacement.metric("volume_written_bytes_total"), 2 * MIB)
        self.assertLess(replacement.metric("tier_transferred_bytes_total"), 2 * MIB)
        # Publishing now needs the new replicas.
        second.kill()
        stream.publish(MIB)
        stream.assert_readable(replacement)
