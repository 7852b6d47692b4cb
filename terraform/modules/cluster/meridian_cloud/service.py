"""Installs and observes the meridian-node service."""

import hashlib
import http.client
import socket
import ssl
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from .documents import ControlBucket, Installation, digest, package_key
from .host import CONFIGURATION, STATE_DIRECTORY, TLS_DIRECTORY, CommandError, Failure, read_file, run, write_file

UNIT = "meridian-node"
# Digests of the installation whose files are in place, and of the one with which the node was started.
INSTALLED_MARKER = STATE_DIRECTORY / "installed"
STARTED_MARKER = STATE_DIRECTORY / "started"
PACKAGE = STATE_DIRECTORY / "meridian.deb"


def download_package(bucket: ControlBucket, checksum: str) -> None:
    if PACKAGE.exists() and hashlib.sha256(PACKAGE.read_bytes()).hexdigest() == checksum:
        return
    key = package_key(checksum)
    content = bucket.cloud.read_object(bucket.name, key) or b""
    if hashlib.sha256(content).hexdigest() != checksum:
        raise Failure(f"{key} in the bucket {bucket.name} is missing or has the wrong checksum. Delete the object")
    PACKAGE.write_bytes(content)


def install(bucket: ControlBucket, installation: Installation) -> None:
    """Changes nothing unless the new binary runs on this machine and accepts the new configuration."""
    if read_file(INSTALLED_MARKER) == digest(installation):
        return
    download_package(bucket, installation["package"])
    with TemporaryDirectory(dir=STATE_DIRECTORY) as directory:
        candidate = Path(directory, "node.toml")
        write_file(candidate, installation["configuration"])
        try:
            run("dpkg-deb", "--extract", PACKAGE, directory)
            run(Path(directory, "usr/bin/meridian"), "config", "check", candidate)
        except (CommandError, OSError) as error:
            raise Failure(f"`package` or `settings` is unusable, so the node was not changed: {error}") from error
    INSTALLED_MARKER.unlink(missing_ok=True)
    STARTED_MARKER.unlink(missing_ok=True)
    run("dpkg", "--install", PACKAGE)
    write_file(CONFIGURATION, installation["configuration"], 0o644)
    for path, content in installation["units"].items():
        write_file(Path(path), content, 0o644)
    run("systemctl", "daemon-reload")
    write_file(INSTALLED_MARKER, digest(installation))


def is_started_with(installation: Installation) -> bool:
    return read_file(STARTED_MARKER) == digest(installation)


def restart(installation: Installation, founding_disk: str | None) -> None:
    if founding_disk:
        section = f'\n[cluster]\nfounding_disks = ["{founding_disk}"]\n'
        write_file(CONFIGURATION, installation["configuration"].replace("\n[cluster]\n", section), 0o644)
    if unit_property("SubState") == "failed":
        run("systemctl", "reset-failed", UNIT)
    run("systemctl", "enable", UNIT)
    run("systemctl", "restart", UNIT)
    write_file(STARTED_MARKER, digest(installation))


def unit_property(name: str) -> str:
    return run("systemctl", "show", "--value", "--property", name, UNIT)


def is_running() -> bool:
    return unit_property("SubState") == "running"


def check_not_crashed() -> None:
    state = unit_property("SubState")
    if state == "failed" or (state == "auto-restart" and int(unit_property("NRestarts")) >= 2):
        log = run("journalctl", "--unit", UNIT, "--lines", 10, "--output", "cat")
        raise Failure(f"{UNIT} exits with an error:\n{log}\nTo start it again, change rollout.restart_token.")


def accepts_peers(host: str) -> bool:
    try:
        socket.create_connection((host, 7501), timeout=3).close()
    except OSError:
        return False
    return True


class Readiness(NamedTuple):
    is_ready: bool | None
    problem: str


def readiness() -> Readiness:
    try:
        context = ssl.create_default_context(cafile=TLS_DIRECTORY / "ca.crt")
        with closing(http.client.HTTPSConnection("127.0.0.1", 7601, timeout=10, context=context)) as connection:
            connection.request("GET", "/readyz")
            response = connection.getresponse()
            if response.status == 200:
                return Readiness(True, "")
            return Readiness(False, f"it is not ready: {response.read().decode().strip()}")
    except ConnectionRefusedError:
        return Readiness(False, f"{UNIT} is stopped or still starting")
    except (OSError, http.client.HTTPException) as error:
        return Readiness(None, f"{UNIT} does not answer on port 7601: {error}")
