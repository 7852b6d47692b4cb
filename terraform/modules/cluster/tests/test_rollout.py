"""Tests the rollout's decisions, and whole rollouts against simulated agents."""

import random
import unittest
from unittest.mock import patch

from meridian_cloud.documents import INVENTORY_KEY, ControlBucket, approval_key, digest, status_key
from meridian_cloud.rollout import Rollout, RolloutError
from meridian_cloud.rollout_plan import Approve, Fail, NodeState, Wait, next_step

HEALTHY = {"running": True, "ready": True, "problem": "", "failed": False, "can_tier": True, "ca_certificate": "CA"}


def node(name, approved="old", has_disk=True, silent=False, **status):
    return NodeState(name, "new", approved, has_disk, None if silent else HEALTHY | {"revision": approved} | status)


class NextStepTest(unittest.TestCase):
    def test_an_unhealthy_node_blocks_the_others(self):
        for fault in ({"silent": True}, {"ready": False}, {"ready": None}, {"revision": "old"}, {"problem": "cut off"}):
            for readiness in (True, None):
                with self.subTest(fault=fault, readiness=readiness):
                    self.assertIsInstance(next_step([node("a", ready=readiness), node("b", "new", **fault)]), Wait)

    def test_the_only_unhealthy_node_goes_first(self):
        for fault in ({"silent": True}, {"ready": False}, {"failed": True, "problem": "invalid settings"}):
            self.assertEqual(next_step([node("a"), node("b", **fault)]), Approve(["b"]))

    def test_a_wrong_master_key_stops_the_rollout_but_not_its_repair(self):
        self.assertIsInstance(next_step([node("a", "new", can_tier=False), node("b")]), Wait)
        self.assertIsInstance(next_step([node("a", "new", can_tier=False)]), Wait)
        self.assertEqual(next_step([node(name, can_tier=False) for name in "abc"]), Approve(["a"]))

    def test_silent_nodes_are_not_assumed_to_be_down(self):
        self.assertIsInstance(next_step([node("a", silent=True), node("b", silent=True)]), Wait)

    def test_new_and_stopped_nodes_do_not_wait(self):
        nodes = [node("a", silent=True), node("b", running=False), node("c", None, has_disk=False, silent=True)]
        self.assertEqual(next_step(nodes), Approve(["b", "c"]))

    def test_a_release_that_crashes_does_not_reach_a_rebooting_node(self):
        crash = {"running": False, "ready": False, "failed": True, "problem": "it crashes"}
        first = node("a", "new", **crash)
        for is_running in (False, True):
            nodes = [first, node("b", running=is_running, ready=False), node("c")]
            self.assertEqual(next_step(nodes), Fail({"a": "it crashes"}))
        self.assertEqual(next_step([first, node("b", **crash)]), Approve(["b"]))

    def test_unready_nodes_take_turns(self):
        second = node("b", ready=False)
        self.assertEqual(next_step([node("a", ready=False), second]), Approve(["a"]))
        self.assertIsInstance(next_step([node("a", "new", ready=False, revision=""), second]), Wait)
        self.assertEqual(next_step([node("a", "new", ready=False), second]), Approve(["b"]))

    def test_a_replacement_starts_although_another_node_has_failed(self):
        lost = node("a", "new", failed=True, problem="blank disk")
        self.assertIsInstance(next_step([lost, node("b", "new", has_disk=False, silent=True)]), Wait)
        self.assertEqual(next_step([lost, node("b", "new")]), Fail({"a": "blank disk"}))


class SimulatedCluster:
    """A bucket, and agents that run at random whenever the rollout sleeps."""

    def __init__(self, seed=0):
        self.random = random.Random(seed)
        self.objects, self.versions, self.passes_until_ready = {}, {}, {}
        self.bucket = ControlBucket(self, "control")
        self.disks = {name: f"disk-{name}" for name in "abc"}
        self.silent, self.restarts = set(), []
        self.seconds = self.most_unready = self.interruption_rate = 0

    def read_object(self, bucket, key):
        return self.objects.get(key)

    def write_object(self, bucket, key, content, content_type):
        self.objects[key] = content
        if not key.startswith("status/") and self.random.random() < self.interruption_rate:
            raise InterruptedError

    def sleep(self, seconds):
        self.seconds += seconds
        for name in self.disks:
            if name not in self.silent and self.random.random() < 0.4:
                self.run_agent(name)

    def run_agent(self, name):
        inventory, approval = self.bucket.read(INVENTORY_KEY), self.bucket.read(approval_key(name))
        if name in inventory["disks"] and self.versions.get(name) != approval:
            self.versions[name], self.passes_until_ready[name] = approval, self.random.randint(2, 9)
            self.restarts.append(name)
        self.passes_until_ready[name] = self.passes_until_ready.get(name, 0) - 1
        self.most_unready = max(self.most_unready, sum(count > 0 for count in self.passes_until_ready.values()))
        status = {
            "nonce": inventory["nonce"],
            "revision": digest(self.versions.get(name)),
            "disk": self.disks[name],
            "ready": self.passes_until_ready[name] <= 0,
        }
        if approval == "broken":
            status |= {"failed": True, "problem": "it crashes"}
        self.bucket.write(status_key(name), HEALTHY | status)

    def apply(self, version):
        deployment = {"founders": list("abc"), "nodes": {name: {"region": "us"} for name in self.disks}}
        self.restarts, self.most_unready = [], 0
        with patch("time.sleep", self.sleep), patch("time.monotonic", lambda: self.seconds), patch("builtins.print"):
            while True:
                try:
                    return Rollout(deployment, dict.fromkeys(self.disks, version), {"us": self.bucket}).run(20)
                except InterruptedError:
                    continue


class RolloutTest(unittest.TestCase):
    def setUp(self):
        self.cluster = SimulatedCluster()
        self.cluster.apply("v1")

    def test_an_interrupted_upgrade_restarts_each_node_once_and_alone(self):
        for seed in range(50):
            with self.subTest(seed=seed):
                cluster = SimulatedCluster(seed)
                cluster.interruption_rate = 0.2
                cluster.apply("v1")
                cluster.apply("v2")
                self.assertEqual((cluster.restarts, cluster.most_unready), (list("abc"), 1))

    def test_a_broken_release_reaches_one_node_and_can_be_reverted(self):
        for _ in range(2):
            with self.assertRaisesRegex(RolloutError, "node a: it crashes"):
                self.cluster.apply("broken")
        self.cluster.apply("v1")
        self.assertEqual(self.cluster.restarts, ["a"])

    def test_the_last_status_of_a_dead_node_does_not_count(self):
        self.cluster.silent = {"c"}
        with self.assertRaisesRegex(RolloutError, "node c: its agent has not answered"):
            self.cluster.apply("v2")
        self.assertEqual(self.cluster.restarts, [])

    def test_a_new_node_changes_no_other_node_or_recorded_disk(self):
        self.cluster.disks |= {"a": "empty", "d": "disk-d"}
        self.cluster.apply("v1")
        self.assertEqual(self.cluster.restarts, ["d"])
        self.assertEqual(self.cluster.bucket.read(INVENTORY_KEY)["disks"], {name: f"disk-{name}" for name in "abcd"})
