"""The commands `preflight` and `apply`, which take their input from the variables that rollout.tf sets."""

import base64
import gzip
import hashlib
import io
import json
import os
import sys
import urllib.request
import zipfile
from functools import cache
from pathlib import Path

from .adapters import connect
from .documents import Approval, ControlBucket, Deployment, package_key
from .rollout import Rollout, RolloutError


@cache
def load_package(file: str | None, url: str, checksum: str) -> bytes:
    # A URL's query can contain a signature.
    source = file or url.partition("?")[0]
    try:
        with open(file, "rb") if file else urllib.request.urlopen(url, timeout=60) as stream:
            content: bytes = stream.read()
    except OSError as error:
        raise RolloutError(f"cannot read the package {source}: {error}. Correct `package`.") from error
    if (actual := hashlib.sha256(content).hexdigest()) != checksum:
        raise RolloutError(
            f"the package {source} has the checksum {actual}, but package.sha256 is {checksum}. Correct `package`."
        )
    if not content.startswith(b"!<arch>\ndebian-binary"):
        raise RolloutError(f"the package {source} is not a Debian package. Set `package` to Meridian's .deb file.")
    return content


def build_agent() -> bytes:
    """Returns this package as an executable archive. The same sources give the same bytes."""
    root = Path(__file__).parent
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        archive.writestr(zipfile.ZipInfo("__main__.py"), "from meridian_cloud.agent import main\nmain()\n")
        for path in sorted(root.rglob("*.py")):
            archive.writestr(zipfile.ZipInfo(path.relative_to(root.parent).as_posix()), path.read_bytes())
    return buffer.getvalue()


def check_access(adapter: str, location: str, account: str) -> None:
    try:
        connect(adapter, location).check_credentials(account)
    except ImportError as error:
        raise RolloutError(
            f"{sys.executable} lacks the cloud's SDK: {error}. Install it, or set rollout.python."
        ) from error
    except Exception as error:
        raise RolloutError(f"cannot access the cloud: {error}. Select credentials with rollout.environment.") from error


def run_command(command: str) -> None:
    options = json.loads(os.environ["MERIDIAN_ROLLOUT_OPTIONS"])
    file, url, checksum = (options["package"][key] for key in ("file", "url", "sha256"))
    check_access(options["adapter"], options["location"], options["account"])
    if command == "preflight":
        load_package(file, url, checksum)
        return

    target = json.loads(gzip.decompress(base64.b64decode(os.environ["MERIDIAN_ROLLOUT_TARGET"])))
    deployment: Deployment = target["deployment"]
    agent = build_agent()
    agent_checksum = hashlib.sha256(agent).hexdigest()
    buckets = {}
    for name, region in deployment["regions"].items():
        cloud, bucket = connect(options["adapter"], region["location"]), region["control_bucket"]
        cloud.write_object(bucket, f"agents/{agent_checksum}.pyz", agent, "application/zip")
        if not cloud.has_object(bucket, package_key(checksum)):
            print(f"uploading the package to region {name}", flush=True)
            package = load_package(file, url, checksum)
            cloud.write_object(bucket, package_key(checksum), package, "application/octet-stream")
        buckets[name] = ControlBucket(cloud, bucket)
    desired = {
        name: Approval(agent=agent_checksum, installation=installation)
        for name, installation in target["installations"].items()
    }
    Rollout(deployment, desired, buckets).run(options["timeout_minutes"])


def main() -> None:
    try:
        run_command(sys.argv[1])
    except RolloutError as error:
        sys.exit(f"rollout: {error}")
    except KeyboardInterrupt:
        sys.exit("rollout: interrupted. Apply again to resume.")
