"""Addresses, paths and helpers that the mock cloud and the tests share."""

import functools
import os
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import boto3

Json = dict[str, Any]

WORK = Path(os.environ["CLOUD_WORK"])
TOOLS = Path(os.environ["CLOUD_TOOLS"])
REPOSITORY = Path(__file__).resolve().parents[2]
ACCOUNT = "123456789012"
# namespace.sh assigns these addresses. The tests connect to the nodes from the last one.
API_ADDRESS, METADATA_ADDRESS, CLIENT_ADDRESS = "198.18.0.1", "198.18.0.2", "10.200.0.1"
# Plain HTTP, but on the port that the security groups must allow for AWS.
API_PORT = 443


@functools.cache
def aws(service: str, location: str = "us-east-1") -> Any:
    return boto3.client(service, region_name=location, endpoint_url=f"http://{API_ADDRESS}:{API_PORT}")


def run(*command: object, stdin: str = "") -> str:
    words = [str(word) for word in command]
    result = subprocess.run(words, input=stdin, capture_output=True, text=True)
    if result.returncode:
        raise RuntimeError(f"`{' '.join(words)}` exited with {result.returncode}:\n{result.stdout}{result.stderr}")
    return result.stdout


def wait_until[T](description: str, probe: Callable[[], T | None], seconds: float = 180) -> T:
    deadline = time.monotonic() + seconds
    while not (result := probe()):
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out after {seconds} s waiting until {description}")
        time.sleep(0.5)
    return result


def replace_file(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    temporary = path.with_name(f".{path.name}.new")
    temporary.write_text(text)
    temporary.replace(path)
