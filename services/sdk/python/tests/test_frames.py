"""Tests the data frames that bypass h2 against an h2 server, which checks the framing and the flow control."""

import functools

import pytest
from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from server import run_on_io_thread

from meridian_sdk import MeridianError, _http2, proto
from meridian_sdk._grpc import MAX_MESSAGE_BYTES, PUBLISH_BATCHES
from meridian_sdk._runtime import io_thread
from meridian_sdk._settings import Endpoint

Message = proto.PublishBatchesRequest


def framed(message):
    return message.ByteSize().to_bytes(5, "big") + message.SerializeToString()


class Link:
    """A client's connection to a server, without a socket. It is also the client's transport and metadata."""

    def __init__(self):
        self.server, self.events = H2Connection(H2Configuration(client_side=False)), []
        self.server.initiate_connection()
        self.client = _http2.Http2Connection(io_thread(), Endpoint("127.0.0.1", 1, False), self)
        self.client.connection_made(self)

    def write(self, data):
        self.events += self.server.receive_data(data)

    def is_closing(self):
        return False

    def abort(self):
        pass

    def request_headers(self):
        return {}

    def error_of(self, request, response):
        return None

    def deliver(self, step=1 << 16):
        """Passes the server's output to the client, `step` bytes at a time."""
        data = self.server.data_to_send()
        for at in range(0, len(data), step):
            part = data[at : at + step]
            self.client.get_buffer(-1)[: len(part)] = part
            self.client.buffer_updated(len(part))

    async def open(self, *headers):
        self.deliver()
        call = await self.client.open(PUBLISH_BATCHES, Message)
        self.client._transmit()
        self.server.send_headers(self.server.highest_inbound_stream_id, [(":status", "200"), *headers])
        return call


@pytest.fixture
def link():
    async def run(function):
        return function()

    yield (link := run_on_io_thread(run(Link)))
    run_on_io_thread(run(link.client.close))


def on_io_thread(test):
    return functools.wraps(test)(lambda **arguments: run_on_io_thread(test(**arguments)))


@pytest.mark.parametrize("step", [1, 2, 7, 9, 10, 1000])
@pytest.mark.parametrize("has_length", [False, True])
@on_io_thread
async def test_messages_survive_any_division_into_frames_and_reads(link, step, has_length):
    messages = [Message(batch=bytes(range(100))), Message(), Message(request_id=1), Message()]
    data = b"".join(map(framed, messages))
    call = await link.open(*[("content-length", str(len(data)))] * has_length)
    link.server.send_data(1, data[:3])
    link.server.send_data(1, b"")
    link.server.send_data(1, data[3:50], pad_length=4)
    link.server.ping(bytes(8))
    link.server.send_data(1, data[50:-6])
    link.server.send_data(1, data[-6:], end_stream=True)
    link.deliver(step)
    assert [call.poll() for _ in messages] == messages
    assert "without a status" in str(call.error) and not link.client.is_closed


@on_io_thread
async def test_oversized_message_ends_only_its_call(link):
    first, second = await link.open(), await link.open()
    link.server.send_data(1, (MAX_MESSAGE_BYTES + 1).to_bytes(5, "big") + bytes(100))
    link.server.send_data(1, bytes(100))
    link.server.send_data(3, framed(Message(request_id=1)))
    link.deliver(20)
    with pytest.raises(MeridianError, match="too large"):
        first.poll()
    assert second.poll() == Message(request_id=1)


@on_io_thread
async def test_receive_windows_are_replenished(link, monkeypatch):
    call, data = await link.open(), framed(Message(batch=bytes(1000)))
    monkeypatch.setattr(_http2, "_WINDOW_UPDATE_BYTES", 2 * len(data))

    def windows():
        return link.server.outbound_flow_control_window, link.server.streams[1].outbound_flow_control_window

    initial = windows()
    for unacknowledged in (len(data), 0) * 2:
        link.server.send_data(1, data)
        link.deliver()
        assert call.poll() and windows() == tuple(window - unacknowledged for window in initial)


@pytest.mark.parametrize("field", ["batch", "batch_with_delivery_times"])
@on_io_thread
async def test_large_requests_respect_the_frame_size_and_the_windows(link, field):
    call, content = await link.open(), bytes(range(256)) * 1000
    call.send_with_bytes(Message(request_id=7), field, content)
    call.send(last := Message(batch=content), is_last=True)
    assert call.is_congested
    received = b""
    while link.events:
        if isinstance(event := link.events.pop(0), events.DataReceived):
            received += event.data
            is_ended = bool(event.stream_ended)
            link.server.acknowledge_received_data(event.flow_controlled_length, 1)
            link.deliver()
    end = 5 + int.from_bytes(received[:5], "big")
    assert Message.FromString(received[5:end]) == Message(request_id=7, **{field: content})
    assert received[end:] == framed(last) and is_ended and not call.is_congested
