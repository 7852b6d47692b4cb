"""Scheduled backups. Their state is in the control bucket, so any node of the region can take over."""

import json
import time
from typing import Literal, NotRequired, TypedDict

from .credentials import BACKUP_ACCOUNT, connection_flags
from .documents import BACKUP_KEY, BackupSchedule, ControlBucket
from .host import CommandError, run

RETRY_INTERVAL_SECONDS = 15 * 60


class BackupState(TypedDict):
    # Unix times of the last attempt, and of the last successful full backup.
    attempted_at: float
    full_at: float
    error: str
    # Whether the last attempt stored a backup, but retention had deleted events since the one before.
    missed_events: NotRequired[bool]


def read_state(bucket: ControlBucket) -> BackupState:
    return bucket.read(BACKUP_KEY) or BackupState(attempted_at=0, full_at=0, error="")


def due_backup(schedule: BackupSchedule, state: BackupState, now: float) -> Literal["full", "incremental"] | None:
    interval = schedule["every_hours"] * 3600
    # Pruning frees space only behind a full backup. The first backup in a location is a full one anyway.
    is_full = state["full_at"] > 0 and now - state["full_at"] >= schedule["keep_days"] * 86400
    # A failed full backup may have stored a whole copy, so it is not repeated early.
    # A retry cannot recover missed events, and its success would hide their loss.
    if state["error"] and not is_full and not state.get("missed_events"):
        interval = min(interval, RETRY_INTERVAL_SECONDS)
    if 0 <= now - state["attempted_at"] < interval:
        return None
    return "full" if is_full else "incremental"


def backup_problem(schedule: BackupSchedule, state: BackupState, now: float) -> str:
    """Every node evaluates this, so a backup that hangs, or whose agent has stopped, is reported too."""
    if not state["attempted_at"]:
        return "the first backup has not finished yet"
    if now - state["attempted_at"] > (hours := 2 * schedule["every_hours"] + 1) * 3600:
        return f"the last one is over {hours:g} hours old. Check meridian-agent on the live node with the lowest ID"
    return state["error"]


def back_up_if_due(bucket: ControlBucket, schedule: BackupSchedule, url: str, endpoint: str) -> None:
    state, now = read_state(bucket), time.time()
    if not (kind := due_backup(schedule, state, now)):
        return
    environment = bucket.cloud.store_environment()
    flags = connection_flags(BACKUP_ACCOUNT, endpoint) + (["--full"] if kind == "full" else [])
    full_at, problem, missed_events = state["full_at"], "", False
    try:
        print(run("meridian", "backup", "create", url, "--json", *flags, environment=environment))
        if kind == "full" or not full_at:
            full_at = now
        keep = [f"--keep-within={schedule['keep_days']}d", "--keep-last=2", "--yes"]
        run("meridian", "backup", "prune", url, *keep, environment=environment)
    except CommandError as error:
        problem = str(error)
        missed_events = error.exit_code == 1 and error.stdout.startswith("{") and bool(json.loads(error.stdout)["lost"])
        print(problem)
    bucket.write(BACKUP_KEY, BackupState(attempted_at=now, full_at=full_at, error=problem, missed_events=missed_events))
