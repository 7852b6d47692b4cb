"""Rules for events with a delivery time."""

import time

from ..events import Json, require
from .trial import Trial, rule

HEADER = "meridian-deliver-at"
HOUR_MS = 3_600_000


def now_ms() -> int:
    return time.time_ns() // 1_000_000


@rule
async def job_waits_for_its_time(trial: Trial) -> None:
    """A queue delivers a job after its time, and other jobs meanwhile. Consumers get it at once."""
    await trial.create(queue={})
    worker, publisher = trial.reader("worker"), await trial.start_publisher()
    publisher.send_numbered()
    await worker.expect(0)
    distant = now_ms() + HOUR_MS
    publisher.send_numbered(deliver_at_ms=distant)
    publisher.send_numbered(deliver_at_ms=distant, idempotency_key="distant")
    publisher.send_numbered(deliver_at_ms=now_ms() - HOUR_MS)
    await worker.expect(3)
    publisher.send_numbered(deliver_at_ms=(soon := now_ms() + 2000))
    await worker.expect(4)
    require(now_ms() >= soon, f"the job arrived {soon - now_ms()} ms early")
    consumer = trial.reader("consumer")
    await consumer.expect(0)
    for number in (1, 2):
        await consumer.expect(number, headers=[[HEADER, str(distant).encode().hex()]])


@rule
async def refused_time_fails_alone(trial: Trial) -> None:
    """A delivery time that the client or the node refuses fails only its event."""
    await trial.create()
    await trial.cluster.cli("stream", "update", trial.stream, "--retention=1h")
    publisher, reasons = await trial.start_publisher(), {}
    refused: list[tuple[Json, str]] = [
        ({"deliver_at_ms": now_ms() + 31 * 24 * HOUR_MS}, "INVALID_ARGUMENT"),
        ({"deliver_at_ms": now_ms() + 2 * HOUR_MS}, "BAD_BATCH"),
        ({"headers": [[HEADER, b"soon".hex()]]}, "BAD_BATCH"),
    ]
    for is_keyed in (False, True):
        for fields, reason in refused:
            reasons[publisher.sent + 1] = reason
            for each in ({}, fields, {}):
                key: Json = {"idempotency_key": str(publisher.sent)} if is_keyed else {}
                publisher.send_numbered(**each | key)
    await trial.expect_refused(reasons)
