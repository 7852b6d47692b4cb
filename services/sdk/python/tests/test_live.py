"""Runs the client and the guide's examples against a real node. The conformance driver covers faults."""

import json
import os
import socket
import sys
import threading
from contextlib import suppress
from datetime import UTC, datetime
from itertools import islice

import pytest
from support import fill, guide_examples, output_of, program, values

from meridian_sdk import Avro, Client, DecodeError, Json, MeridianError, Protobuf, PublishError, UnreachableError, proto
from meridian_sdk._compression import CODECS


def test_guide(cluster_file, tmp_path):
    examples = guide_examples()
    assert len(examples) >= 9
    for source, expected in examples:
        with program(sys.executable, source, cluster_file, tmp_path) as process:
            output = ""
            if "SIGTERM" in source:
                output = process.stdout.readline()
                process.terminate()
            assert output + output_of(process) == expected, source


def test_wrong_tls_settings_and_keys(cluster_file):
    endpoint = json.loads(cluster_file.read_text())["regions"][0]["nodes"][0]["endpoint"]
    for settings, problem in [
        ({"endpoints": endpoint}, "UNTRUSTED.*ca_file"),
        ({"endpoints": endpoint.replace("https", "http")}, "UNTRUSTED.*use https://"),
        ({"cluster": cluster_file, "api_key": f"mk_{'0' * 16}_{'0' * 64}"}, "UNAUTHENTICATED"),
    ]:
        with pytest.raises(MeridianError, match=problem), Client(**settings):
            pass


def test_endpoint_that_is_not_a_node():
    def answer():
        with server.accept()[0] as connection:
            connection.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")
            with suppress(ConnectionError):
                while connection.recv(1000):
                    pass

    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        endpoint = f"127.0.0.1:{server.getsockname()[1]}"
        with pytest.raises(UnreachableError, match="cannot connect"), Client(endpoint, retry_timeout=0):
            pass
        server.listen()
        threading.Thread(target=answer).start()
        with pytest.raises(MeridianError, match="does not serve gRPC"), Client(endpoint):
            pass


def test_administration(live):
    live.create_stream("admin", labels={"team": "shop"})
    settings = live.update_stream("admin", partitions=2).settings
    assert (settings.partitions, settings.labels["team"]) == (2, "shop")
    with pytest.raises(MeridianError, match="STREAM_EXISTS"):
        live.create_stream("admin", 9)
    assert [live.ensure_stream(name, 9).settings.partitions for name in ("admin", "ensured")] == [2, 9]
    assert [live.ensure_queue("admin", "q", max_tries=tries).max_tries for tries in (3, 7)] == [3, 3]
    assert "admin" in [stream.name.stream for stream in live.list_streams()]
    live.delete_stream("admin")
    for use in (lambda: next(live.consumer("admin")), lambda: live.publisher("admin").send("a")):
        with pytest.raises(MeridianError, match="STREAM_NOT_FOUND"):
            use()


def test_large_events_with_each_codec_and_a_small_buffer(live):
    live.create_stream("codecs")
    sent = [None, b"", os.urandom(500_000) + bytes(500_000), os.urandom(1 << 20)]
    for codec in CODECS:
        with live.publisher("codecs", compression=codec, regions=1) as publisher:
            deliveries = [publisher.send(value) for value in sent]
        assert live.await_durable("codecs", deliveries[0].result(), 1, 30) == ["us"]
    assert values(live.consumer("codecs", buffer_bytes=1000, until_caught_up=True)) == sent * len(CODECS)


def test_filters_by_time_and_by_key(live):
    live.create_stream("filters")
    now = datetime.now(UTC).replace(microsecond=0)
    with live.publisher("filters") as publisher:
        for delta in (0, -2000, 1):
            publisher.send(str(delta), key="k", timestamp_ms=int(now.timestamp()) * 1000 + delta)
    assert values(live.consumer("filters", start=now, until_caught_up=True)) == [b"0", b"1"]
    assert values(live.consumer("filters", latest_by_key=True, until_caught_up=True)) == [b"1"]


def test_repeats_of_many_events_store_nothing(live):
    live.create_stream("repeats", 4)
    runs = []
    for _ in range(2):
        with live.publisher("repeats") as publisher:
            deliveries = [publisher.send(bytes(1000), key=str(n % 17), idempotency_key=str(n)) for n in range(3000)]
        runs.append([each.result() for each in deliveries])
    assert [ack[:2] for ack in runs[0]] == [ack[:2] for ack in runs[1]] and all(ack.duplicate for ack in runs[1])
    assert len(list(live.consumer("repeats", until_caught_up=True))) == 3000


def enforce_contract(client, stream):
    client.create_stream(stream)
    contract = proto.StreamContract(value_enforcement=proto.SCHEMA_ENFORCEMENT_PAYLOAD)
    client.call(proto.PutStreamContractRequest(stream=proto.StreamRef(stream=stream), contract=contract))


def test_avro_resolves_the_writers_schema(live):
    def record(*fields):
        return Avro({"type": "record", "name": "Order", "fields": [{"name": "cents", "type": "int"}, *fields]})

    enforce_contract(live, "avro")
    publisher = live.publisher("avro", schema=record())
    with pytest.raises(PublishError, match="cannot encode"):
        publisher.send({"cents": "many"})
    publisher.publish({"cents": 250})
    reader = record({"name": "note", "type": "string", "default": "-"})
    assert next(live.consumer("avro", schema=reader)).value == {"cents": 250, "note": "-"}


def test_protobuf_checks_the_message_type(live):
    enforce_contract(live, "proto")
    value = proto.Lane(stream_id=1 << 60)
    live.publisher("proto", schema=Protobuf(type(value))).publish(value)
    assert next(live.consumer("proto", schema=Protobuf(type(value)))).value == value
    with pytest.raises(DecodeError, match="is not a"):
        next(live.consumer("proto", schema=Protobuf(proto.Origin)))


def test_contract_violation_fails_only_its_event(live):
    enforce_contract(live, "json")
    publisher = live.publisher("json", schema=(schema := Json({"type": "integer"})))
    deliveries = [publisher.send(value) for value in (1, 2, "three", 4)]
    called = []
    for delivery in deliveries:
        delivery.add_done_callback(lambda done: called.append(done.done()))
    with pytest.raises(PublishError, match="BAD_BATCH: 1 event was not published"):
        publisher.flush()
    assert called == [True] * 4
    assert [deliveries[n].result().offset for n in (0, 1, 3)] == [0, 1, 2]
    assert values(islice(live.consumer("json", schema=schema), 3)) == [1, 2, 4]


FORK = """
import multiprocessing, os, sys, warnings
from meridian_sdk import Client, ClosedError

warnings.filterwarnings("ignore", ".*use of fork")

def child():
    try:
        publisher.send("inherited")
    except ClosedError as error:
        print(error.message)
    client.close()
    Client().publisher("fork").send("child")

client = Client()
publisher = client.publisher("fork")
publisher.publish("before")
if not (pid := os.fork()):
    child()
    sys.exit()
os.waitpid(pid, 0)
(process := multiprocessing.get_context("fork").Process(target=child)).start()
process.join()
publisher.send("after")
"""


def test_fork_and_exit_without_close(live, cluster_file, tmp_path):
    live.create_stream("fork")
    with program(sys.executable, FORK, cluster_file, tmp_path) as process:
        message = "the client was created before this process was forked; create a client after the fork\n"
        assert output_of(process) == message * 2
    assert values(live.consumer("fork", until_caught_up=True)) == [b"before", b"child", b"child", b"after"]


INTERRUPT = """
import signal
from meridian_sdk import Client

# A background job inherits an ignored SIGINT.
signal.signal(signal.SIGINT, signal.default_int_handler)
try:
    with Client() as client:
        for event in client.group_consumer("interrupt", "g"):
            if event.value == b"b":
                signal.raise_signal(signal.SIGINT)
except KeyboardInterrupt:
    print("interrupted")
"""


def test_ctrl_c_commits_only_the_processed_events(live, cluster_file, tmp_path):
    live.create_stream("interrupt")
    fill(live, "interrupt", "a", "b")
    with program(sys.executable, INTERRUPT, cluster_file, tmp_path) as process:
        assert output_of(process) == "interrupted\n"
    assert next(live.group_consumer("interrupt", "g")).value == b"b"
