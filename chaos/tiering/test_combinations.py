"""Compacted, tiered streams meet other features. The tests share a cluster of three regions."""

import base64
import os
import subprocess
import time

from confluent_kafka import TopicPartition
from confluent_kafka.admin import AdminClient

from .cluster import Cluster, meridian_command, run_meridian
from .scenario import SMALL_SEGMENTS, Scenario
from .stream import kafka_settings
from .support import STEP_TIMEOUT, wait_until
from .table import SETTINGS, Table, parse_events, wait_until_evicted

KINDS = {"regional": "", "home": "--home=us", "ordered": "--home=us --order=global"}


class Combinations(Scenario):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cluster = Cluster(cls.folder / "cluster", ["us", "eu", "ap"], cls.store.port, "shared", SMALL_SEGMENTS)
        cls.addClassCleanup(cls().finish_cluster, cluster)
        cluster.start()
        cls.nodes = cls.us, cls.eu, cls.ap = cluster.nodes

    def tables(self, name, options=""):
        return [Table(self.nodes, f"{name}-{kind}", f"{flags} {options}") for kind, flags in KINDS.items()]

    def test_every_key_deleted(self):
        """Compare apache/pulsar#6795."""
        tables = self.tables("emptied")
        for table in tables:
            table.write("abc")
            table.wait_until_evicted()
            table.write("AB", "C")
        for table in tables:
            table.assert_compacts()
            table.write("b")
        for table in tables:
            table.assert_compacts()

    def test_aborted_events_supersede_nothing(self):
        """Compare redpanda-data/redpanda#4824. One producer outlives the eviction and compaction of its batches."""
        table = Table(self.nodes, "transactions")
        producer = table.producer(transactional=True)
        for committed, aborted in [("abca", "aB"), ("Cd", "cDb")]:
            producer.begin_transaction()
            table.expected += table.send(committed, producer)
            producer.commit_transaction(STEP_TIMEOUT)
            producer.begin_transaction()
            table.send(aborted, producer)
            table.write("ee")
            producer.abort_transaction(STEP_TIMEOUT)
            table.assert_compacts()

    def test_fetch_from_every_offset(self):
        """Compare tulios/kafkajs#562: the tail of a batch, whole batches and the end of the partition are removed."""
        table = Table(self.nodes, "holes")
        table.write("abc", "bc", "cbd", "CD")
        written = list(table.expected)
        table.wait_until_compacted()
        with table.consumer(self.eu) as consumer:
            for start in range(len(written) + 1):
                expected = {written.index(event): event for event in table.expected if event in written[start:]}
                self.assertEqual(table.fetch(consumer, offset=start), expected)

    def test_cleanup_policy_changed_back_and_forth(self):
        """Compare redpanda-data/redpanda#2214."""
        table = Table(self.nodes, "policies")
        table.write("abcab", "C")
        table.wait_until_compacted()
        table.update("--cleanup-policy=delete")
        table.write("aaBd")
        table.wait_until_evicted()
        table.assert_readable()
        table.update("--cleanup-policy=compact --no-tiering")
        table.write("De")
        table.compact_model()
        table.wait_until_expected()
        table.assert_readable()
        table.update("--local-retention=1s")
        table.assert_compacts()

    def test_time_lookups_follow_deletion_and_retention(self):
        """Compare redpanda-data/redpanda#9815: a lookup must respect both the start and the boundary of the tiers."""
        table = Table(self.nodes, "times", "--home=us --retention=1d")
        table.write("abc", "dbe", "fe")
        table.wait_until_compacted()
        table.update("--local-retention=1h")
        table.write("gh")
        admin = AdminClient(kafka_settings(self.us))
        for result in admin.delete_records([TopicPartition(table.name, 0, 3)]).values():
            result.result(STEP_TIMEOUT)
        del table.expected[:2]
        table.wait_until_expected()
        table.assert_readable()
        table.update("--local-retention=1s --retention=1m")
        table.expected.clear()
        table.wait_until_expected()
        table.assert_readable()

    def test_added_partitions_and_queues(self):
        tables = self.tables("grown")
        for table in tables:
            table.write("abca")
            table.wait_until_evicted()
            table.update("--partitions=2")
            table.write("bded", "E", partition=1)
            table.write("C")
        for table in tables:
            table.assert_compacts()
            self.eu.run(f"queue create {table.name} jobs --from=start")
            work = f"queue work {table.name} jobs --with-metadata --limit=4 --endpoint={self.eu.endpoint} -- awk 1"
            self.assertEqual(parse_events(run_meridian(*work.split())), table.expected)

    def test_restore_of_an_incremental_backup_revives_no_key(self):
        tables, backup = self.tables("saved"), self.folder / "backup"
        for batches in [("abca", "d"), ("Bef", "F")]:
            for table in tables:
                table.write(*batches)
            for table in tables:
                table.wait_until_compacted()
            self.eu.run(f"backup create {backup}")
        self.eu.run(f"backup verify {backup} --against-cluster")
        for table in tables:
            self.us.run(f"stream delete {table.name}")
            self.us.run(f"backup restore {backup} --stream={table.name}")
            # A lane with restored holes keeps its last batch on the disks, so that batch has one event.
            table.write("Ac", "g")
        for table in tables:
            table.assert_compacts()

    def test_storage_quota_counts_only_a_tenants_surviving_events(self):
        def publish(tenant, size):
            command = f"publish metered --tenant={tenant} --with-metadata --endpoint={self.us.endpoint}"
            event = f'{{"key":"a","value":"{base64.b64encode(os.urandom(size)).decode()}"}}\n'
            return subprocess.run(
                meridian_command(*command.split()), input=event, capture_output=True, text=True, timeout=STEP_TIMEOUT
            )

        for tenant in ("shop", "bank"):
            self.us.run(f"tenant create {tenant}")
            self.us.run(f"stream create metered --tenant={tenant} --partitions=1 {SETTINGS} --log-compaction=off")
        for tenant, size in [("shop", 300_000), ("shop", 1), ("bank", 1)]:
            self.assertEqual(publish(tenant, size).returncode, 0)
        for tenant in ("shop", "bank"):
            wait_until_evicted(self.us, f"metered --tenant={tenant}")
            self.us.run(f"quota set --tenant={tenant} --stored=200KiB")
        wait_until("the quota is used up", lambda: "stored_bytes" in publish("shop", 1).stderr)
        self.assertEqual(publish("bank", 1).returncode, 0)
        self.us.run("stream update metered --tenant=shop --log-compaction=on")
        wait_until("compaction has freed the quota", lambda: publish("shop", 1).returncode == 0)

    def test_failover_and_failback(self):
        tables = [Table(self.nodes, f"moved-{kind}", KINDS[kind]) for kind in ("home", "ordered")]
        for table in tables:
            table.write("abcda")
        for table in tables:
            table.wait_until_compacted()
        self.us.kill()
        try:
            for table in tables:
                self.eu.run(f"stream move {table.name} --to=eu --force")
                table.nodes = [self.eu, self.ap]
                table.write("Bce", "e")
                table.wait_until_expected()
        finally:
            self.us.restart()
        for table in tables:
            table.nodes = self.nodes
            table.assert_compacts()
            self.us.run(f"stream move {table.name} --to=us")
            table.write("Cf")
        for table in tables:
            table.assert_compacts()

    def test_uploaded_late_events_revive_no_key(self):
        table = Table(self.nodes, "late")
        table.write("abc")
        table.wait_until_compacted()
        for region in ("eu", "ap"):
            self.us.run(f"link pause us {region}")
        try:
            # The regions must learn of the pause.
            time.sleep(2)
            table.write("abCd")
            wait_until("the late events are uploaded", lambda: "in us: 7 events" in self.us.run("stream show late"))
            self.us.kill()
            self.eu.run("stream move late --to=eu --force")
            table.nodes = [self.eu, self.ap]
            self.assertEqual(table.read(self.eu), table.expected[:3])
            table.write("Ab")
        finally:
            self.us.restart()
            for region in ("eu", "ap"):
                self.eu.run(f"link resume us {region}")
        table.nodes = self.nodes
        table.wait_until_compacted()
        for node in self.nodes:
            with table.consumer(node) as consumer:
                self.assertCountEqual(table.fetch(consumer).values(), table.expected)
        self.us.run("verify late --wait=60s")

    def test_producers_continue_after_a_restart(self):
        table = Table(self.nodes, "restarted")
        idempotent, transactional = table.producer(), table.producer(transactional=True)
        table.expected += table.send("abAB", idempotent)
        table.wait_until_compacted()
        transactional.begin_transaction()
        table.expected += table.send("cdc", transactional)
        self.us.restart()
        table.expected += table.send("ed", idempotent)
        transactional.commit_transaction(STEP_TIMEOUT)
        table.assert_compacts()
