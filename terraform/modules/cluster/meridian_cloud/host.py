"""The paths, files and commands of a node's machine."""

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import NamedTemporaryFile

CONFIGURATION = Path("/etc/meridian/node.toml")
TLS_DIRECTORY = Path("/etc/meridian/tls")
DATA_DIRECTORY = Path("/var/lib/meridian")
STATE_DIRECTORY = Path("/var/lib/meridian-agent")
# In memory, so that the CA's key and the owner key never reach a disk.
RUNTIME_DIRECTORY = Path("/run/meridian-agent")


class Failure(Exception):
    """A problem that needs an operator, and stops a rollout. A rollout waits for any other problem to pass."""


class Pending(Exception):
    """Something else must happen first."""


class CommandError(Exception):
    def __init__(self, result: subprocess.CompletedProcess[str]) -> None:
        # `meridian` repeats its error in each progress message.
        lines = (result.stderr or result.stdout).strip().splitlines()
        output = "\n".join(line for line in lines if "; retrying for up to " not in line)[-1500:]
        super().__init__(f"`{' '.join(result.args[:3])}` exited with {result.returncode}: {output}")
        self.exit_code = result.returncode
        self.stdout = result.stdout


def run(*command: str | int | Path, environment: dict[str, str] | None = None) -> str:
    result = subprocess.run(
        [str(argument) for argument in command],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        errors="replace",
        env=os.environ | (environment or {}),
    )
    if result.returncode != 0:
        raise CommandError(result)
    return result.stdout.strip()


def read_file(path: Path) -> str:
    return path.read_text() if path.exists() else ""


def write_file(path: Path, content: str, mode: int = 0o600, owner: str = "root") -> None:
    """Replaces a file atomically."""
    path.parent.mkdir(parents=True, exist_ok=True)
    temporary = path.with_name(f".{path.name}.new")
    temporary.touch(mode)
    with temporary.open("w") as file:
        shutil.chown(temporary, owner, owner)
        file.write(content)
        file.flush()
        os.fsync(file.fileno())
    temporary.replace(path)


@contextmanager
def node_user_file(content: str = "") -> Iterator[Path]:
    """A private temporary file that `meridian format` can use, which runs as the owner of the data directory."""
    with NamedTemporaryFile("w", dir=RUNTIME_DIRECTORY) as file:
        file.write(content)
        file.flush()
        shutil.chown(file.name, "meridian")
        yield Path(file.name)
