"""Tests events with idempotency keys against the in-memory cluster, with injected faults."""

import asyncio
import itertools
import random

import pytest
from support import values

from meridian_sdk import MeridianError, PublishError, Reason, UnreachableError, proto
from meridian_sdk._idempotency import BacklogEvent, IdempotentOutbox
from meridian_sdk._outbox import Switch
from meridian_sdk._partition import Batch


def send_together(publisher, events):
    """Queues events before the sender can take the first."""
    inner = publisher._inner
    publisher.publish("first")

    async def send():
        return [inner._try_send(**event) for event in events]

    return asyncio.run_coroutine_threadsafe(send(), inner._io.loop).result()


def test_repeat_returns_the_first_position(fake, client):
    first, repeat = (client.publisher("wide").publish("a", idempotency_key="k") for _ in range(2))
    assert first == repeat and (first.duplicate, repeat.duplicate) == (False, True)
    # Programs that unpack an acknowledgement keep working.
    assert len(first) == len(repeat) == 4
    with pytest.raises(PublishError, match="other content") as caught:
        client.publisher("wide").publish("b", idempotency_key="k")
    assert not caught.value.may_be_stored and values(fake.events("wide")) == [b"a"]


def test_async_publisher_reports_duplicates(fake):
    async def main():
        async with fake.async_client() as client:
            publisher = client.publisher("s")
            deliveries = [await publisher.send("a", idempotency_key="k") for _ in range(2)]
            assert [(await each).duplicate for each in deliveries] == [False, True]

    asyncio.run(main())


@pytest.mark.parametrize(("key", "error"), [("", PublishError), ("я" * 129, PublishError), (17, TypeError)])
def test_invalid_key_is_refused_at_once(client, key, error):
    with pytest.raises(error, match="invalid idempotency_key"):
        client.publisher("s").send("a", idempotency_key=key)


def test_mixed_events_are_stored_once_and_in_order_despite_faults(fake, client, intercept):
    calls, seeded = itertools.count(), random.Random(1)

    def lose_responses(request, forward):
        (response,) = forward()
        match next(calls) % 8:
            case 1:
                raise UnreachableError("the connection broke")
            case 3:
                response.results[-1].error.CopyFrom(proto.Error(reason=Reason.INTERNAL, code=13))
            case 5:
                raise MeridianError(Reason.DEADLINE_EXCEEDED, "too slow", code=4)
        yield response

    intercept(proto.PublishOnceRequest, lose_responses)
    publisher, offsets = client.publisher("s", memory_bytes=10_000), []
    for n in range(40):
        delivery = publisher.send(str(n), idempotency_key=str(n) if seeded.random() < 0.6 else None)
        delivery.add_done_callback(lambda done, n=n: offsets.append((n, done.result().offset)))
    publisher.flush()
    assert sorted(offsets) == [(n, n) for n in range(40)] and next(calls) > 5
    assert [int(value) for value in values(fake.events("s"))] == list(range(40))
    assert publisher._inner._sender.outbox.used_bytes == 0


@pytest.mark.parametrize("fails_whole_call", [False, True])
def test_invalid_events_fail_alone_and_cheaply(fake, client, intercept, fails_whole_call):
    sent = []

    def enforce(request, forward):
        sent.extend(contents := [each.event.value for each in request.events])
        if b"invalid" not in contents:
            yield from forward()
            return
        details = {"event_index": str(contents.index(b"invalid"))}
        if fails_whole_call:
            raise MeridianError(Reason.BAD_BATCH, "invalid", code=3, details=details)
        result = proto.EventResult(error=proto.Error(reason=Reason.BAD_BATCH, code=3, metadata=details))
        yield proto.PublishResponse(results=[result] * len(contents))

    intercept(proto.PublishOnceRequest, enforce)
    texts = ["invalid" if n % 2 else str(n) for n in range(300)]
    publisher = client.publisher("s")
    send_together(publisher, [{"value": text, "idempotency_key": str(n)} for n, text in enumerate(texts)])
    with pytest.raises(PublishError, match="150 events were not published") as caught:
        publisher.flush()
    assert not caught.value.may_be_stored and len(sent) < 5 * len(texts)
    assert values(fake.events("s"))[1:] == [text.encode() for text in texts[::2]]


def test_calls_are_limited_and_ask_for_the_durability(client, intercept):
    calls = []
    intercept(proto.PublishOnceRequest, lambda request, forward: calls.append(request) or forward())
    publisher = client.publisher("s", regions=2)
    events = [{"value": bytes(400_000)}] * 3 + [{"value": b"", "partition": 1}, {"value": b""}]
    deliveries = send_together(publisher, [event | {"idempotency_key": str(n)} for n, event in enumerate(events)])
    with pytest.raises(PublishError, match="NO_SUCH_PARTITION"):
        deliveries[3].result()
    publisher.flush()
    assert [(len(call.events), call.durability.regions) for call in calls] == [(2, 2), (1, 2), (1, 2), (1, 2)]


def test_old_node_fails_only_the_events_with_keys(fake, client, intercept):
    def refuse(request, forward):
        raise MeridianError(Reason.FOREIGN, "gRPC status 12", code=12)
        yield

    intercept(proto.PublishOnceRequest, refuse)
    publisher = client.publisher("s")
    keyed, _ = send_together(publisher, [{"value": "a", "idempotency_key": "k"}, {"value": "b"}])
    with pytest.raises(PublishError, match=r"VERSION_UNSUPPORTED.*idempotency keys") as caught:
        keyed.result()
    publisher.flush()
    assert not caught.value.may_be_stored and values(fake.events("s")) == [b"first", b"b"]


def test_unanswered_call_times_out(client, intercept):
    intercept(proto.PublishOnceRequest, lambda *_: itertools.repeat(None))
    publisher = client.publisher("s", progress_timeout=0.9)
    deliveries = send_together(publisher, [{"value": "a", "idempotency_key": "k"}, {"value": "b"}])
    for delivery, may_be_stored in zip(deliveries, (True, False), strict=True):
        with pytest.raises(PublishError, match="no acknowledgement") as caught:
            delivery.result()
        assert caught.value.may_be_stored == may_be_stored


@pytest.mark.parametrize("repeat_elsewhere", [False, True])
def test_failover_repeats_an_event_in_doubt_only_on_request(repeat_elsewhere):
    outbox = IdempotentOutbox("s", 1000)
    outbox.open(1, 1)
    sent, unsent = (BacklogEvent(Batch(0), key, None, b"", (), 0, 0, None) for key in "ab")
    outbox.add_to_backlog(sent)
    assert outbox.next_call(0) == [sent]
    outbox.add_to_backlog(unsent)
    outbox.on_disconnected()
    outbox.start_switch(Switch(1, UnreachableError("the region is lost"), repeat_elsewhere))
    assert outbox.next_call(0) == ([sent, unsent] if repeat_elsewhere else [unsent])
    assert repeat_elsewhere or sent.batch.outcome.may_be_stored
