"""Tests events with a delivery time against the in-memory cluster."""

from datetime import UTC, datetime, timedelta, timezone

import pytest
from support import values

from meridian_sdk import PublishError, Reason, proto


def after(**duration):
    return datetime.now(UTC) + timedelta(**duration)


def test_time_replaces_the_header_and_is_rounded_up(fake, client):
    at = datetime(2026, 1, 1, 1, 0, 0, 1, tzinfo=timezone(timedelta(hours=1)))
    client.publisher("s").publish("a", deliver_at=at, headers={"meridian-deliver-at": "1"})
    assert fake.events("s")[0].headers == (("meridian-deliver-at", b"1767225600001"),)


def test_invalid_time_is_refused_at_once(client):
    publisher = client.publisher("s")
    with pytest.raises(PublishError, match="at most 30 days ahead"):
        publisher.send("a", deliver_at=after(days=31))
    for at in (datetime.now(), 1767225600):
        with pytest.raises(TypeError, match="expected a datetime with a time zone"):
            publisher.send("a", deliver_at=at)


def test_job_waits_for_its_time_and_blocks_no_other(client):
    with client.publisher("s") as publisher:
        publisher.send("distant", deliver_at=after(hours=1))
        publisher.send("now")
        publisher.send("soon", deliver_at=(soon := after(seconds=0.2)), idempotency_key="k")
    worker, jobs = client.queue_worker("s", "q", concurrency=1), []
    worker.run(lambda job: jobs.append(job) or (job.value == b"soon" and worker.stop()))
    assert values(jobs) == [b"now", b"soon"] and after() >= soon


def test_old_node_refuses_delivery_times(fake, client, intercept):
    def read_only_batch(request, forward):
        error = proto.Error(reason=Reason.BAD_BATCH, code=3, message="the batch is truncated")
        refusal = proto.PublishBatchesResponse(request_id=request.request_id, error=error)
        return forward() if request.batch else iter([refusal])

    intercept(proto.PublishBatchesRequest, read_only_batch)
    publisher = client.publisher("s")
    for options in ({"deliver_at": after(hours=1)}, {"headers": {"meridian-deliver-at": "1767225600000"}}):
        with pytest.raises(PublishError, match=r"nodes before 0\.4\.0"):
            publisher.publish("a", **options)
    publisher.publish("b")
    assert values(fake.events("s")) == [b"b"]
