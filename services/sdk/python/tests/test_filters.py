"""Tests the filters of consumers, groups and queues against the in-memory cluster."""

import pytest
from support import fill, until, values

from meridian_sdk import MeridianError, Reason, proto

LARGE = "value > 100"


@pytest.fixture(autouse=True)
def define_filters(fake):
    fake.define_filter(LARGE, lambda event: int(event.value) > 100)
    fake.define_filter("true", lambda _: True)


def test_consumer_reports_failures_before_its_cursor_passes_them(client, caplog):
    fill(client, "s", "1", "200", "much", "more", "300", "2")
    failures = []

    def on_failure(failure):
        failures.append((failure.offsets, next(client.consumer("s", cursor=consumer.cursor)).offset))

    consumer = client.consumer("s", filter=LARGE, until_caught_up=True, on_filter_failure=on_failure)
    assert values(consumer) == [b"200", b"300"] and failures == [((2,), 2), ((3,), 3)]
    assert values(client.consumer("s", cursor=consumer.cursor, until_caught_up=True)) == []
    assert caplog.text.count("the filter failed") == 1


def test_group_commits_past_other_events_and_keeps_its_filter(client):
    fill(client, "s", "1", "2")
    with client.group_consumer("s", "g", filter=LARGE, commit_every=0.01) as member:
        until(lambda: not member.poll(0.01) and member.partitions and client.group_lag("s", "g").events == 0)
    fill(client, "s", "3", "200")
    with client.group_consumer("s", "g") as member:
        assert next(member).value == b"200"
    with pytest.raises(MeridianError, match="has the filter"), client.group_consumer("s", "g", filter="true") as member:
        next(member)


def test_manual_member_commits_only_omitted_events(client, monkeypatch):
    monkeypatch.setattr("meridian_sdk._membership._COMMIT_INTERVAL", 0.01)
    fill(client, "s", "1", "2", "200", "3")
    with client.group_consumer("s", "g", filter=LARGE, commit_every=None) as member:
        event = next(member)
        until(lambda: not member.poll(0.05) and client.group_lag("s", "g").events == 2)
        member.commit(event)
        fill(client, "s", "4")
        until(lambda: not member.poll(0.01) and client.group_lag("s", "g").events == 0)


def test_queue_keeps_its_filter_and_dead_letters_failures(fake, client):
    client.ensure_queue("s", "q", filter=LARGE)
    client.put_queue("s", "q", max_tries=1)
    fill(client, "s", "1", "much", "200")
    worker, jobs = client.queue_worker("s", "q"), []
    worker.run(lambda job: (jobs.append(job), worker.stop()))
    assert values(jobs) == [b"200"] and values(fake.events("s.q.dead")) == [b"much"]


def test_old_node_never_gets_a_filter_that_it_would_ignore(client, intercept):
    def refuse(request, forward):
        if isinstance(request, proto.CheckFilterRequest):
            raise MeridianError(Reason.FOREIGN, "gRPC status 12", code=12)
        if not request.HasField("start"):
            raise MeridianError(Reason.INVALID_ARGUMENT, "the first message must be start", code=3)
        yield from forward()

    intercept((proto.CheckFilterRequest, proto.SubscribeRequest), refuse)
    for use in (
        lambda: next(client.consumer("s", filter=LARGE)),
        lambda: next(client.group_consumer("s", "g", filter=LARGE)),
        lambda: client.put_queue("s", "g", filter=LARGE),
    ):
        with pytest.raises(MeridianError, match=r"VERSION_UNSUPPORTED.*filters"):
            use()
    with pytest.raises(MeridianError, match="GROUP_NOT_FOUND"):
        client.group_lag("s", "g")
