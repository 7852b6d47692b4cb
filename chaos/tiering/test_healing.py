"""Regions copy order records, transaction outcomes and whole buckets from each other."""

import json
import re
import subprocess

from confluent_kafka import Producer

from .cluster import meridian_command
from .scenario import Scenario
from .stream import NAME, Stream, kafka_settings
from .support import MIB, STEP_TIMEOUT, wait_until


def publish(node, value):
    command = meridian_command("publish", NAME, "--text", f"--endpoint={node.endpoint}")
    subprocess.run(command, input=value.encode(), capture_output=True, check=True, timeout=STEP_TIMEOUT)


def values(node):
    return node.run(f"consume {NAME} --until-latest --raw").split()


def tier(node):
    regions = json.loads(node.run(f"stream show {NAME} --json"))["tiering"]["regions"]
    return next(row for row in regions if row["region"] == node.region)


class Healing(Scenario):
    def start(self, *regions):
        self.cluster = self.new_cluster(*regions)
        self.cluster.start()
        return self.cluster.nodes

    def start_with_skipped_transaction(self, options):
        us, eu = self.start("us", "eu")
        us.run(f"stream create {NAME} --partitions=1 --min-regions=2 {options}")
        producer = Producer({**kafka_settings(us), "transactional.id": "skipped", "transaction.timeout.ms": 600_000})
        producer.init_transactions(STEP_TIMEOUT)
        producer.begin_transaction()
        producer.produce(NAME, b"skipped")
        producer.flush(STEP_TIMEOUT)
        publish(us, "later")
        us.run(f"stream update {NAME} --min-regions=1")
        us.kill()
        wait_until("the transaction is stalled", lambda: eu.metric("stalled_transactions"))
        eu.run(f"transaction skip {NAME} --yes")
        us.restart()
        return us, eu, producer

    def test_fill_waits_for_a_skipped_transaction(self):
        us, eu, producer = self.start_with_skipped_transaction("")
        ap = self.cluster.add_region("ap", "--from=now")
        wait_until("the region is active", lambda: "joining" not in us.run("region list"))
        us.run("link pause us eu")
        us.run("link pause ap eu")
        producer.commit_transaction(STEP_TIMEOUT)
        us.run(f"stream update {NAME} --region-retention=us=1m")
        wait_until("only eu has the events", lambda: not values(us))
        with self.assertRaisesRegex(AssertionError, "(?s)a transaction is still open.*within --wait-timeout"):
            us.run(f"stream fill {NAME} --into=ap --wait --wait-timeout=10s")
        us.run("link resume us eu")
        us.run(f"stream fill {NAME} --into=ap --wait")
        eu.kill()
        self.assertEqual(values(ap), ["skipped", "later"])

    def test_unknown_outcome_is_tiered_once_its_origin_is_removed(self):
        us, eu, _producer = self.start_with_skipped_transaction("--local-retention=1s")
        ap = self.cluster.add_region("ap")
        wait_until("the region is active", lambda: "joining" not in us.run("region list"))
        self.assertEqual(tier(eu)["events"], 0)
        us.kill()
        eu.run("region remove us --force --yes")
        for node in (eu, ap):
            wait_until("the transaction is evicted", lambda node=node: node.metric("tier_evicted_bytes_total"))
            self.assertEqual(values(node), ["later"])

    def test_fill_copies_the_order_of_skipped_history(self):
        us, eu, sa = self.start("us", "eu", "sa")
        us.run(f"stream create {NAME} --partitions=1 --order=global")
        expected = [str(number) for number in range(6)]
        for node, value in zip(3 * [eu, us], expected, strict=True):
            publish(node, value)
            wait_until("the event is ordered", lambda value=value: value in values(us))
        ap = self.cluster.add_region("ap", "--from=now")
        self.assertIn("6 events copied", us.run(f"stream fill {NAME} --into=ap --wait"))
        self.assertEqual(tier(ap)["events"], 6)
        us.run(f"verify {NAME} --wait=30s")
        for node in (us, eu, sa):
            node.kill()
        self.assertEqual(values(ap), expected)

    def test_new_region_serves_the_events_that_it_has_not_copied(self):
        [us] = self.start("us")
        stream = Stream(us)
        stream.publish(4 * MIB)
        stream.wait_until_evicted(us)
        wait_until("the volume has erased the events", lambda: us.metric("volume_dead_bytes") < MIB)
        us.restart()
        obstacle = f"{self.cluster.prefix}/eu/other-data"
        self.store.request(obstacle, "PUT", b"prevents the claim")
        eu = self.cluster.add_region("eu", has_bucket=False)
        wait_until("the region is active", lambda: "joining" not in us.run("region list"))
        stream.assert_readable(eu)
        self.store.request(obstacle, "DELETE")
        stream.wait_until_evicted(eu)
        self.assertGreater(eu.metric("tier_filled_bytes_total"), 2 * MIB)

    def test_lost_bucket_is_replaced(self):
        us, eu = self.start("us", "eu")
        stream, prefix = Stream(us), self.cluster.prefix
        stream.publish(4 * MIB)
        stream.wait_until_evicted(us, eu)
        self.store.request(f"{prefix}/us?recursive=true", "DELETE")
        us.run(f"stream update {NAME} --no-tiering")
        us.config.write_text(us.config.read_text().replace(f"/{prefix}/us", f"/{prefix}/new"))
        us.restart()
        stream.publish(2 * MIB)
        us.wait_for_log("meridian-owner.json is missing")
        marker = re.findall(r"\(expected (\{.*?\})\)", us.log.read_text())[-1]
        self.store.request(f"{prefix}/new/meridian-owner.json", "PUT", marker.encode())
        us.run(f"stream fill {NAME} --into=us --wait")
        us.run(f"stream update {NAME} --local-retention=1s")
        stream.wait_until_evicted(us)
        eu.kill()
        stream.assert_readable(us)
