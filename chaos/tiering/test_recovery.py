"""Restores, rollbacks and mirror repairs keep the events that only a bucket has, and leave one history."""

import json
import re
import subprocess
import time

from .cluster import meridian_command
from .scenario import Scenario
from .stream import NAME, PARTITIONS, Stream
from .support import MIB, STEP_TIMEOUT, wait_until
from .table import Table, parse_events
from .test_combinations import KINDS
from .test_lifecycle import attempt


def event_numbers(node):
    """Ignores the exit status, because a marker for lost events follows the recovered ones."""
    return sorted(int(line[:9]) for line in attempt(node, f"consume {NAME} --until-latest --raw").stdout.splitlines())


def wait_until_uploaded(node, name, count):
    text = f"in {node.region}: {count} events"
    wait_until(f"{name} is uploaded", lambda: text in node.run(f"stream show {name}"))


def assert_recovered(tables):
    def read(table, node):
        """Leaves out the gap that follows the recovered events."""
        lines = attempt(node, f"consume {table.name} --until-latest --with-metadata").stdout.splitlines()
        return parse_events("\n".join(line for line in lines if "key" in json.loads(line)))

    for table in tables:
        table.write("ee")
        table.compact_model()
    for table in tables:
        wait_until(
            f"{table.name} has only {table.expected}",
            lambda table=table: all(read(table, node) == table.expected for node in table.nodes),
        )
        table.nodes[0].run(f"verify {table.name} --wait=60s")


class Recovery(Scenario):
    def start(self, *regions, mirrors_have_buckets=True):
        self.cluster, self.configs = self.new_cluster(*regions), {}
        for node in self.cluster.nodes:
            self.cluster.format(node)
            config = node.config.read_text().replace("[storage]", '[storage]\nheld_for_regions = "1B"')
            self.configs[node] = config
            has_bucket = mirrors_have_buckets or node.region == "us"
            node.config.write_text(config if has_bucket else re.sub(r"\[tiering\][^[]*", "", config))
            node.start()
        for node in self.cluster.nodes:
            node.wait_until_ready()
        self.stream = Stream(self.cluster.nodes[0])
        self.upload()
        self.wait_until_verified()
        return self.cluster.nodes

    def upload(self):
        self.stream.publish(2 * MIB)
        node, size = self.stream.node, self.stream.published_bytes
        wait_until("the events are uploaded", lambda: node.metric("tier_stored_bytes") >= size)

    def control_links(self, action):
        for region in ("eu", "ap"):
            self.cluster.nodes[-1].run(f"link {action} us {region}")
        time.sleep(1)

    def wait_until_verified(self):
        wait_until("the regions agree", lambda: attempt(self.stream.node, f"verify {NAME}").returncode == 0)

    def wait_until_readable(self, node):
        wait_until(f"{node.region} has each event once", lambda: event_numbers(node) == list(range(self.stream.count)))

    def write_every_kind(self, nodes, take_snapshot):
        """Only the first node's region gets the events after `take_snapshot`, which interrupts a transaction."""
        tables = [Table(nodes, kind, flags) for kind, flags in KINDS.items()]
        transactional = [Table(nodes, f"{kind}-transactions", KINDS[kind]) for kind in ("regional", "home")]
        producers = {table: table.producer(transactional=True) for table in transactional}
        for table, producer in producers.items():
            producer.begin_transaction()
            table.expected += table.send("abc", producer)
        for table in tables:
            table.write("abc")
        self.control_links("pause")
        take_snapshot()
        for table, producer in producers.items():
            table.expected += table.send("aBd", producer)
            producer.commit_transaction(STEP_TIMEOUT)
            producer.begin_transaction()
            table.send("Cx", producer)
            producer.abort_transaction(STEP_TIMEOUT)
        for table in tables:
            table.write("aBd")
        # The counts include markers and aborted events. Compaction waits for the mirrors.
        for table in tables + transactional:
            wait_until_uploaded(nodes[0], table.name, 10 if table in transactional else 6)
        return tables + transactional

    def test_rollback_recovers_every_kind_of_stream(self):
        us, *_ = nodes = self.start("us", "eu", "ap")
        tables = self.write_every_kind(nodes, us.take_snapshot)
        time.sleep(3)
        us.roll_back()
        us.wait_for_log("the shard is restored")
        self.control_links("resume")
        assert_recovered(tables)

    def test_region_restore_recovers_every_kind_of_stream(self):
        *lost, survivor, eu, ap = self.start("us", "us", "us", "eu", "ap")
        tables = self.write_every_kind([lost[0], eu, ap], survivor.kill)
        for node in lost:
            node.kill()
        survivor.start()
        time.sleep(10)
        eu.run(f"region restore us --lost={lost[0].id},{lost[1].id}")
        survivor.wait_until_ready()
        self.control_links("resume")
        for table in tables:
            table.nodes = [survivor, eu, ap]
        # The forced move excludes the home stream's commit, because the commit journal has not survived.
        excluded, tables[-1].expected = tables[-1].expected, []
        assert_recovered(tables)
        exported = eu.run("transaction excluded --events --allow-incomplete")
        self.assertEqual(re.findall(r"value-\d+", exported), [event.value for event in excluded if event.value])

    def test_rollback_restores_the_shard_and_a_drain_waits_for_its_events(self):
        us, eu, ap = self.start("us", "eu", "ap", mirrors_have_buckets=False)
        self.control_links("pause")
        us.take_snapshot()
        self.upload()
        # The other regions detect a rollback by the writes that the node has reported.
        time.sleep(3)
        us.roll_back()
        us.wait_for_log("the shard is restored")
        self.upload()
        self.control_links("resume")
        self.wait_until_readable(us)
        self.wait_until_readable(eu)
        wait_until("eu lists its gap", lambda: NAME in attempt(eu, "gap list").stdout)
        self.assertIn("bucket of its own", attempt(us, f"verify {NAME}").stdout)
        # eu and ap have the same gap. Once they have asked each other, neither may count as a copy.
        time.sleep(12)
        self.assertIn("only copy", attempt(eu, "region remove us --no-wait --yes").stderr)
        for node in (eu, ap):
            node.config.write_text(self.configs[node])
            node.restart()
        self.assertEqual(self.stream.read_with_kafka(us), self.stream.count)
        wait_until("the drain starts", lambda: attempt(eu, "region remove us --no-wait --yes").returncode == 0)
        eu.run("region remove us --yes")
        us.kill()
        self.wait_until_readable(eu)

    def test_region_restore_prefers_the_bucket_to_replaced_writes(self):
        *us, eu, _ = self.start("us", "us", "us", "eu", "ap")
        self.control_links("pause")
        shards = json.loads(us[0].run("shard list --json"))
        survivor = us[shards[0]["leader"] - 1]
        lost = [node for node in us if node != survivor]
        self.stream.node = survivor
        producer = self.stream.kafka_producer()
        self.stream.publish(MIB, producer)
        for node in lost:
            node.kill()
        for partition in range(PARTITIONS):
            producer.produce(NAME, b"999999999 never acknowledged", partition=partition)
        producer.flush(1)
        producer.purge()
        del producer
        survivor.kill()
        for node in lost:
            node.start()
        for node in lost:
            node.wait_until_ready()
        self.stream.node = lost[0]
        self.upload()
        for node in lost:
            node.kill()
        self.stream.node = survivor
        survivor.start()
        time.sleep(10)
        eu.run(f"region restore us --lost={lost[0].id},{lost[1].id}")
        survivor.wait_for_log("discarding saved writes")
        self.control_links("resume")
        self.wait_until_readable(survivor)
        self.wait_until_verified()
        survivor.kill()
        self.wait_until_readable(eu)

    def test_repaired_mirrors_that_receive_checkpoints_replace_their_tiers(self):
        us, *mirrors = self.start("us", "eu", "ap")
        us.take_snapshot()
        self.upload()
        self.stream.wait_until_evicted(*mirrors)
        self.control_links("pause")
        self.cluster.stop()
        us.roll_back()
        self.stream.publish(MIB)
        for node in mirrors:
            node.restart()
        wait_until("the origin's tier is truncated", lambda: us.metric("tier_diverged_lanes_total"))
        repair = subprocess.Popen(meridian_command("shard", "repair", "us", f"--endpoint={us.endpoint}"))
        self.addCleanup(repair.wait)
        self.addCleanup(repair.kill)
        wait_until("the copies are uploaded", lambda: us.metric("tier_stored_bytes") >= 6 * MIB)
        # The volume erases the evicted frames within `dropped_leaves_within`, and a restart empties the caches.
        time.sleep(15)
        us.restart()
        self.control_links("resume")
        for node in mirrors:
            wait_until("the copies are healed", lambda node=node: node.metric("tier_filled_bytes_total") >= 3 * MIB)
            self.assertEqual(node.metric("tier_diverged_lanes_total"), PARTITIONS)
        self.wait_until_verified()
        self.assertEqual(set(event_numbers(us)), set(range(self.stream.count)))
        self.assertEqual(event_numbers(mirrors[0]), event_numbers(us))
