"""Ports, polling and HTTP requests."""

import itertools
import time
import urllib.request
from collections.abc import Callable

MIB = 1 << 20
STEP_TIMEOUT = 120
# All ports are free, because the tests have their own network namespace.
PORTS = itertools.count(20_000)


def wait_until(description: str, condition: Callable[[], object]) -> None:
    """Polls `condition`. A failed request counts as false."""
    deadline = time.monotonic() + STEP_TIMEOUT
    last_error = ""
    while time.monotonic() < deadline:
        try:
            if condition():
                return
        except OSError as error:
            last_error = f": {error}"
        time.sleep(0.25)
    raise AssertionError(f"timed out waiting until {description}{last_error}")


def request(port: int, path: str, method: str = "GET", body: bytes | None = None) -> bytes:
    call = urllib.request.Request(f"http://127.0.0.1:{port}{path}", body, {"Accept": "application/json"}, method=method)
    with urllib.request.urlopen(call, timeout=30) as response:
        return bytes(response.read())
