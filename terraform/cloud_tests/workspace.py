"""A Terraform working directory with one of the module's examples. Edits to the example go into an override file."""

import json
import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from .support import REPOSITORY, TOOLS, WORK, Json, run

MERIDIAN_PROVIDER = "meridian.internal/meridian/meridian"
# The regions of the examples `three-regions` and `team`.
EXAMPLE_REGIONS = {
    "us": {"id": 1, "location": "us-east-1", "cidr": "10.1.0.0/20"},
    "eu": {"id": 2, "location": "eu-west-1", "cidr": "10.2.0.0/20"},
    "ap": {"id": 3, "location": "ap-southeast-1", "cidr": "10.3.0.0/20"},
}


def merged(base: Json, patch: Json) -> Json:
    """Applies a JSON merge patch: None removes a key."""
    changes = {key: merged(base.get(key, {}), new) if isinstance(new, dict) else new for key, new in patch.items()}
    return {key: value for key, value in (base | changes).items() if value is not None}


class Workspace:
    """Keeps all its state in files, so that a later process can continue."""

    def __init__(self, name: str, program: str = os.environ["TERRAFORM"]) -> None:
        self.program = program
        self.modules = WORK / name
        ignored = shutil.ignore_patterns(".terraform*", "*.tfstate*")
        shutil.copytree(REPOSITORY / "terraform/modules", self.modules, ignore=ignored, dirs_exist_ok=True)
        # Fewer shards let many nodes share two cores.
        defaults = self.modules / "region/variables.tf"
        defaults.write_text(
            defaults.read_text().replace("shards = optional(number, 16)", "shards = optional(number, 2)")
        )
        self.folder = self.modules / "aws/examples/test"
        self.folder.mkdir(exist_ok=True)
        self.overrides = self.folder / "override.tf.json"
        self.log = WORK / f"{name}.log"

    def use_example(self, example: str, **variables: Any) -> None:
        shutil.copy(self.folder.parent / example / "main.tf", self.folder)
        (self.folder / "terraform.tfvars.json").write_text(json.dumps(variables))
        mirrors = [TOOLS / "mirror"]
        if example == "team":
            mirrors.append(self.modules / "mirror")
            platform = json.loads(run(self.program, "version", "-json"))["platform"]
            (target := mirrors[-1] / MERIDIAN_PROVIDER / "0.0.1" / platform).mkdir(parents=True, exist_ok=True)
            shutil.copy(os.environ["MERIDIAN_PROVIDER"], target / "terraform-provider-meridian")
        self.run("init", *(f"-plugin-dir={mirror}" for mirror in mirrors))

    def inputs(self) -> Json:
        return json.loads(self.overrides.read_text())["module"]["bus"] if self.overrides.exists() else {}

    def set_inputs(self, inputs: Json) -> None:
        self.overrides.write_text(json.dumps({"module": {"bus": inputs}}))

    def edit(self, **patch: Any) -> None:
        self.set_inputs(merged(self.inputs(), patch))

    @contextmanager
    def edited(self, **patch: Any) -> Iterator[None]:
        before = self.inputs()
        self.edit(**patch)
        try:
            yield
        finally:
            self.set_inputs(before)

    def start(self, command: str, *arguments: str) -> subprocess.Popen[bytes]:
        # Most of an apply is spent in the provider's fixed delays, which overlap with more parallelism.
        options = ["-auto-approve", "-parallelism=40"] if command in ("apply", "destroy") else []
        with self.log.open("w") as log:
            return subprocess.Popen(
                [self.program, f"-chdir={self.folder}", *command.split(), "-no-color", *options, *arguments],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def summary(self) -> str:
        """All errors of the last command, or else the end of its output, without progress messages."""
        output, marker, errors = re.sub(r"(?m)^module\..*\n", "", self.log.read_text()).partition("\nError: ")
        return marker + errors or output[-6000:]

    def run(self, *arguments: str) -> None:
        if self.start(*arguments).wait():
            raise AssertionError(f"{self.program} {arguments[0]} failed:\n{self.summary()}")

    def errors(self, *arguments: str) -> str:
        """Runs a command that must fail, and returns its errors on one line."""
        if not self.start(*arguments).wait():
            raise AssertionError(f"{self.program} {arguments[0]} should have failed:\n{self.summary()}")
        return " ".join(self.log.read_text().partition("\nError: ")[2].split())

    def plan(self, *arguments: str) -> dict[str, Json]:
        """Saves a plan in the file `plan`, and returns its changes by address within the module."""
        self.run("plan", "-out=plan", *arguments)
        plan = json.loads(run(self.program, f"-chdir={self.folder}", "show", "-json", "plan"))
        return {
            resource["address"].removeprefix("module.bus."): resource["change"]
            for resource in plan["resource_changes"]
            if resource["change"]["actions"] != ["no-op"]
        }

    def state(self) -> str:
        return (self.folder / "terraform.tfstate").read_text()

    def output(self, key: str, name: str = "bus") -> Any:
        return json.loads(self.state())["outputs"][name]["value"][key]
