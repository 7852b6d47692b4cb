"""Starts and stops child processes."""

import asyncio
import contextlib
import os
import signal
from collections.abc import Mapping, Sequence
from pathlib import Path

from .events import Failure, require

MAX_LINE_BYTES = 16 << 20
COMMAND_TIMEOUT = 120
STOP_TIMEOUT = 60

# The user's cluster, context and API key must not reach the clients under test.
ENVIRONMENT = {
    name: value
    for name, value in os.environ.items()
    if not name.startswith("MERIDIAN_") or name in ("MERIDIAN_BIN", "MERIDIAN_BUILD")
}


class Process:
    """A child in its own process group. It must exit when its stdin closes, so that it cannot outlive the driver."""

    def __init__(self, child: asyncio.subprocess.Process) -> None:
        self.child = child

    @staticmethod
    async def start(
        command: Sequence[str], log: Path, *, pipe_stdout: bool = False, variables: Mapping[str, str] | None = None
    ) -> Process:
        with log.open("ab") as file:
            child = await asyncio.create_subprocess_exec(
                *command,
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE if pipe_stdout else file,
                stderr=file,
                env={**ENVIRONMENT, **(variables or {})},
                limit=MAX_LINE_BYTES,
                preexec_fn=os.setpgrp,
            )
        return Process(child)

    def send_signal(self, number: signal.Signals) -> None:
        if self.child.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.child.pid, number)

    async def kill(self) -> None:
        self.send_signal(signal.SIGKILL)
        await self.child.wait()


async def output_of(command: Sequence[str], timeout: float = COMMAND_TIMEOUT) -> str:
    """Runs a command that must succeed, and returns its stdout."""
    pipe = asyncio.subprocess.PIPE
    child = await asyncio.create_subprocess_exec(
        *command, stdin=asyncio.subprocess.DEVNULL, stdout=pipe, stderr=pipe, env=ENVIRONMENT, preexec_fn=os.setpgrp
    )
    try:
        stdout, stderr = await asyncio.wait_for(child.communicate(), timeout)
    except TimeoutError:
        raise Failure(f"`{' '.join(command)}` did not end within {timeout} s") from None
    finally:
        await Process(child).kill()
    require(child.returncode == 0, f"`{' '.join(command)}` exited with {child.returncode}: {stderr.decode()[-3000:]}")
    return stdout.decode()
