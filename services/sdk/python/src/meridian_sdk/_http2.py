"""Runs gRPC calls on an HTTP/2 connection of the library `h2`.

grpcio is not used, because it cannot be used safely after a fork and shares its poller with the application's loops.
"""

import asyncio
import math
import ssl
import struct
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, cast

import hpack
from google.protobuf.message import Message
from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.exceptions import H2Error, StreamClosedError
from h2.settings import SettingCodes, Settings

from . import proto
from ._clock import running_time
from ._grpc import Call, InterruptionError, Metadata
from ._runtime import IoThread
from ._settings import Endpoint
from ._threads import Wakeup
from .errors import UNAVAILABLE, MeridianError, UnreachableError, protocol_error
from .reasons import Reason

CONNECT_TIMEOUT = 5.0
# Subscriptions have their own flow control, so the receive windows are effectively unlimited.
_WINDOW = 1 << 30
# h2 costs time for each frame, so large frames are cheaper.
_MAX_FRAME_BYTES = 1 << 20
# A node that is silent for this long during a call is probed, and has as long again to answer.
_PROBE_TIMEOUT = 5.0
_DATA_FRAME, _SETTINGS_FRAME, _WINDOW_UPDATE_FRAME, _TLS_ALERT = 0, 4, 8, 21
# The payload's length with the type in the lowest byte, the flags, and the stream.
_FRAME_HEADER = struct.Struct(">IBI")
# The data that bypasses h2 is acknowledged in steps of this size. h2 holds back up to half a window for the rest.
_WINDOW_UPDATE_BYTES = _WINDOW // 4
_TLS_REQUIRED = "the port requires TLS; use https:// in the endpoint"
# All connections can share this, because they run on one thread and copy what they receive.
_RECEIVE_BUFFER = memoryview(bytearray(1 << 19))


def untrusted(message: str) -> MeridianError:
    return MeridianError(Reason.UNTRUSTED, message, code=UNAVAILABLE)


class _PlainEncoder(hpack.Encoder):
    def encode(self, headers: Any, huffman: bool = False) -> bytes:
        """Omits Huffman coding, which is too slow for the access token in every call."""
        return super().encode(headers, huffman)


class _Session(H2Connection):
    def __init__(self) -> None:
        super().__init__(H2Configuration(header_encoding="latin-1", validate_outbound_headers=False))
        self.encoder, self.max_inbound_frame_size = _PlainEncoder(), _MAX_FRAME_BYTES
        self.local_settings = Settings(
            initial_values={
                SettingCodes.ENABLE_PUSH: 0,
                SettingCodes.INITIAL_WINDOW_SIZE: _WINDOW,
                SettingCodes.MAX_FRAME_SIZE: _MAX_FRAME_BYTES,
            }
        )
        self.initiate_connection()
        self.increment_flow_control_window(_WINDOW)

    def _receive_goaway_frame(self, frame: Any) -> tuple[list[Any], list[events.Event]]:
        """Lets accepted calls finish, as a restarting node or proxy expects. h2 would refuse all further frames."""
        event = events.ConnectionTerminated()
        event.error_code, event.last_stream_id = frame.error_code, frame.last_stream_id
        return [], [event]


@dataclass
class _Stream:
    call: Call[Any]
    headers: dict[str, str]
    # Unsent messages, each with whether it is the last one.
    output: deque[tuple[memoryview, bool]] = field(default_factory=deque)
    # Whether received data may bypass h2: after the headers, unless h2 must check a content length.
    may_bypass: bool = False
    # Received bytes that have bypassed h2 since the last window update.
    bypassed: int = 0


class Http2Connection(asyncio.BufferedProtocol):
    def __init__(self, io: IoThread, endpoint: Endpoint, metadata: Metadata) -> None:
        self._io, self._endpoint, self._metadata = io, endpoint, metadata
        self._session = _Session()
        self._streams: dict[int, _Stream] = {}
        self._has_settings = self._is_paused = self._is_draining = False
        self._first_bytes = self._frame_header = b""
        # The missing bytes of the current frame's payload, and their recipient.
        self._payload_left = 0
        self._on_payload: Callable[[memoryview], None] = self._receive_with_h2
        # The parts of the frames that precede h2's output.
        self._output: list[bytes | memoryview] = []
        # Received bytes of all streams that have bypassed h2 since the last window update.
        self._bypassed = 0
        self._error: MeridianError | None = None
        self._handshake = Wakeup()
        self._active_at = running_time()

    @property
    def is_closed(self) -> bool:
        return bool(self._error)

    @property
    def is_usable(self) -> bool:
        is_full = len(self._streams) >= self._session.remote_settings.max_concurrent_streams
        return not (self._error or self._is_draining or is_full)

    async def handshake(self) -> None:
        """Waits for the node's settings. A proxy accepts connections even if its node is down."""
        try:
            await self._handshake.wait(CONNECT_TIMEOUT)
        except BaseException:
            self.close()
            raise
        if not self._has_settings:
            self.close(UnreachableError(f"{self._endpoint} is connected but not responding"))
        elif not self.is_usable:
            self.close(InterruptionError(f"{self._endpoint} accepts no calls"))
        if self._error:
            raise self._error

    async def open[M: Message](
        self, path: str, response_type: type[M], fallback_from: str = "", timeout: float | None = None
    ) -> Call[M]:
        if not self.is_usable:
            raise self._error or InterruptionError(f"{self._endpoint} is closing the connection")
        scheme = "https" if self._endpoint.is_tls else "http"
        headers = {":method": "POST", ":scheme": scheme, ":path": path, ":authority": self._endpoint.address}
        if timeout is not None:
            headers["grpc-timeout"] = f"{max(math.ceil(timeout * 1000), 1)}m"
        headers |= self._metadata.request_headers()
        if fallback_from:
            headers["meridian-fallback-from"] = fallback_from
        stream_id = self._session.get_next_available_stream_id()
        self._is_draining = stream_id == self._session.HIGHEST_ALLOWED_STREAM_ID
        if not self._streams:
            self._active_at = running_time()
        # The headers leave together with the first message.
        self._session.send_headers(stream_id, list(headers.items()))
        call = Call(response_type, partial(self._write, stream_id), partial(self._reset, stream_id))
        self._streams[stream_id] = _Stream(call, headers)
        return call

    def close(self, error: MeridianError | None = None) -> None:
        if not self._error:
            self._error = error or InterruptionError(f"the connection to {self._endpoint} was closed")
            self._transport.abort()
            self._watchdog.cancel()
            self._handshake.set()
            for stream in list(self._streams.values()):
                stream.call.end(self._error)

    async def _watch(self) -> None:
        """Detects a node that is connected but frozen. A proxy would answer a ping, so the probe is a call."""
        while True:
            await asyncio.sleep(1)
            silence = running_time() - self._active_at if self._streams else 0
            if silence >= 2 * _PROBE_TIMEOUT:
                self.close(UnreachableError(f"{self._endpoint} is connected but not responding"))
            elif silence >= _PROBE_TIMEOUT and self.is_usable:
                # The token source may have no token.
                with suppress(MeridianError):
                    probe = await self.open(*proto.METHODS[proto.GetTopologyRequest], timeout=2 * _PROBE_TIMEOUT)
                    probe.send(proto.GetTopologyRequest(), is_last=True)
            elif silence >= _PROBE_TIMEOUT:
                self._session.ping(bytes(8))
                self._transmit()

    def _transmit(self) -> None:
        data, self._output = b"".join([*self._output, self._session.data_to_send()]), []
        if data and not self._transport.is_closing():
            self._transport.write(data)

    def _queue_frame(self, kind: int, stream_id: int, payload: bytes | memoryview) -> None:
        """Queues a frame that bypasses h2, after those that h2 has queued."""
        header = _FRAME_HEADER.pack(len(payload) << 8 | kind, 0, stream_id)
        self._output += (self._session.data_to_send(), header, payload)

    def _write(self, stream_id: int, data: bytes, is_last: bool) -> None:
        self._streams[stream_id].output.append((memoryview(data), is_last))
        self._flush(stream_id, self._streams[stream_id])
        self._transmit()

    def _flush(self, stream_id: int, stream: _Stream) -> None:
        session = self._session
        while stream.output and not self._is_paused and (window := session.local_flow_control_window(stream_id)) > 0:
            data, is_last = stream.output.popleft()
            if (size := min(len(data), window, session.max_outbound_frame_size)) < len(data):
                stream.output.appendleft((data[size:], is_last))
            if is_last and size == len(data):
                session.send_data(stream_id, data, end_stream=True)
            else:
                # h2 would copy the data four times. Without END_STREAM, a frame changes only the two windows.
                self._queue_frame(_DATA_FRAME, stream_id, data[:size])
                session.outbound_flow_control_window -= size
                session.streams[stream_id].outbound_flow_control_window -= size
        if stream.call.is_congested and not stream.output:
            stream.call.wakeup.set()
        stream.call.is_congested = bool(stream.output)

    def _flush_all(self) -> None:
        for stream_id, stream in self._streams.items():
            if stream.output:
                self._flush(stream_id, stream)
        self._transmit()

    def _reset(self, stream_id: int) -> None:
        del self._streams[stream_id]
        if not self._error:
            # A stream that both sides have ended needs no reset.
            with suppress(StreamClosedError):
                self._session.reset_stream(stream_id, ErrorCodes.CANCEL)
                self._io.loop.call_soon(self._transmit)
            if self._is_draining and not self._streams:
                self.close()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._watchdog = self._io.spawn(self._watch())
        self._transmit()

    def connection_lost(self, exc: Exception | None) -> None:
        # With TLS 1.3, a node rejects a client certificate after the handshake.
        is_rejected = isinstance(exc, ssl.SSLError) and not self._has_settings
        message = f"the connection to {self._endpoint} broke: {exc or 'closed by the node'}"
        if hasattr(self, "_transport"):
            self.close(untrusted(message) if is_rejected else InterruptionError(message))

    def pause_writing(self) -> None:
        self._is_paused = True

    def resume_writing(self) -> None:
        self._is_paused = False
        self._flush_all()

    def get_buffer(self, sizehint: int) -> memoryview:
        return _RECEIVE_BUFFER

    def buffer_updated(self, nbytes: int) -> None:
        self._active_at, data = running_time(), _RECEIVE_BUFFER[:nbytes]
        if not self._has_settings:
            self._check_protocol(data)
        while data and not self._error:
            if size := min(self._payload_left, len(data)):
                self._payload_left -= size
                self._on_payload(data[:size])
            else:
                size = _FRAME_HEADER.size - len(self._frame_header)
                self._frame_header += data[:size]
                if len(self._frame_header) == _FRAME_HEADER.size:
                    self._start_frame()
            data = data[size:]
        self._flush_all()

    def _start_frame(self) -> None:
        """Routes a frame. Plain data of an open call bypasses h2, which would copy it three times."""
        header, self._frame_header = self._frame_header, b""
        first, flags, stream_id = _FRAME_HEADER.unpack(header)
        size = self._payload_left = first >> 8
        stream = self._streams.get(stream_id)
        if first & 0xFF == _DATA_FRAME and not flags and size <= _MAX_FRAME_BYTES and stream and stream.may_bypass:
            self._on_payload = stream.call.feed
            self._bypassed = self._replenish_window(0, self._bypassed + size)
            stream.bypassed = self._replenish_window(stream_id, stream.bypassed + size)
        else:
            self._on_payload = self._receive_with_h2
            self._receive_with_h2(header)

    def _replenish_window(self, stream_id: int, bypassed: int) -> int:
        """Queues a window update if one is due, and returns the bytes that remain unacknowledged."""
        if bypassed < _WINDOW_UPDATE_BYTES:
            return bypassed
        self._queue_frame(_WINDOW_UPDATE_FRAME, stream_id, bypassed.to_bytes(4, "big"))
        return 0

    def _receive_with_h2(self, data: bytes | memoryview) -> None:
        try:
            for event in self._session.receive_data(data):
                self._on_event(event)
        except H2Error as error:
            self.close(protocol_error(f"invalid HTTP/2 frame from {self._endpoint}: {error}"))

    def _check_protocol(self, data: memoryview) -> None:
        """Explains a wrong port, whose response h2 would take for the start of a large frame."""
        first = self._first_bytes = (self._first_bytes + data[:4])[:4]
        if len(first) == 4 and first[3] != _SETTINGS_FRAME:
            not_grpc = "the port does not serve gRPC; use the node's client listener (7401 by default)"
            self.close(untrusted(f"{self._endpoint}: {_TLS_REQUIRED if first[0] == _TLS_ALERT else not_grpc}"))

    def _on_event(self, event: events.Event) -> None:
        stream = self._streams.get(getattr(event, "stream_id", 0))
        match event:
            case events.DataReceived():
                self._session.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
                if stream:
                    stream.call.feed(event.data)
            case events.ResponseReceived() | events.TrailersReceived() if stream:
                headers = cast(dict[str, str], dict(event.headers))
                stream.may_bypass = "content-length" not in headers
                error = self._metadata.error_of(stream.headers, headers)
                if error or (event.stream_ended and "grpc-status" in headers):
                    stream.call.end(error)
            case events.StreamEnded() if stream:
                stream.call.end(InterruptionError(f"{self._endpoint} ended the call without a status"))
            case events.StreamReset() if stream:
                stream.call.end(InterruptionError(f"{self._endpoint} reset the call"))
            case events.RemoteSettingsChanged():
                self._has_settings = True
                self._handshake.set()
            case events.ConnectionTerminated():
                self._on_goaway(event.last_stream_id or 0, event.error_code)

    def _on_goaway(self, last_id: int, code: int | None) -> None:
        self._is_draining = True
        if code == ErrorCodes.INADEQUATE_SECURITY:
            self.close(untrusted(f"{self._endpoint}: {_TLS_REQUIRED}"))
        for stream_id, stream in list(self._streams.items()):
            if stream_id > last_id:
                stream.call.end(InterruptionError(f"{self._endpoint} is closing the connection"))
        if not self._streams:
            self.close()
