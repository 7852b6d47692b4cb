"""Helpers that the tests share."""

import os
import re
import subprocess
import time
from contextlib import contextmanager
from pathlib import Path

ROOT = Path(__file__).resolve().parents[4]
DEADLINE = 60
# Keeps the tests away from the developer's own cluster.
CLEAN_ENV = {name: value for name, value in os.environ.items() if not name.startswith(("MERIDIAN_", "PYTHON"))}


def until(condition):
    deadline = time.monotonic() + DEADLINE
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.01)


def values(events):
    return [event.value for event in events]


def fill(client, stream, *texts):
    with client.publisher(stream) as publisher:
        for text in texts:
            publisher.send(text, key=text)


def guide_examples():
    """Returns the source and the expected output of each example."""
    guide = (ROOT / "docs/develop/python.md").read_text()
    return re.findall(r"```python\n(.*?)```\n(?:\n```text\n(.*?)```)?", guide, re.DOTALL)


@contextmanager
def program(python, source, cluster_file, directory):
    """Runs a program whose stdout and stderr are one pipe."""
    command = [python, "-u", "-W", "default", "-c", source]
    env = CLEAN_ENV | {"MERIDIAN_CLUSTER": str(cluster_file)}
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with subprocess.Popen(command, env=env, cwd=directory, **pipes) as process:
        try:
            yield process
        finally:
            process.kill()


def output_of(process):
    output = process.stdout.read()
    assert process.wait() == 0, output
    return output
