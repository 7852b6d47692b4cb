"""Tests the publisher against the in-memory cluster, with injected faults."""

import asyncio
import logging
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from opentelemetry import trace
from support import until, values

from meridian_sdk import (
    ClosedError,
    MeridianError,
    PublishError,
    Reason,
    UnreachableError,
    _clock,
    partition_for_key,
    proto,
)
from meridian_sdk._outbox import Outbox, Switch
from meridian_sdk._sender import Sender


def hold(request, forward):
    while True:
        yield None


def test_text_tombstones_and_non_ascii(fake, client):
    publisher, buffer = client.publisher("s"), bytearray(b"before")
    publisher.send("значение", key="ключ", headers={"заголовок": "да", "null": None})
    publisher.send(None, key=b"")
    publisher.send(buffer)
    buffer[:] = b"after"
    publisher.flush()
    assert [(event.key, event.value, event.headers) for event in fake.events("s")] == [
        ("ключ".encode(), "значение".encode(), (("заголовок", "да".encode()), ("null", None))),
        (b"", None, ()),
        (None, b"before", ()),
    ]


@pytest.mark.parametrize(
    ("event", "error", "problem"),
    [
        ({"value": {"a": 1}}, TypeError, "invalid value: expected bytes, str or None, got dict"),
        ({"key": 17}, TypeError, "invalid key"),
        ({"headers": {"n": 1}}, TypeError, "invalid value of header n"),
        ({"headers": ["ab"]}, TypeError, "invalid headers"),
        ({"value": "\ud800"}, UnicodeEncodeError, "surrogates"),
        ({"value": bytes((1 << 20) + 1)}, PublishError, "EVENT_TOO_LARGE"),
        ({"timestamp_ms": 1.5}, PublishError, "invalid timestamp_ms"),
        ({"partition": -1}, PublishError, "NO_SUCH_PARTITION"),
    ],
)
def test_invalid_event_fails_alone(fake, client, event, error, problem):
    with client.publisher("s") as publisher:
        publisher.send("a")
        with pytest.raises(error, match=problem):
            publisher.send(**{"value": "x"} | event)
        publisher.send("b")
    assert values(fake.events("s")) == [b"a", b"b"]


def test_threads_share_a_publisher_and_keys_keep_their_order(fake, client):
    with client.publisher("wide", batch_bytes=500, memory_bytes=4000) as publisher, ThreadPoolExecutor(4) as threads:
        list(threads.map(lambda key: [publisher.send(str(n), key=key) for n in range(200)], "abcd"))
    events = fake.events("wide")
    assert all(event.lane.partition == partition_for_key(event.key, 4) for event in events)
    for key in (b"a", b"b", b"c", b"d"):
        assert [int(event.value) for event in events if event.key == key] == list(range(200))


def test_each_event_has_its_acknowledgement(client):
    publisher, offsets = client.publisher("s"), []
    for _ in range(100):
        publisher.send("a").add_done_callback(lambda delivery: offsets.append(delivery.result().offset))
    publisher.flush()
    assert sorted(offsets) == list(range(100))


def test_failing_callback_does_not_affect_others(client, caplog):
    publisher, called = client.publisher("s"), []
    delivery = publisher.send("a")
    delivery.add_done_callback(lambda _: 1 / 0)
    delivery.add_done_callback(called.append)
    publisher.flush()
    assert called == [delivery] and "ZeroDivisionError" in caplog.text


def test_flush_waits_for_a_callback_that_a_callback_adds(client):
    publisher, called = client.publisher("s"), []
    delivery = publisher.send("a")
    delivery.add_done_callback(lambda _: delivery.add_done_callback(called.append))
    publisher.flush()
    assert called == [delivery]


def test_full_batches_move_to_added_partitions():
    outbox = Outbox("s", batch_bytes=300)
    outbox.open(1, 1)
    events = [(b"%d" % n, bytes(n)) for n in range(40)]
    places = [outbox.add(key, value, (), 1000, len(key + value), None) for key, value in events]
    assert len(places[0][0].records) == 1 < places[0][0].count
    outbox.start_switch(Switch(4, UnreachableError("the stream was recreated")))
    moved = [batch.outcome[index] for batch, index in places]
    assert [((event := batch.events()[index]).key, event.value) for batch, index in moved] == events
    assert outbox.used_bytes == sum(batch.size for batch in outbox.pending())


def test_only_the_first_two_queued_batches_wake_the_sender():
    outbox, wakes = Outbox("s", batch_bytes=1), []
    outbox.open(1, 1)
    for _ in range(3):
        outbox.has_new_work = False
        outbox.add(None, b"a", (), 1000, 1, None)
        wakes.append(outbox.has_new_work)
    assert wakes == [True, True, False]


def test_log_handler_can_publish_the_clients_own_warnings(fake, client, intercept, monkeypatch):
    def reject_orders(request, forward):
        if request.stream.stream != "s":
            return forward()
        error = proto.Error(reason=Reason.PERMISSION_DENIED)
        return iter([proto.PublishBatchesResponse(request_id=request.request_id, error=error)])

    logs, handler = client.publisher("wide"), logging.Handler()
    handler.emit = lambda record: logs.publish(record.getMessage())
    monkeypatch.setattr(logging.getLogger("meridian_sdk"), "handlers", [handler])
    intercept(proto.PublishBatchesRequest, reject_orders)
    with pytest.raises(PublishError):
        client.publisher("s").publish("a")
    until(lambda: any(b"PERMISSION_DENIED" in value for value in values(fake.events("wide"))))


@pytest.mark.parametrize("action", ["flush", "close", "close the client"])
def test_signal_handler_that_interrupts_send_cannot_deadlock(fake, client, monkeypatch, action):
    publisher = client.publisher("s")
    publisher.send("a")
    wait = getattr(publisher, action, client.close)
    monkeypatch.setattr(publisher._inner._sender.outbox, "add", lambda *_: signal.raise_signal(signal.SIGTERM))
    previous = signal.signal(signal.SIGTERM, lambda *_: wait())
    try:
        with pytest.raises(RuntimeError, match="signal handler"):
            publisher.send("b")
    finally:
        signal.signal(signal.SIGTERM, previous)
    client.close()
    assert values(fake.events("s")) == [b"a"]


def test_async_callbacks_run_on_the_callers_loop(fake):
    async def main():
        async with fake.async_client() as client:
            publisher, threads = client.publisher("s"), []
            delivery = await publisher.send("a")
            delivery.add_done_callback(lambda _: threads.append(threading.current_thread()))
            await publisher.flush()
            assert threads == [threading.current_thread()] and (await delivery).offset == 0

    asyncio.run(main())


def test_retry_repeats_the_same_batch(fake, client, intercept):
    batches = []

    def fail_once(request, forward):
        batches.append(request.batch)
        if len(batches) == 1:
            raise UnreachableError("the connection broke")
        yield from forward()

    intercept(proto.PublishBatchesRequest, fail_once)
    client.publisher("s").publish("a")
    assert batches == [batches[0]] * 2 and values(fake.events("s")) == [b"a"]


def test_every_batch_in_doubt_is_abandoned_before_repartitioning(fake, client, intercept):
    changed = proto.Error(reason=Reason.PARTITIONS_CHANGED, metadata={"partitions": "2", "abandon_term": "3"})
    abandoned, not_ready = proto.Error(reason=Reason.PARTITIONS_CHANGED), proto.Error(reason=Reason.NOT_READY, code=14)
    # The second batch needs its own rejection, although the first is already abandoned.
    errors, terms, unanswered = [changed, not_ready, abandoned, not_ready, abandoned], [], []

    def script(request, forward):
        terms.append(request.abandon_term)
        if not errors:
            yield from forward()
            return
        unanswered.append(request.request_id)
        # The first response waits until both batches are in flight.
        while unanswered and len(terms) > 1:
            yield proto.PublishBatchesResponse(request_id=unanswered.pop(0), error=errors.pop(0))

    intercept(proto.PublishBatchesRequest, script)
    with client.publisher("s") as publisher:
        publisher.send("a", key="k")
        until(lambda: terms)
        publisher.send("b", key="k")
    assert terms == [0, 0, 3, 3, 3, 0] and values(fake.events("s")) == [b"a", b"b"]


def test_only_the_clients_own_errors_get_advice_appended():
    assert str(MeridianError(Reason.STREAM_EXISTS, "a remedy", code=6)) == "STREAM_EXISTS: a remedy"
    assert (error := UnreachableError("down")).advice in str(error)


def test_ignored_failure_is_raised_once(fake, client):
    publisher = client.publisher("s")
    fake.fail_publishes(Reason.PERMISSION_DENIED)
    with pytest.raises(PublishError, match="PERMISSION_DENIED") as caught:
        publisher.publish("checked")
    assert not caught.value.may_be_stored
    publisher.flush()
    publisher.send("ignored")
    with pytest.raises(PublishError, match="1 event was not published"):
        publisher.flush()
    fake.fail_publishes(None)
    publisher.publish("stored")
    assert values(fake.events("s")) == [b"stored"]


def test_full_buffer_blocks_and_close_reports_pending_events(fake, intercept):
    intercept(proto.PublishBatchesRequest, hold)

    async def main():
        async with fake.async_client() as client:
            publisher = client.publisher("s", memory_bytes=1000)
            delivery = await publisher.send(bytes(1000))
            blocked = asyncio.create_task(publisher.send("b"))
            with pytest.raises(TimeoutError):
                await publisher.flush(0.05)
            assert not blocked.done() and not delivery.done()
            with pytest.raises(PublishError, match="1 event was not published"):
                await publisher.close(0)
            with pytest.raises(ClosedError):
                await blocked

    asyncio.run(main())


def test_unanswered_event_has_an_unknown_outcome(client, intercept):
    intercept(proto.PublishBatchesRequest, hold)
    with pytest.raises(PublishError, match="no acknowledgement") as caught:
        client.publisher("s", progress_timeout=0.9).publish("a")
    assert caught.value.may_be_stored


def test_first_events_in_an_old_process_do_not_time_out(client, monkeypatch):
    _clock._running += 3600
    opened = Sender.open

    async def open_with_an_event(sender):
        # Another thread sends its event before the sender's task first runs.
        await opened(sender)
        deliveries.append(publisher.send("a"))

    monkeypatch.setattr(Sender, "open", open_with_an_event)
    publisher, deliveries = client.publisher("s"), []
    publisher.publish("b")
    assert deliveries[0].result().offset == 0


def test_publish_with_a_timeout(client, intercept):
    publisher = client.publisher("s", memory_bytes=1)
    publisher.publish("a", timeout=60)
    intercept(proto.PublishBatchesRequest, hold)
    for problem in ("still being published", "not sent within 0.01 s: the publisher's buffer is full"):
        with pytest.raises(TimeoutError, match=problem):
            publisher.publish("a", timeout=0.01)
    with pytest.raises(PublishError, match="1 event was not published"):
        publisher.close(0)


def test_sleep_does_not_count_towards_the_timeout(fake, client, intercept):
    attempts = []

    def sleep_once(request, forward):
        attempts.append(request)
        if len(attempts) == 1:
            _clock._last_reading -= 3600
            raise UnreachableError("the connection broke")
        yield from forward()

    intercept(proto.PublishBatchesRequest, sleep_once)
    client.publisher("s").publish("a")
    assert values(fake.events("s")) == [b"a"]


def test_blocked_event_loop_does_not_stop_publishing(fake):
    async def main():
        async with fake.async_client() as client:
            until((await client.publisher("s").send("a")).done)

    asyncio.run(main())


def test_closed_client_flushes_and_then_refuses_work(fake):
    with fake.client() as client:
        publisher, consumer, worker = client.publisher("s"), client.consumer("s"), client.queue_worker("s", "q")
        publisher.send("a")
    client.close()
    assert values(fake.events("s")) == [b"a"]
    for use in (
        lambda: publisher.send("b"),
        lambda: iter(consumer),
        lambda: worker.run(print),
        lambda: client.publisher("s"),
        client.list_streams,
        client.__enter__,
    ):
        with pytest.raises(ClosedError, match="is closed; create a new"):
            use()


def test_trace_context_reaches_consumers_and_handlers(fake, client):
    context = trace.SpanContext(trace_id=17, span_id=5, is_remote=False, trace_flags=trace.TraceFlags(1))
    with trace.use_span(trace.NonRecordingSpan(context)):
        client.publisher("s").publish("a")
    (event,) = fake.events("s")
    assert event.header("traceparent") == f"00-{17:032x}-{5:016x}-01".encode()
    spans, worker = [trace.get_current_span(event.trace_context())], client.queue_worker("s", "q")
    worker.run(lambda _: (spans.append(trace.get_current_span()), worker.stop()))
    assert [span.get_span_context().trace_id for span in spans] == [17, 17]
