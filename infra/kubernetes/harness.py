"""What scenarios are written with: waiting for conditions, running commands, and namespaces with their objects."""

import base64
import json
import secrets
import subprocess
import time
import tomllib
from collections.abc import Callable
from pathlib import Path

from . import api
from .api import Object

API_VERSION = "meridian.dev/v1alpha1"
VERSION = tomllib.loads(Path("Cargo.toml").read_text())["workspace"]["package"]["version"]
NODE_IMAGE = f"meridian:{VERSION}"
SECRET_MOUNT_PATH = "/var/run/secrets/meridian"
ARBITRARY_USER = {"runAsUser": 1000680000, "runAsGroup": 0, "fsGroup": 1000680000}
"""A security context as OpenShift assigns it."""
WAIT_TIMEOUT_SECONDS = 300
POLL_INTERVAL_SECONDS = 0.5

SCENARIOS: dict[str, Callable[[Namespace], None]] = {}


class Failure(Exception):
    pass


def scenario(function: Callable[[Namespace], None]) -> Callable[[Namespace], None]:
    """Registers a scenario. It gets a new namespace, and the operator is running."""
    SCENARIOS[function.__name__.replace("_", "-")] = function
    return function


def log(message: str) -> None:
    print(f"{time.strftime('%T')} {message}")


def check(condition: object, message: str) -> None:
    if not condition:
        raise Failure(message)


def wait[T](goal: str, probe: Callable[[], T | None], timeout: float = WAIT_TIMEOUT_SECONDS) -> T:
    """Polls until `probe` returns a true value, and returns that value. `goal` completes "waiting until …"."""
    log(f"waiting until {goal}")
    deadline = time.monotonic() + timeout
    while not (result := probe()):
        check(time.monotonic() < deadline, f"timed out after {timeout:.0f} s of waiting until {goal}")
        time.sleep(POLL_INTERVAL_SECONDS)
    return result


def run(*command: str, stdin: str = "", env: dict[str, str] | None = None) -> str:
    """Runs a command that must succeed, and returns its output."""
    done = subprocess.run(
        command, input=stdin, env=env, capture_output=True, text=True, timeout=2 * WAIT_TIMEOUT_SECONDS
    )
    check(done.returncode == 0, f"{' '.join(command)} exited with {done.returncode}:\n{done.stdout}{done.stderr}")
    return done.stdout


def collection(kind: str, namespace: str | None = None) -> str:
    """The API path of a core kind, a batch kind or one of the operator's kinds."""
    group = f"/apis/{API_VERSION}" if kind.startswith("Meridian") else "/api/v1"
    if kind in ("Job", "CronJob"):
        group = "/apis/batch/v1"
    scope = f"/namespaces/{namespace}" if namespace and kind != "MeridianTenant" else ""
    return f"{group}{scope}/{kind.lower()}s"


def condition(resource: Object | None, name: str = "Ready") -> Object:
    """Returns a condition, or an empty object if it is missing or describes an earlier version of the spec."""
    for found in (resource or {}).get("status", {}).get("conditions", []):
        if resource and found["type"] == name:
            generation = resource["metadata"].get("generation")
            return dict(found) if found.get("observedGeneration", generation) == generation else {}
    return {}


def is_ready(resource: Object | None) -> bool:
    if resource is None or "deletionTimestamp" in resource["metadata"]:
        return False
    return condition(resource).get("status") == "True"


def expect_rejection(action: Callable[[], object], cause: str) -> None:
    """Checks that the API server rejects a change with a message that contains `cause`."""
    try:
        action()
    except api.ApiError as error:
        check(error.status == 422 and cause in str(error), f"the rejection does not mention {cause!r}: {error}")
    else:
        raise Failure(f"the API server accepted a change that it must reject with {cause!r}")


def can_delete(path: str) -> bool:
    """Whether the admission policies would allow a deletion."""
    try:
        api.request("DELETE", f"{path}?dryRun=All")
    except api.ApiError as error:
        check(error.status == 422 and "deletionProtection" in str(error), f"cannot delete {path}: {error}")
        return False
    return True


def process_ids(*pods: Object) -> list[int]:
    """The pods' running processes, which containerd lists by their container IDs."""
    statuses = [status for pod in pods for status in pod["status"].get("containerStatuses", [])]
    containers = {status.get("containerID", "").removeprefix("containerd://") for status in statuses}
    tasks = [line.split() for line in run("ctr", "--namespace", "k8s.io", "tasks", "list").splitlines()]
    return [int(pid) for container, pid, state in tasks if container in containers and state == "RUNNING"]


def check_arbitrary_user(*pods: Object) -> None:
    users = [Path(f"/proc/{pid}").stat().st_uid for pid in process_ids(*pods)]
    check(users and set(users) == {ARBITRARY_USER["runAsUser"]}, f"the pods run as the users {users}")


class Namespace:
    """A new namespace that enforces the `restricted` Pod Security Standard.

    The scenario's runner deletes it, and the tenants that were created through it."""

    created: list[Namespace] = []

    def __init__(self, name: str, random_suffix: bool = True) -> None:
        self.name = f"{name}-{secrets.token_hex(2)}" if random_suffix else name
        self.tenants: set[str] = set()
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        api.request("POST", collection("Namespace"), {"metadata": {"name": self.name, "labels": labels}})
        Namespace.created.append(self)
        self.wait("the namespace accepts pods", "ServiceAccount", "default", bool)

    def path(self, kind: str, name: str) -> str:
        return f"{collection(kind, self.name)}/{name}"

    def create(self, kind: str, name: str, spec: Object) -> Object:
        version = API_VERSION if kind.startswith("Meridian") else "v1"
        resource = {"apiVersion": version, "kind": kind, "metadata": {"name": name}, "spec": spec}
        if kind == "MeridianTenant":
            self.tenants.add(name)
        return api.request("POST", f"{collection(kind, self.name)}?fieldValidation=Strict", resource)

    def create_secret(self, name: str, values: dict[str, str]) -> None:
        api.request("POST", collection("Secret", self.name), {"metadata": {"name": name}, "stringData": values})

    def apply(self, yaml: str) -> None:
        for line in run("kubectl", "apply", "--namespace", self.name, "-o", "name", "-f", "-", stdin=yaml).split():
            if line.startswith("meridiantenant."):
                self.tenants.add(line.split("/")[1])

    def patch(self, kind: str, name: str, spec: Object) -> Object:
        """Merges fields into the spec. None removes a field."""
        log(f"changing {kind} {name}: {json.dumps(spec)}")
        return api.request("PATCH", f"{self.path(kind, name)}?fieldValidation=Strict", {"spec": spec})

    def find(self, kind: str, name: str) -> Object | None:
        return api.find(self.path(kind, name))

    def get(self, kind: str, name: str) -> Object:
        return api.request("GET", self.path(kind, name))

    def items(self, kind: str, selector: str = "") -> list[Object]:
        return api.items(f"{collection(kind, self.name)}?labelSelector={selector}")

    def delete(self, kind: str, name: str, wait_until_gone: bool = True) -> None:
        """An object that is recreated under the same name counts as gone."""
        log(f"deleting {kind} {name}")
        uid = self.get(kind, name)["metadata"]["uid"]
        api.request("DELETE", self.path(kind, name))
        if wait_until_gone:
            wait(f"{kind} {name} is gone", lambda: (self.find(kind, name) or {}).get("metadata", {}).get("uid") != uid)

    def secret(self, name: str) -> dict[str, str]:
        return {key: base64.b64decode(value).decode() for key, value in self.get("Secret", name)["data"].items()}

    def wait(self, goal: str, kind: str, name: str, accept: Callable[[Object], object]) -> Object:
        return wait(goal, lambda: found if (found := self.find(kind, name)) and accept(found) else None)

    def wait_ready(self, kind: str, name: str) -> Object:
        return self.wait(f"{kind} {name} is ready", kind, name, is_ready)

    def wait_not_ready(self, kind: str, name: str, cause: str) -> Object:
        """Waits for a false Ready condition whose reason or message contains `cause`, and returns the condition."""

        def names_cause(resource: Object) -> bool:
            ready = condition(resource)
            return ready.get("status") == "False" and cause in f"{ready['reason']}: {ready['message']}"

        ready = condition(self.wait(f"{kind} {name} reports {cause!r}", kind, name, names_cause))
        log(f"{ready['reason']}: {ready['message']}")
        return ready

    def start_client(self, name: str, secret: str, arguments: list[str]) -> None:
        """Starts `meridian` in a pod with a service account's Secret, as a user that the image does not know.

        The pod has a named pipe /input/events."""
        mounts = [{"name": "secret", "mountPath": SECRET_MOUNT_PATH}, {"name": "input", "mountPath": "/input"}]
        security = {
            "allowPrivilegeEscalation": False,
            "readOnlyRootFilesystem": True,
            "capabilities": {"drop": ["ALL"]},
        }
        common = {"imagePullPolicy": "Never", "securityContext": security, "volumeMounts": mounts}
        pipe = {"name": "pipe", "image": "busybox:local", "command": ["mkfifo", "/input/events"]}
        client = {
            "name": "client",
            "image": NODE_IMAGE,
            "args": arguments,
            "envFrom": [{"secretRef": {"name": secret}}],
        }
        spec = {
            "restartPolicy": "Never",
            "terminationGracePeriodSeconds": 1,
            "securityContext": {"runAsNonRoot": True, "runAsUser": 1000, "seccompProfile": {"type": "RuntimeDefault"}},
            "volumes": [{"name": "secret", "secret": {"secretName": secret}}, {"name": "input", "emptyDir": {}}],
            "initContainers": [pipe | common],
            "containers": [client | common],
        }
        self.create("Pod", name, spec)

    def client_output(self, name: str) -> str:
        """Waits until a client pod has succeeded, and returns its log."""
        pod = self.wait(f"pod {name} exits", "Pod", name, lambda pod: pod["status"]["phase"] in ("Succeeded", "Failed"))
        output = api.text(f"{self.path('Pod', name)}/log")
        check(pod["status"]["phase"] == "Succeeded", f"pod {name} failed:\n{output}")
        return output

    def unprotect(self) -> None:
        """Switches off the deletion protection of the namespace's regions."""
        regions = (api.find(collection("MeridianRegion", self.name)) or {}).get("items", [])
        protected = [region["metadata"]["name"] for region in regions if region["spec"].get("deletionProtection")]
        for name in protected:
            self.patch("MeridianRegion", name, {"deletionProtection": False})
        if protected:
            wait("the namespace can be deleted", lambda: can_delete(f"{collection('Namespace')}/{self.name}"))

    def remove(self) -> None:
        """Deletes the namespace and its tenants all at once. Every finalizer must finish nevertheless."""
        paths = [
            f"{collection('Namespace')}/{self.name}",
            *(self.path("MeridianTenant", name) for name in self.tenants),
        ]
        for path in paths:
            if (found := api.find(path)) and "deletionTimestamp" not in found["metadata"]:
                api.delete_if_present(path)
        wait(f"namespace {self.name} is gone", lambda: not any(map(api.find, paths)))
        Namespace.created.remove(self)
