"""The life of one cluster. Each test continues where the previous one ended."""

import base64
import gzip
import json
import os
import signal
import socket
import ssl
import sys
import time
import unittest

from .cluster import Cluster, machine_pids, node_pids, on
from .machine import CAN_RESIZE
from .package import build_package
from .support import CLIENT_ADDRESS, WORK, aws, run, wait_until
from .workspace import EXAMPLE_REGIONS, Workspace

CLIENTS = [f"{CLIENT_ADDRESS}/32"]
EVENTS = [f"event {number}" for number in range(1000)]
DISK_GB = 15
# All nodes share one machine's memory and cores.
SETTINGS = {
    "storage": {"file_bytes": "16MiB"},
    "placement": {"heartbeat": "500ms", "election_min": "2s", "election_max": "4s", "dead_after": "5s"},
}
NEW_REGIONS = {
    "uk": {"id": 4, "location": "eu-west-2", "cidr": "10.4.0.0/20", "disk_gb": DISK_GB},
    "tiebreak": {"id": 5, "location": "eu-west-3", "cidr": "10.5.0.0/24", "witness": True},
}
LOCATIONS = {name: region["location"] for name, region in (EXAMPLE_REGIONS | NEW_REGIONS).items()}


def volumes():
    return {
        v["VolumeId"] for location in LOCATIONS.values() for v in aws("ec2", location).describe_volumes()["Volumes"]
    }


def snapshots():
    clients = [aws("ec2", location) for location in LOCATIONS.values()]
    return {snapshot["SnapshotId"] for client in clients for snapshot in client.describe_snapshots()["Snapshots"]}


def buckets():
    return {bucket["Name"] for bucket in aws("s3").list_buckets()["Buckets"]}


def secrets():
    clients = [aws("secretsmanager", location) for location in LOCATIONS.values()]
    return {
        secret["ARN"]: client.get_secret_value(SecretId=secret["ARN"])["SecretString"]
        for client in clients
        for secret in client.list_secrets()["SecretList"]
    }


def deleted(plan):
    return {address for address, change in plan.items() if "delete" in change["actions"] and address.startswith("aws_")}


def skipped(reason):
    print(f"\nSKIPPED: the AWS module: {reason}", flush=True)


class ClusterTest(unittest.TestCase):
    maxDiff = None

    @classmethod
    def setUpClass(cls):
        cls.terraform = Workspace("cluster")

    def setUp(self):
        self.started = time.monotonic()

    def tearDown(self):
        print(f"{time.monotonic() - self.started:.0f} s ", end="", file=sys.stderr)
        self.assertEqual((WORK / "denied.log").read_text(), "", "a node's role lacks a permission")

    @property
    def cluster(self):
        return Cluster(self.terraform)

    def run_as_service(self, service, command, stdin=""):
        variables = [f"{name}={value}" for name, value in self.terraform.output(service, "environment").items()]
        program = ["env", f"--chdir={self.terraform.folder}", *variables, os.environ["MERIDIAN_BIN"]]
        return run(*program, *command.split(), stdin=stdin)

    def assert_has_events(self, region):
        events = self.cluster.meridian(region, f"consume orders --from=start --limit={len(EVENTS)}")
        self.assertEqual(events.splitlines(), EVENTS)

    def assert_members_match_outputs(self):
        members = json.loads(self.cluster.meridian("us", "node list --json"))
        self.assertEqual(
            {member["node"]: member["state"] for member in members},
            {node["id"]: "witness" if node["region"] == "tiebreak" else "live" for node in self.cluster.nodes.values()},
        )

    def test_01_one_apply_creates_the_cluster(self):
        self.terraform.edit(
            regions={name: {**region, "disk_gb": DISK_GB} for name, region in EXAMPLE_REGIONS.items()},
            settings=SETTINGS,
            public=True,
            client_cidrs=CLIENTS,
            admin_cidrs=CLIENTS,
            backups={"every_hours": 0.02, "regions": ["eu"]},
            rollout={"timeout_minutes": 10},
        )
        self.terraform.use_example("three-regions", package=build_package("1"))
        self.terraform.run("apply")
        self.assert_members_match_outputs()
        self.assertEqual(len({node["zone"] for node in self.cluster.nodes.values()}), 9)

    def test_02_events_reach_other_regions(self):
        self.cluster.meridian("us", "stream create orders --partitions=1 --retention=7d --local-retention=1s")
        self.cluster.meridian("public us", "publish orders --text", "\n".join(EVENTS))
        self.assert_has_events("eu")
        self.assert_has_events("public ap")

    def test_03_second_plan_is_empty(self):
        self.assertEqual(list(self.terraform.plan()), [], self.terraform.summary())

    def test_04_clients_reach_kafka_but_not_the_peer_port(self):
        cluster = self.cluster
        context = ssl.create_default_context(cafile=cluster.ca)
        for endpoint in cluster.endpoints.values():
            host, port = endpoint["kafka"].split(":")
            with context.wrap_socket(socket.create_connection((host, port), 30), server_hostname=host) as connection:
                # ApiVersions v0 with the correlation ID 7, which the response repeats before its error code.
                connection.sendall(bytes.fromhex("0000000a 0012 0000 00000007 0000"))
                self.assertEqual(connection.makefile("rb").read(10)[4:], bytes.fromhex("00000007 0000"))
        with self.assertRaises(TimeoutError):
            socket.create_connection((cluster.nodes["us-1"]["host"], 7501), 2)

    def test_05_no_secret_is_in_the_state_or_user_data(self):
        values = set(secrets().values())
        self.assertEqual(len(values), 5, "expected the CA, the owner key and three tiering keys")
        texts = {"the state": self.terraform.state()}
        for name, node in self.cluster.nodes.items():
            ec2 = aws("ec2", LOCATIONS[node["region"]])
            data = ec2.describe_instance_attribute(InstanceId=node["machine"], Attribute="userData")["UserData"]
            texts[name] = gzip.decompress(base64.b64decode(data["Value"])).decode()
        for secret in [*values, "PRIVATE KEY"]:
            self.assertEqual([name for name, text in texts.items() if secret in text], [])

    def test_06_instance_roles_tier_and_back_up(self):
        cluster = self.cluster
        for region in EXAMPLE_REGIONS:
            text = f"in {region}: {len(EVENTS):,} events"
            wait_until(f"{region} has uploaded", lambda text=text: text in cluster.meridian("us", "stream show orders"))
        store, now = self.terraform.output("stores")["eu"], time.time()

        def new_backup():
            state = json.load(aws("s3").get_object(Bucket=store["control_bucket"], Key="status/backup.json")["Body"])
            return state["attempted_at"] > now and state

        self.assertEqual(wait_until("a backup has run", new_backup)["error"], "")
        report = run(os.environ["MERIDIAN_BIN"], "backup", "verify", store["backup_url"])
        self.assertIn(f"is intact: 1 stream, {len(EVENTS):,} events", report)

    def test_07_cluster_is_ready_for_production(self):
        self.assertRegex(self.cluster.meridian("us", "check"), "fine .*certificates, access.*tiering, zones")

    def test_08_certificates_renew_without_a_restart(self):
        cluster, pids = self.cluster, node_pids()
        before = cluster.certificate("us-2")
        a_month_later = "import time\nnow = time.time\ntime.time = lambda: now() + 31 * 86400\n"
        on("us-2", "cat >/root/sitecustomize.py", a_month_later)
        on("us-2", "echo PYTHONPATH=/root >/etc/default/meridian-agent; systemctl restart meridian-agent")
        wait_until("the node presents a new certificate", lambda: cluster.certificate("us-2") != before)
        on("us-2", "rm /etc/default/meridian-agent; systemctl restart meridian-agent")
        self.assertEqual(node_pids(), pids)

    def test_09_machines_are_replaced_only_singly_and_on_request(self):
        regions = {"us": {"image": "ami-0123abcd"}, "eu": {"machine_type": "m6i.2xlarge"}}
        with self.terraform.edited(regions=regions, startup_script="echo new"):
            self.assertEqual(list(self.terraform.plan("-refresh=false")), [])
        self.assertIn("eu-1, eu-2, eu-3, us-1, us-2, us-3", " ".join(self.terraform.log.read_text().split()))

        flags = [f'-replace=module.bus.aws_instance.node["{name}"]' for name in ("eu-1", "us-1", "us-3")]
        # A new node must not defer the check to the apply.
        with self.terraform.edited(regions={"us": {"nodes": 5}}):
            errors = self.terraform.errors("plan", "-refresh=false", *flags)
        self.assertIn("region us down at once: us-1 (to be replaced), us-3 (to be replaced).", errors)
        self.assertNotIn("region eu", errors)

    def test_10_plans_that_lose_disks_are_refused(self):
        with self.terraform.edited(
            regions={"eu": None, "europe": self.terraform.inputs()["regions"]["eu"]}, backups=None
        ):
            self.assertIn("eu (id 2) cannot be renamed to europe", self.terraform.errors("plan", "-refresh=false"))
        # New regions must not defer these checks to the apply.
        regions = {"ap": None, "us": {"disk_gb": 10}, "eu": {"generations": {"1": 1}}, **NEW_REGIONS}
        with self.terraform.edited(regions=regions):
            errors = self.terraform.errors("plan", "-refresh=false")
        self.assertRegex(errors, r"members of the cluster: \d+ \(region ap\)")
        self.assertRegex(errors, r"reports as live: \d+ \(region eu\)")
        self.assertIn("The disks of region us cannot shrink", errors)

        (extra := self.terraform.folder / "extra.tf").write_text('resource "terraform_data" "new" {}')
        self.addCleanup(extra.unlink)
        with self.terraform.edited(regions={"ap": None}):
            main = self.terraform.folder / "main.tf"
            self.addCleanup(main.write_text, text := main.read_text())
            main.write_text(text.replace('module "bus" {', 'module "bus" {\ndepends_on = [terraform_data.new]'))
            self.assertIn("depends_on first, with -target", self.terraform.errors("plan", "-refresh=false"))

    def test_11_bad_setting_restarts_no_node(self):
        pids = node_pids()
        with self.terraform.edited(settings={"log": {"no_such_key": 1}}):
            self.assertRegex(self.terraform.errors("apply", "-refresh=false"), "node ap-1: .*no_such_key")
        self.assertEqual(node_pids(), pids)

    def test_12_interrupted_upgrade_resumes_one_node_at_a_time(self):
        machines = machine_pids()
        self.terraform.edit(package=build_package("2"), backups={"every_hours": 6})
        with self.cluster.rolling_restarts() as restarted:
            apply = self.terraform.start("apply", "-refresh=false")
            wait_until("two nodes are upgraded", lambda: len(restarted) >= 2 or apply.poll() is not None, 600)
            self.assertIsNone(apply.poll(), self.terraform.summary())
            os.killpg(apply.pid, signal.SIGINT)
            self.assertNotEqual(apply.wait(), 0)
            self.terraform.run("apply")
        self.assertCountEqual(restarted, machines)
        self.assertEqual(machine_pids(), machines)
        for name, pid in node_pids().items():
            self.assertEqual(on(name, "dpkg-query --show meridian"), "meridian\t2")
            self.assertEqual(os.readlink(f"/proc/{pid}/exe"), "/usr/bin/meridian")
        self.assert_has_events("ap")

    def test_13_terminated_instance_and_lost_disk_are_replaced(self):
        before, pids = self.cluster.nodes, node_pids()
        for name in "us-1", "eu-2":
            aws("ec2", LOCATIONS[name[:2]]).terminate_instances(InstanceIds=[before[name]["machine"]])
            del pids[name]
        aws("ec2", LOCATIONS["eu"]).delete_volume(VolumeId=before["eu-2"]["disk"])
        self.assertRegex(self.terraform.errors("apply"), "node eu-2: .* is blank.*`generations`")
        self.terraform.edit(regions={"eu": {"generations": {"2": 1}}})
        self.terraform.run("apply", "-refresh=false")
        self.assertEqual(self.cluster.nodes["us-1"]["disk"], before["us-1"]["disk"])
        self.assertEqual(on("us-1", "dpkg-query --show meridian"), "meridian\t2")
        self.assertLessEqual(pids.items(), node_pids().items())
        self.assert_members_match_outputs()
        self.assert_has_events("eu")

    def test_14_growth_restarts_no_node(self):
        pids = node_pids()
        if not CAN_RESIZE:
            skipped("growing a mounted file system needs CAP_SYS_RESOURCE, so only the call to resize2fs is checked")
        self.terraform.edit(regions={"us": {"nodes": 4}, "ap": {"disk_gb": 2 * DISK_GB}, **NEW_REGIONS})
        self.assertEqual(deleted(self.terraform.plan()), set())
        self.terraform.run("apply", "plan")
        self.assertLessEqual(pids.items(), node_pids().items())
        self.assertEqual(len(self.cluster.nodes), 14)
        self.assert_members_match_outputs()
        size = on("ap-1", "findmnt -bno SIZE /var/lib/meridian" if CAN_RESIZE else "cat /root/resized")
        self.assertGreater(int(size), 1.9 * (DISK_GB << 30))
        self.assert_has_events("uk")
        with self.terraform.edited(regions={"tiebreak": {"generations": {"1": 1}}}):
            self.assertIn("reports as live: 501 (region tiebreak)", self.terraform.errors("plan", "-refresh=false"))

    def test_15_destroy_keeps_the_data(self):
        kept = {node["disk"] for node in self.cluster.nodes.values()}, buckets(), secrets()
        self.assertIn("disks, buckets and secrets were kept", self.terraform.errors("destroy", "-refresh=false"))
        wait_until("all machines have stopped", lambda: not machine_pids())
        self.assertEqual((volumes(), buckets(), secrets()), kept)

    def test_16_apply_brings_the_cluster_back_and_continues_to_a_team(self):
        self.terraform.use_example("team", package=build_package("2"), client_cidrs=CLIENTS)
        # For the last test.
        self.terraform.edit(delete_data=True)
        self.terraform.run("apply")
        self.assert_members_match_outputs()
        for region in "us", "uk":
            self.assert_has_events(region)
        self.assertIn("survive: region", self.cluster.meridian("eu", "export --yaml --tenant=shop"))

    def test_17_the_teams_services_survive_their_home_region(self):
        (self.terraform.folder / "ca.crt").write_text(self.terraform.output("tls_ca_pem"))
        self.run_as_service("checkout", "publish orders --text", "before")
        for node in self.cluster.nodes.values():
            if node["region"] == "us":
                aws("ec2", LOCATIONS["us"]).terminate_instances(InstanceIds=[node["machine"]])
        wait_until("region us has stopped", lambda: not any(name.startswith("us-") for name in machine_pids()))
        self.run_as_service("checkout", "publish orders --text", "after")
        events = self.run_as_service("billing", "consume orders --from=start --limit=2")
        self.assertCountEqual(events.splitlines(), ["before", "after"])

    def test_18_delete_data_leaves_nothing(self):
        # The team's deletion protection would stop `destroy`.
        self.terraform.run("state rm", "module.shop")
        self.terraform.use_example("three-regions", package=build_package("2"))
        before = snapshots()
        self.terraform.run("destroy", "-refresh=false")
        self.assertEqual(snapshots(), before)
        self.assertEqual((volumes(), buckets(), secrets()), (set(), set(), {}))
        self.assertEqual(json.loads(self.terraform.state())["resources"], [])
