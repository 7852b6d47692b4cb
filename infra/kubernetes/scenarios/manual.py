"""The commands of the manual, as written."""

from pathlib import Path

from .. import installation
from ..harness import Namespace, check, log, run, scenario

PAGE = Path("docs/operate/kubernetes.md")


@scenario
def quick_start(_: Namespace) -> None:
    commands = PAGE.read_text().split("```sh quick start\n")[1].split("```")[0].splitlines()
    check(len(commands) <= 5, f"the quick start of {PAGE} has more than five commands")
    installation.uninstall()
    run("kubectl", "delete", "--filename", f"{installation.CHART}/crds")
    demo = Namespace("demo", random_suffix=False)
    demo.tenants.add("demo")

    for command in commands:
        log(f"$ {command}")
        print(output := run("bash", "-euc", command))
    check("1 event" in output, "the last command does not show a published event")

    demo.remove()
    in_namespace = ("kubectl", "--namespace", installation.NAMESPACE)
    run(*in_namespace, "patch", "meridianregion/eu", "--type=merge", '--patch={"spec": {"deletionPolicy": "Delete"}}')
    run(*in_namespace, "delete", "meridianregion/eu")
    installation.uninstall()
