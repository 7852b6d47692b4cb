"""Runs `meridian dev`. The conformance driver and the client benchmarks symlink this file."""

import subprocess
import time
from pathlib import Path
from typing import Any


class DevCluster:
    def __init__(self, binary: str, data: Path, *flags: str, **popen_options: Any) -> None:
        self.file, self._log = data / "cluster.json", data.with_suffix(".log")
        command = [binary, "dev", "--data", str(data), *flags]
        stdin = subprocess.PIPE if "--until-stdin-ends" in flags else subprocess.DEVNULL
        with self._log.open("w") as log:
            self._process = subprocess.Popen(command, stdin=stdin, stdout=log, stderr=log, **popen_options)

    def wait_until_ready(self, timeout: float, error: type[Exception] = AssertionError) -> None:
        deadline = time.monotonic() + timeout
        while self._process.poll() is None and time.monotonic() < deadline:
            if "\ncluster: " in self._log.read_text():
                return
            time.sleep(0.05)
        raise error(f"the cluster did not start:\n{self._log.read_text()}")

    def close(self, timeout: float | None = None) -> None:
        """Stops the cluster, and kills it after `timeout` seconds. Node processes exit with their parent."""
        if self._process.stdin:
            self._process.stdin.close()
        else:
            self._process.terminate()
        try:
            self._process.wait(timeout)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
