"""Tests consumers, group members and queue workers against the in-memory cluster."""

import asyncio
import threading
from itertools import islice

import pytest
from support import DEADLINE, fill, until, values

from meridian_sdk import (
    DecodeError,
    GapError,
    Json,
    Lane,
    Reject,
    UnreachableError,
    _cursor,
    _leases,
    _membership,
    group,
    proto,
)
from meridian_sdk._member import Member
from meridian_sdk._nodes import Node, Nodes
from meridian_sdk._records import NO_PRODUCER, encode_batch, encode_record
from meridian_sdk._settings import Endpoint
from meridian_sdk.events import lane_message

LANE = Lane(1, 1, 1, 0)


def batch_at(offset, *texts):
    data = encode_batch([encode_record(n, 0, None, t, ()) for n, t in enumerate(texts)], 0, 0, "none", NO_PRODUCER)
    batch = proto.Batch(lane=lane_message(LANE), base_offset=offset, events=len(texts), batch=data)
    return proto.SubscribeResponse(batch=batch)


def started():
    return proto.SubscribeResponse(started=proto.SubscribeStarted(cursor=_cursor.encode(1, {})))


def test_cursor_resumes_inside_a_batch(client):
    fill(client, "s", "a", "b", "c")
    with client.consumer("s") as consumer:
        next(consumer)
    assert values(client.consumer("s", cursor=consumer.cursor, until_caught_up=True)) == [b"b", b"c"]


def test_stream_offset_is_the_lane_offset_plus_the_delta(client, intercept):
    def subscribe(request, forward):
        responses = [batch_at(0, b"a"), batch_at(1, b"b"), batch_at(2, b"c", b"d")]
        responses[1].batch.stream_offset_delta, responses[2].batch.stream_offset_delta = 0, 5
        yield from (started(), *responses)

    intercept(proto.SubscribeRequest, subscribe)
    assert [event.stream_offset for event in islice(client.consumer("s"), 4)] == [None, 1, 7, 8]


def test_update_of_an_ordered_stream_does_not_send_its_home(client, intercept):
    def update(request, forward):
        assert not request.settings.HasField("home")
        return forward()

    intercept(proto.UpdateStreamRequest, update)
    client.create_stream("ordered", home=proto.HomeSettings(global_order=True))
    assert client.update_stream("ordered", partitions=2).settings.home.global_order
    fill(client, "ordered", "a")
    with client.group_consumer("ordered", "g") as member:
        assert next(member).stream_offset == 0


def test_latest_starts_when_the_consumer_is_entered(client):
    fill(client, "s", "old")
    with client.consumer("s", start="latest") as consumer:
        fill(client, "s", "new")
        assert next(consumer).value == b"new"


def test_gap_and_offsets_above_2_to_the_53(client, intercept):
    high = (1 << 53) + 1

    def respond(request, forward):
        yield started()
        yield proto.SubscribeResponse(gap=proto.Gap(lane=lane_message(LANE), first=0, next=high, reason="retention"))
        yield batch_at(high, b"a", b"b")

    intercept(proto.SubscribeRequest, respond)
    consumer, gaps = client.consumer("s"), []
    with pytest.raises(GapError, match=f"events 0 to {high - 1}"):
        next(consumer)
    assert [event.offset for event in islice(consumer, 2)] == [high, high + 1]
    assert _cursor.decode(_cursor.from_text(consumer.cursor)) == (1, {LANE: high + 2})
    assert next(client.consumer("s", on_gap=gaps.append)).value == b"a" and gaps[0].next == high


def test_reconnect_sends_the_initial_purge_generation(client, intercept):
    generations = []

    def respond(request, forward):
        generations.append(request.start.initial_purge_generation)
        response = started()
        response.started.latest_by_key, response.started.initial_purge_generation = True, 7
        yield response
        if len(generations) == 1:
            raise UnreachableError("the connection broke")
        yield batch_at(0, b"a")

    intercept(proto.SubscribeRequest, respond)
    next(client.consumer("s", latest_by_key=True))
    assert generations[:2] == [0, 7]


def test_reconnect_neither_repeats_nor_skips(client, intercept):
    cursors = []

    def respond(request, forward):
        cursors.append(request.start.cursor)
        yield started()
        yield batch_at(0, *[b"a", b"b"][: len(cursors)])
        if len(cursors) == 1:
            raise UnreachableError("the connection broke")

    intercept(proto.SubscribeRequest, respond)
    assert values(islice(client.consumer("s"), 2)) == [b"a", b"b"]
    assert _cursor.decode(cursors[1]) == (1, {LANE: 1})


def test_cancelled_read_loses_nothing(fake):
    async def main():
        async with fake.async_client() as client, client.consumer("s") as consumer:
            with pytest.raises(asyncio.TimeoutError):
                await asyncio.wait_for(anext(consumer), 0.01)
            await client.publisher("s").publish("a")
            assert (await anext(consumer)).value == b"a"

    asyncio.run(main())


def test_idle_consumer_does_not_accumulate_callbacks(fake):
    async def main():
        async with fake.async_client() as client, client.consumer("s") as consumer:
            for _ in range(20):
                with pytest.raises(asyncio.TimeoutError):
                    await asyncio.wait_for(anext(consumer), 0.001)
            until(lambda: not consumer._changed.future()._done_callbacks)

    asyncio.run(main())


def test_undecodable_event_is_reported_and_then_skipped(client):
    fill(client, "s", "not json", "1")
    consumer = client.consumer("s", schema=Json({}))
    with pytest.raises(DecodeError, match="offset 0"):
        next(consumer)
    assert next(consumer).value == 1


def test_group_redelivers_the_event_whose_handler_raised(client):
    fill(client, "s", "1", "0", "2")
    with pytest.raises(ZeroDivisionError), client.group_consumer("s", "g") as member:
        for event in member:
            1 / int(event.value)
    with client.group_consumer("s", "g") as member:
        assert next(member).value == b"0"


def test_manual_commit_and_hooks(client):
    fill(client, "s", "a", "b", "c")
    calls = []
    with client.group_consumer(
        "s", "g", commit_every=None, on_assigned=calls.append, on_revoked=calls.append
    ) as member:
        first, *_ = islice(member, 3)
        member.commit(first)
    assert calls == [[0], [0]]
    with client.group_consumer("s", "g") as member:
        assert next(member).value == b"b"


def test_paused_partition_continues_where_it_stopped(client):
    publisher, member = client.publisher("wide"), client.group_consumer("wide", "g")
    publisher.publish("a", partition=0)
    publisher.publish("b", partition=0)
    next(member)
    member.pause(0)
    publisher.publish("c", partition=1)
    assert next(member).value == b"c"
    member.resume()
    assert next(member).value == b"b"


def test_pause_in_key_order_holds_back_partitions_that_share_keys(client, monkeypatch):
    units, on_response = 2, Member.on_response

    def report_units(self, response, *args):
        response.assignment_units = units
        on_response(self, response, *args)

    monkeypatch.setattr(Member, "on_response", report_units)
    publisher, member = client.publisher("wide"), client.group_consumer("wide", "g")
    publisher.publish("a", partition=0)
    publisher.publish("b", partition=0)
    next(member)
    member.pause_in_key_order(0)
    publisher.publish("c", partition=2)
    publisher.publish("d", partition=3)
    assert next(member).value == b"d"
    # An older node reports no units.
    units = 0
    until(lambda: all(each.is_held_back for each in member._inner._member.held.values()))
    member.resume(0)
    assert [event.value for event in islice(member, 2)] == [b"b", b"c"]


def test_member_rejoins_after_sleeping_for_an_hour(client, monkeypatch):
    fill(client, "s", "a", "b")
    lost = []
    member = client.group_consumer("s", "g", commit_every=None, on_lost=lost.append)
    next(member)
    clock = group.elapsed_time
    for module in (group, _membership):
        monkeypatch.setattr(module, "elapsed_time", lambda: clock() + 3600)
    event = next(member)
    assert (lost, event.value, event.may_be_repeated) == ([[0]], b"a", True)


def test_blocked_event_loop_does_not_stop_heartbeats_or_lease_extensions(fake, client, intercept):
    fill(client, "s", "a")
    requests = []
    for kind in (proto.HeartbeatRequest, proto.SettleRequest):
        intercept(kind, lambda request, forward: requests.append(request) or forward())

    async def main():
        async def block(job):
            requests.clear()
            until(lambda: len({type(request) for request in requests}) == 2)
            worker.stop()

        async with fake.async_client() as client:
            await anext(client.group_consumer("s", "g"))
            await (worker := client.queue_worker("s", "q", lease=1)).run(block)

    asyncio.run(main())
    assert next(each for each in requests if isinstance(each, proto.SettleRequest)).settlements[0].extend_ms == 1000


def test_failing_handler_is_retried_and_then_dead_lettered(fake, client, caplog):
    fill(client, "s", "ok", "raises", "rejected")
    client.put_queue("s", "q", max_tries=2)
    worker, attempts = client.queue_worker("s", "q", concurrency=1), []

    def handle(job):
        attempts.append((job.value, job.tries))
        if len(attempts) == 4:
            worker.stop()
        if job.value != b"ok":
            raise Reject() if job.value == b"rejected" else ValueError("a bug in the handler")

    worker.run(handle)
    assert sorted(attempts) == [(b"ok", 1), (b"raises", 1), (b"raises", 2), (b"rejected", 1)]
    assert sorted(values(fake.events("s.q.dead"))) == [b"raises", b"rejected"]
    assert "a bug in the handler" in caplog.text and "queue q of stream s" in caplog.text


def test_event_that_was_leased_before_a_sleep_is_given_back(client, intercept, monkeypatch):
    fill(client, "s", "a")
    clock, settlements, worker = _leases.elapsed_time, [], client.queue_worker("s", "q")

    def sleep_once(request, forward):
        monkeypatch.setattr(_leases, "elapsed_time", lambda: clock() + 3600)
        return forward()

    intercept(proto.ReceiveRequest, sleep_once)
    intercept(proto.SettleRequest, lambda request, forward: settlements.extend(request.settlements) or forward())
    worker.run(lambda _: worker.stop())
    assert [(each.give_back.untried, each.done) for each in settlements] == [(True, False), (False, True)]


def test_overdue_handler_is_cancelled_and_retried(fake, client):
    fill(client, "s", "a")

    async def main():
        async def handle(job):
            if job.tries == 1:
                await asyncio.sleep(DEADLINE)
            finished.append(job.tries)
            worker.stop()

        async with fake.async_client() as client:
            await (worker := client.queue_worker("s", "q", max_handling=0.01, lease=1)).run(handle)

    finished = []
    asyncio.run(main())
    assert finished == [2]


def test_closing_client_waits_for_a_handler_that_publishes(fake, client):
    fill(client, "s", "a")
    worker, publisher, running = client.queue_worker("s", "q"), client.publisher("wide"), threading.Event()

    def handle(job):
        running.set()
        until(lambda: worker._inner._leases.is_stopping)
        publisher.send(job.value)

    (thread := threading.Thread(target=worker.run, args=[handle])).start()
    assert running.wait(DEADLINE)
    client.close()
    thread.join()
    assert values(fake.events("wide")) == [b"a"]


def test_handler_cannot_deadlock_by_closing_its_worker_or_client(fake, client):
    fill(client, "s", "a")
    refused, worker = [], client.queue_worker("s", "q")

    def handle(job):
        worker.stop()
        fake.client().close()
        for owner in (worker, client):
            with pytest.raises(RuntimeError, match=r"call worker\.stop"):
                owner.close()
            refused.append(owner)

    async def main():
        async def handle(job):
            worker.stop()
            with pytest.raises(RuntimeError, match=r"call worker\.stop"):
                await client.close()
            refused.append(asyncio.create_task(client.close()))

        async with fake.async_client() as client:
            await (worker := client.queue_worker("s", "async")).run(handle)
            await refused[-1]

    worker.run(handle)
    asyncio.run(main())
    assert len(refused) == 3


def test_handler_of_the_wrong_kind_is_refused(client):
    async def handle(job): ...

    with pytest.raises(TypeError, match="use AsyncClient"):
        client.queue_worker("s", "q").run(handle)
    with pytest.raises(TypeError, match="invalid handler"):
        client.queue_worker("s", "q").run(None)


def test_worker_gives_up_after_its_progress_timeout(client, intercept):
    def fail(request, forward):
        raise UnreachableError("the node is down")

    intercept(proto.ReceiveRequest, fail)
    with pytest.raises(UnreachableError, match=r"after retrying for \d\d?\.\d s"):
        client.queue_worker("s", "q", progress_timeout=0.01).run(print)


def test_only_calls_that_may_leave_the_first_region_report_a_fallback():
    first, other = Node(Endpoint("a", 1, False), None), Node(Endpoint("b", 2, False), "eu")
    nodes = Nodes([first, other])
    for region, expected in ((None, "a:1"), ("us", "a:1"), ("eu", "")):
        first.region = region
        assert (nodes.fallback_source(first), nodes.fallback_source(other)) == ("", expected)
