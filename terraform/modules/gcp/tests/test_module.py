"""Checks the interface and the error messages, which `expect_failures` cannot match. test.sh runs it in a copy."""

import json
import re
import subprocess
import unittest
from pathlib import Path

MODULE = Path(__file__).parent.parent
MOCK = 'mock_provider "google" {\n source = "./tests/mocks"\n}\n'
CREATE = 'run "create" {}\n'
US = {"id": 1, "location": "us-east1", "cidr": "10.1.0.0/20"}
EU = {"id": 2, "location": "europe-west1", "cidr": "10.2.0.0/20"}
NETWORK = {
    "id": "projects/acme-host/global/networks/shared",
    "subnets": ["projects/acme-host/regions/europe-west1/subnetworks/bus"],
}


def plan(blocks="", **variables):
    assignments = "".join(f"{name} = {json.dumps(value)}\n" for name, value in variables.items())
    return f'run "change" {{\n command = plan\n variables {{\n{assignments}}}\n{blocks}\n}}\n'


def plan_eu(blocks="", **attributes):
    return plan(blocks, regions={"us": US, "eu": EU | attributes})


def override(target, **values):
    return f"override_data {{\n target = data.{target}\n values = {json.dumps(values)}\n}}"


def report(**fields):
    content = json.dumps({"members": [], "disk_gb": {}, "backup_error": ""} | fields)
    unused = "name self_link media_link content_type content_base64 content_base64sha512 content_hexsha512".split()
    entry = dict.fromkeys(unused, "") | {"content": content}
    return override("google_storage_bucket_object_contents.report", bucket_objects=[entry])


# Maps a part of the expected error to the runs that cause it.
REFUSED_PLANS = {
    "overlap: eu (10.1.8.0/24) and us (10.1.0.0/20)": plan_eu(cidr="10.1.8.0/24"),
    "Region eu needs three different zones": plan(
        override('google_compute_zones.all["eu"]', names=["zone-a", "zone-ai1a", "zone-b"])
    ),
    'has only ["zone-a","zone-c"] in us-east1': plan(
        override('google_compute_machine_types.offered["us/zone-b"]', machine_types=[])
    ),
    "main.tf has the checksum": plan(package={"file": "main.tf", "sha256": "0" * 64}),
    "cannot set disk_iops": plan_eu(disk_iops=5000),
    "at least 10": plan_eu(disk_gb=5),
    "`image` must have the form": plan_eu(image="debian-13"),
    "`tags` become labels": plan(tags={"Team": "Data"}),
    "Choose another cluster name": plan(name="on-google"),
    "one subnet in the region's location": plan_eu(network=NETWORK, location="europe-west4"),
    "not within 10.9.0.0/20": plan_eu(network=NETWORK, cidr="10.9.0.0/20"),
    "The subnet of region eu belongs to": plan_eu(network=NETWORK | {"id": "projects/acme-host/global/networks/b"}),
    "cannot be renamed to europe": CREATE + plan(regions={"us": US, "europe": EU}),
    "cannot change its location": CREATE + plan_eu(location="europe-west4"),
    "needs hyperdisk-balanced": CREATE + plan_eu(machine_type="n4-standard-4"),
    "eu-1 has 200 GiB": CREATE + plan_eu(report(disk_gb={"eu-1": 200}), disk_gb=100),
    "would give eu-1 an empty disk": CREATE + plan('plan_options {\n replace = [google_compute_disk.data["eu-1"]]\n}'),
    "at once: eu-1 (to be replaced), eu-3 (to be replaced).": CREATE
    + plan(
        report(members=[{"id": id, "region": "eu", "live": True} for id in (201, 202, 203)])
        + '\nplan_options {\n replace = [google_compute_instance.node["eu-1"], google_compute_instance.node["eu-3"]]\n}'
    ),
    "Restore the provider's project": CREATE
    + plan(override("google_compute_zones.all", project="other", names=["zone-a", "zone-b", "zone-c"])),
    # The new tag changes every bucket, which must not defer the check to the apply.
    "members of the cluster: 201": CREATE
    + plan(report(members=[{"id": 201, "region": "eu", "live": True}]), regions={"us": US}, tags={"team": "data"}),
}


def run_terraform(scenario):
    """Returns the JSON messages. Each scenario has its own process, because a failed plan leaks a provider process."""
    file = "tests/generated.tftest.hcl"
    (MODULE / file).write_text(MOCK + scenario)
    command = ["terraform", "test", "-json", f"-filter={file}"]
    output = subprocess.run(command, cwd=MODULE, stdout=subprocess.PIPE, text=True).stdout
    (MODULE / file).unlink()
    return [json.loads(line) for line in output.splitlines()]


def errors(messages):
    diagnostics = [message["diagnostic"] for message in messages if "diagnostic" in message]
    return "\n".join(f"{entry['summary']}: {entry['detail']}" for entry in diagnostics if entry["severity"] == "error")


def interface(module):
    """Returns the variables with their types and defaults, and the names of the outputs."""
    prose_and_checks = r"(?ms)^  description += (<<-EOT.*?^  EOT|[^\n]*)$|^  validation \{.*?^  \}"
    variables = re.sub(prose_and_checks, "", (module / "variables.tf").read_text())
    outputs = re.findall(r'(?m)^output "\w+"', (module / "outputs.tf").read_text())
    return [" ".join(line.split()) for line in variables.splitlines() if line] + outputs


class ModuleTest(unittest.TestCase):
    def test_interface_matches_aws(self):
        self.assertIn("nodes = optional(number)", interface(MODULE))
        self.assertEqual(interface(MODULE), interface(MODULE.parent / "aws"))

    def test_bad_input_fails_the_plan_with_its_cause(self):
        for expected, scenario in REFUSED_PLANS.items():
            with self.subTest(expected):
                self.assertIn(expected, errors(run_terraform(scenario)))

    def test_destroy_keeps_the_data(self):
        messages = run_terraform("variables {\n delete_data = false\n}\n" + CREATE)
        self.assertIn("set delete_data = true", errors(messages))
        [cleanup] = [message["test_cleanup"] for message in messages if "test_cleanup" in message]
        kept = [resource["instance"].split("[")[0] for resource in cleanup["failed_resources"]]
        self.assertEqual(
            {address: kept.count(address) for address in kept if not address.startswith(("data.", "module."))},
            {
                "google_compute_disk.data": 6,
                "terraform_data.disk": 6,
                "google_storage_bucket.this": 6,
                "google_secret_manager_secret.this": 4,
            },
        )
        self.assertIn("module.cluster.terraform_data.cluster", kept)
