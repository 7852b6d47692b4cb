"""Plans the examples and bad input with the real AWS provider, and runs the modules' own Terraform tests."""

import json
import unittest
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler
from threading import Thread

from .package import package_input
from .support import WORK, aws, run
from .workspace import EXAMPLE_REGIONS, Workspace


def example(name, *program, **variables):
    (package := WORK / "meridian.deb").write_text("package")
    workspace = Workspace("-".join([name, *program]), *program)
    workspace.use_example(name, package=package_input(package), **variables)
    return workspace


def planned(plan, resource):
    return [change["after"] for address, change in plan.items() if address.startswith(resource)]


class PlanTest(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.terraform = example("three-regions")
        cls.terraform.edit(regions=EXAMPLE_REGIONS)

    def errors(self, **patch):
        with self.terraform.edited(**patch):
            return self.terraform.errors("plan")

    def assert_nothing_was_created(self):
        resources = json.loads(self.terraform.state())["resources"]
        self.assertEqual([r["name"] for r in resources if r["mode"] == "managed" and r["instances"]], ["preflight"])

    def test_opentofu_plans_a_private_cluster_with_encrypted_disks_in_nine_zones(self):
        plan = example("three-regions", "tofu").plan()
        disks = planned(plan, "aws_ebs_volume.")
        self.assertEqual(len({disk["availability_zone"] for disk in disks if disk["encrypted"]}), 9)
        self.assertEqual([balancer["internal"] for balancer in planned(plan, "aws_lb.")], 3 * [True])
        sources = {rule["cidr_ipv4"] for rule in planned(plan, "aws_vpc_security_group_ingress_rule.")}
        self.assertEqual(sources - {None}, {region["cidr"] for region in EXAMPLE_REGIONS.values()})

    def test_existing_network(self):
        ec2, zones = aws("ec2", "eu-west-1"), ["eu-west-1c", "eu-west-1a", "eu-west-1b"]
        vpc = ec2.create_vpc(CidrBlock="10.0.0.0/16")["Vpc"]["VpcId"]
        table = ec2.create_route_table(VpcId=vpc)["RouteTable"]["RouteTableId"]
        subnets = [
            ec2.create_subnet(VpcId=vpc, CidrBlock=f"10.0.{index}.0/24", AvailabilityZone=zone)["Subnet"]["SubnetId"]
            for index, zone in enumerate(zones)
        ]
        terraform = example("existing-network", network={"id": vpc, "subnets": subnets, "route_tables": [table]})
        self.assertIn("Enable its DNS support and DNS host names", terraform.errors("plan"))

        ec2.modify_vpc_attribute(VpcId=vpc, EnableDnsHostnames={"Value": True})
        plan = terraform.plan()
        self.assertEqual(len(planned(plan, "aws_vpc.")), 2)
        self.assertEqual([disk["availability_zone"] for disk in planned(plan, 'aws_ebs_volume.data["ie')], zones)
        self.assertEqual([node["subnet_id"] for node in planned(plan, 'aws_network_interface.node["ie')], subnets)
        self.assertEqual([route["route_table_id"] for route in planned(plan, 'aws_route.peer["ie')], 2 * [table])

    def test_overlapping_ranges(self):
        errors = self.errors(regions={"eu": {"cidr": "10.1.8.0/24"}})
        self.assertIn("overlap: eu (10.1.8.0/24) and us (10.1.0.0/20)", errors)

    def test_location_with_two_zones(self):
        self.assertIn("Region us needs three different zones", self.errors(regions={"us": {"location": "us-west-1"}}))

    def test_wrong_checksum(self):
        package = package_input(WORK / "meridian.deb")
        errors = self.errors(package={**package, "sha256": 64 * "0"})
        self.assertIn(f"has the checksum {package['sha256']}, but package.sha256 is 000", errors)

    def test_wrong_checksum_of_a_url_creates_nothing(self):
        with HTTPServer(("127.0.0.1", 8000), partial(SimpleHTTPRequestHandler, directory=WORK)) as server:
            Thread(target=server.handle_request, daemon=True).start()
            with self.terraform.edited(package={"url": "http://127.0.0.1:8000/meridian.deb", "sha256": 64 * "0"}):
                self.assertIn("but package.sha256 is 000", self.terraform.errors("apply"))
        self.assert_nothing_was_created()

    def test_file_that_is_no_debian_package_creates_nothing(self):
        self.assertIn("meridian.deb is not a Debian package", self.terraform.errors("apply"))
        self.assert_nothing_was_created()

    def test_terraform_tests_of_the_modules(self):
        for module in "cluster", "aws":
            terraform = [self.terraform.program, f"-chdir={self.terraform.modules / module}"]
            run(*terraform, "init")
            self.assertRegex(run(*terraform, "test", "-no-color"), r"[1-9]\d* passed, 0 failed")
