"""Tests the agent's decisions about membership, secrets and backups."""

import unittest
from subprocess import CompletedProcess
from unittest.mock import Mock, patch

from meridian_cloud.backups import back_up_if_due, backup_problem, due_backup
from meridian_cloud.credentials import Credentials
from meridian_cloud.host import CommandError, Pending
from meridian_cloud.membership import admission_commands, is_backup_node, membership_problem

REGIONS = {1: "us", 2: "eu", 3: "tie"}
NODES = {id: {"id": id, "region": REGIONS[id % 2000 // 100]} for id in (101, 102, 4103, 201, 202, 203, 301)}
SCHEDULE = {"every_hours": 6, "keep_days": 14}
DEPLOYMENT = {
    "seed": 101,
    "regions": {name: {"witness": name == "tie", "secrets": {"owner": "owner"}} for name in REGIONS.values()},
    "nodes": {str(id): node for id, node in NODES.items()},
}


def members(*ids, state="live"):
    return [{"node": id, "region": REGIONS[id % 2000 // 100], "state": state} for id in ids]


class MembershipTest(unittest.TestCase):
    def test_admission(self):
        for id, existing, expected in [
            (201, [101, 201], []),
            (201, [101], ["region add eu --founders 201,202,203", "node add --config F"]),
            (201, [101, 202], ["node add --config F"]),
            (301, [101], ["region add tie --witness --config F"]),
            (4103, [101, 103], ["node add --config F --replaces 103"]),
            (4103, [101, 2103], ["node add --config F --replaces 2103"]),
            (4103, [101], ["node add --config F"]),
        ]:
            commands = admission_commands(DEPLOYMENT, NODES[id], members(*existing), "F")
            self.assertEqual([" ".join(command) for command in commands], expected)

    def test_a_node_is_healthy_once_it_is_live_and_its_predecessor_is_removed(self):
        self.assertIn("cut off", membership_problem(NODES[4103], members(4103, state="cut off")))
        self.assertIn("node 103", membership_problem(NODES[4103], members(103, 4103)))
        self.assertEqual(membership_problem(NODES[4103], members(101, 4103)), "")

    def test_the_next_live_node_takes_over_the_backups(self):
        listed = members(101, 102, 202, 203) + members(201, state="dead")
        self.assertEqual([id for id, node in NODES.items() if is_backup_node(node, listed)], [101, 202])


class SecretsTest(unittest.TestCase):
    def test_only_the_seed_of_a_new_cluster_generates_the_owner_key(self):
        for name, disks, writes in [("101", {}, 1), ("102", {}, 0), ("101", {"202": "disk"}, 0)]:
            cloud = Mock(read_secret=lambda secret: None)
            with self.assertRaises(Pending):
                Credentials(cloud, {"deployment": DEPLOYMENT, "disks": disks}, name).owner_key()
            self.assertEqual(cloud.initialise_secret.call_count, writes)


class BackupTest(unittest.TestCase):
    def test_no_retry_hides_missed_events(self):
        for stdout, retry in [('{"lost": ["clicks"]}', None), ('{"lost": []}', "incremental"), ("", "incremental")]:
            bucket, error = Mock(read=lambda key: None), CommandError(CompletedProcess([], 1, stdout, "the cause"))
            with patch("meridian_cloud.backups.run", side_effect=error), patch("builtins.print"):
                back_up_if_due(bucket, SCHEDULE, "url", "endpoint")
            state = bucket.write.call_args.args[1]
            self.assertEqual(due_backup(SCHEDULE, state, state["attempted_at"] + 3600), retry)
            self.assertIn("the cause", state["error"])

    def test_backups_that_have_stopped_are_reported(self):
        state = {"attempted_at": 1, "full_at": 1, "error": ""}
        self.assertEqual(backup_problem(SCHEDULE, state, 12 * 3600), "")
        self.assertIn("over 13 hours old", backup_problem(SCHEDULE, state, 14 * 3600))
        self.assertIn("first backup", backup_problem(SCHEDULE, state | {"attempted_at": 0}, 1))

    def test_schedule(self):
        now = 10**9
        for hours_since_attempt, days_since_full, error, expected in [
            (5, 1, "", None),
            (6, 1, "", "incremental"),
            (6, 14, "", "full"),
            (0.1, 1, "failed", None),
            (1, 1, "failed", "incremental"),
            (1, 14, "failed", None),
            (-100, 1, "", "incremental"),
        ]:
            attempted_at, full_at = now - hours_since_attempt * 3600, now - days_since_full * 86400
            state = {"attempted_at": attempted_at, "full_at": full_at, "error": error}
            self.assertEqual(due_backup(SCHEDULE, state, now), expected)
