"""The subset of HTTP/2 (RFC 9113) that a gRPC client needs.

grpcio is not used, because it cannot be used safely after a fork and shares its poller with the application's loops.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
import struct
from collections import deque
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, cast

import hpack

from . import proto
from ._clock import running_time
from ._grpc import Call, M, Metadata
from ._runtime import IoThread, Wakeup
from ._settings import Endpoint
from .errors import UNAVAILABLE, MeridianError, UnreachableError, protocol_error
from .reasons import Reason

_DATA, _HEADERS, _RST_STREAM, _SETTINGS, _PING, _GOAWAY, _WINDOW_UPDATE, _CONTINUATION = 0, 1, 3, 4, 6, 7, 8, 9
_END_STREAM, _ACK, _END_HEADERS, _PADDED, _PRIORITY = 1, 1, 4, 8, 32
_TABLE_SIZE, _ENABLE_PUSH, _MAX_STREAMS, _INITIAL_WINDOW, _MAX_FRAME = 1, 2, 3, 4, 5
_CANCEL, _INADEQUATE_SECURITY = 8, 12
_DEFAULT_WINDOW = 65535
# The length and type, the flags and the stream ID.
_FRAME_HEADER = struct.Struct(">IBI")
# Subscriptions have their own flow control, so the receive windows are effectively unlimited.
_WINDOW = 1 << 30
_MAX_FRAME_BYTES = 1 << 17
_CONNECT_TIMEOUT = 5.0
# A node that is silent for this long during a call is probed, and has as long again to answer.
_PROBE_TIMEOUT = 5.0
_TLS_REQUIRED = "the port requires TLS; use https:// in the endpoint"


def _untrusted(message: str) -> MeridianError:
    return MeridianError(Reason.UNTRUSTED, message, code=UNAVAILABLE)


@dataclass
class _Stream:
    call: Call[Any]
    headers: dict[str, str]
    send_window: int
    # Unsent messages, each with whether it is the last one.
    output: deque[tuple[memoryview, bool]] = field(default_factory=deque)
    received: int = 0
    has_sent_all: bool = False


async def connect(io: IoThread, endpoint: Endpoint, metadata: Metadata) -> Http2Connection:
    if metadata.authenticator.tokens:
        await metadata.authenticator.tokens.start()
    connection = Http2Connection(io, endpoint, metadata)
    try:
        try:
            addresses = await io.loop.getaddrinfo(endpoint.host, endpoint.port, type=socket.SOCK_STREAM)
        except RuntimeError:
            # The interpreter is exiting, and has already stopped the resolver's threads.
            addresses = socket.getaddrinfo(endpoint.host, endpoint.port, type=socket.SOCK_STREAM)
        for tries, (family, kind, protocol, _, address) in enumerate(addresses, 1):
            try:
                stream = await _connect_socket(io, socket.socket(family, kind, protocol), address)
                break
            except (OSError, asyncio.TimeoutError):
                if tries == len(addresses):
                    raise
        options: dict[str, Any] = {}
        if endpoint.is_tls:
            tls = metadata.authenticator.tls()
            options = {"ssl": tls, "server_hostname": endpoint.host, "ssl_handshake_timeout": _CONNECT_TIMEOUT}
        await io.loop.create_connection(lambda: connection, sock=stream, **options)
        await connection.handshake()
    except ssl.SSLError as error:
        raise _untrusted(f"the TLS handshake with {endpoint} failed: {error}") from None
    except (OSError, asyncio.TimeoutError) as error:
        raise UnreachableError(f"cannot connect to {endpoint}: {str(error) or 'timed out'}") from None
    return connection


async def _connect_socket(io: IoThread, stream: socket.socket, address: Any) -> socket.socket:
    io.sockets.add(stream)
    try:
        stream.setblocking(False)
        await asyncio.wait_for(io.loop.sock_connect(stream, address), _CONNECT_TIMEOUT)
    except BaseException:
        stream.close()
        raise
    return stream


class Http2Connection(asyncio.BufferedProtocol):
    def __init__(self, io: IoThread, endpoint: Endpoint, metadata: Metadata) -> None:
        self._io, self._endpoint, self._metadata = io, endpoint, metadata
        self._streams: dict[int, _Stream] = {}
        self._next_id = 1
        self._encoder, self._decoder = hpack.Encoder(), hpack.Decoder()
        self._buffer, self._filled = memoryview(bytearray(4 * _MAX_FRAME_BYTES)), 0
        self._header_block, self._header_flags = b"", 0
        self._settings = {_MAX_STREAMS: 100, _INITIAL_WINDOW: _DEFAULT_WINDOW, _MAX_FRAME: 1 << 14}
        self._send_window, self._received = _DEFAULT_WINDOW, 0
        self._has_settings = self._is_paused = self._is_draining = False
        self._error: MeridianError | None = None
        self._handshake = Wakeup()
        self._active_at = running_time()

    @property
    def is_usable(self) -> bool:
        return not self._error and not self._is_draining

    async def handshake(self) -> None:
        """Waits for the node's settings. A proxy accepts connections even if its node is down."""
        try:
            await self._handshake.wait(_CONNECT_TIMEOUT)
        finally:
            if not self._has_settings:
                self.close(UnreachableError(f"{self._endpoint} is connected but not responding"))
        if self._error:
            raise self._error

    async def open(self, path: str, response_type: type[M], fallback_from: str = "") -> Call[M]:
        # The limit is rarely reached, so polling is enough.
        while self.is_usable and len(self._streams) >= self._settings[_MAX_STREAMS]:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        if not self.is_usable:
            raise self._error or UnreachableError(f"{self._endpoint} is closing the connection")
        stream_id, self._next_id = self._next_id, self._next_id + 2
        self._is_draining = self._next_id >= 1 << 31
        if not self._streams:
            self._active_at = running_time()
        call = Call(response_type, partial(self._write, stream_id), partial(self._reset, stream_id))
        scheme = "https" if self._endpoint.is_tls else "http"
        headers = {":method": "POST", ":scheme": scheme, ":path": path, ":authority": self._endpoint.address}
        headers |= self._metadata.request_headers()
        if fallback_from:
            headers["meridian-fallback-from"] = fallback_from
        self._streams[stream_id] = _Stream(call, headers, self._settings[_INITIAL_WINDOW])
        fields = [(name, value, name == "authorization") for name, value in headers.items()]
        # An access token can be larger than a frame.
        block, size = self._encoder.encode(fields, huffman=False), self._settings[_MAX_FRAME]
        for start in range(0, len(block), size):
            flags = _END_HEADERS if start + size >= len(block) else 0
            self._send(_CONTINUATION if start else _HEADERS, flags, stream_id, block[start : start + size])
        return call

    def close(self, error: MeridianError | None = None) -> None:
        if not self._error:
            self._error = error or UnreachableError(f"the connection to {self._endpoint} was closed")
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
            elif silence >= _PROBE_TIMEOUT and self.is_usable and len(self._streams) < self._settings[_MAX_STREAMS]:
                # The token source may have no token.
                with suppress(MeridianError):
                    probe = await self.open(*proto.METHODS[proto.GetTopologyRequest])
                    probe.send(proto.GetTopologyRequest(), is_last=True)
            elif silence >= _PROBE_TIMEOUT:
                self._send(_PING, 0, 0, bytes(8))

    def _send(self, kind: int, flags: int, stream_id: int, payload: bytes = b"") -> None:
        if not self._transport.is_closing():
            self._transport.write(_FRAME_HEADER.pack(len(payload) << 8 | kind, flags, stream_id) + payload)

    def _write(self, stream_id: int, data: bytes, is_last: bool) -> None:
        self._streams[stream_id].output.append((memoryview(data), is_last))
        self._flush(stream_id, self._streams[stream_id])

    def _flush(self, stream_id: int, stream: _Stream) -> None:
        frames: list[bytes | memoryview] = []
        while stream.output and not self._is_paused and (window := min(self._send_window, stream.send_window)) > 0:
            data, is_last = stream.output.popleft()
            if (size := min(len(data), window, self._settings[_MAX_FRAME])) < len(data):
                stream.output.appendleft((data[size:], is_last))
            stream.has_sent_all = is_last and size == len(data)
            flags = _END_STREAM if stream.has_sent_all else 0
            frames += (_FRAME_HEADER.pack(size << 8 | _DATA, flags, stream_id), data[:size])
            self._send_window -= size
            stream.send_window -= size
        if frames and not self._transport.is_closing():
            self._transport.write(b"".join(frames))
        if stream.call.is_congested and not stream.output:
            stream.call.wakeup.set()
        stream.call.is_congested = bool(stream.output)

    def _flush_all(self) -> None:
        for stream_id, stream in list(self._streams.items()):
            self._flush(stream_id, stream)

    def _reset(self, stream_id: int) -> None:
        if self._streams.pop(stream_id, None):
            self._send(_RST_STREAM, 0, stream_id, _CANCEL.to_bytes(4, "big"))
        if self._is_draining and not self._streams:
            self.close()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._watchdog = self._io.spawn(self._watch())
        self._transport.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        settings = struct.pack(">HIHIHI", _ENABLE_PUSH, 0, _INITIAL_WINDOW, _WINDOW, _MAX_FRAME, _MAX_FRAME_BYTES)
        self._send(_SETTINGS, 0, 0, settings)
        self._send(_WINDOW_UPDATE, 0, 0, _WINDOW.to_bytes(4, "big"))

    def connection_lost(self, exc: Exception | None) -> None:
        # With TLS 1.3, a node rejects a client certificate after the handshake.
        is_rejected = isinstance(exc, ssl.SSLError) and not self._has_settings
        message = f"the connection to {self._endpoint} broke: {exc or 'closed by the node'}"
        if hasattr(self, "_transport"):
            self.close(_untrusted(message) if is_rejected else UnreachableError(message))

    def pause_writing(self) -> None:
        self._is_paused = True

    def resume_writing(self) -> None:
        self._is_paused = False
        self._flush_all()

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._buffer[self._filled :]

    def buffer_updated(self, nbytes: int) -> None:
        self._active_at = running_time()
        start, filled = 0, self._filled + nbytes
        if not self._has_settings and filled > 3 and self._buffer[3] != _SETTINGS:
            not_grpc = "the port does not serve gRPC; use the node's client listener (7401 by default)"
            self.close(_untrusted(f"{self._endpoint}: {_TLS_REQUIRED if self._buffer[0] == 21 else not_grpc}"))
        while filled - start >= _FRAME_HEADER.size and not self._error:
            head, flags, stream_id = _FRAME_HEADER.unpack_from(self._buffer, start)
            end = start + _FRAME_HEADER.size + (head >> 8)
            try:
                if head >> 8 > _MAX_FRAME_BYTES:
                    raise ValueError("it is too large")
                if end > filled:
                    break
                self._on_frame(head & 0xFF, flags, stream_id & 0x7FFFFFFF, self._buffer[start + 9 : end])
            except (ValueError, IndexError, struct.error, hpack.HPACKError) as error:
                self.close(protocol_error(f"invalid HTTP/2 frame from {self._endpoint}: {error}"))
            start = end
        self._filled = 0 if self._error else filled - start
        self._buffer[: self._filled] = self._buffer[start : start + self._filled]

    def _on_frame(self, kind: int, flags: int, stream_id: int, payload: memoryview) -> None:
        stream = self._streams.get(stream_id)
        if kind == _DATA:
            self._received = self._replenish(0, self._received + len(payload))
            if stream:
                stream.received = self._replenish(stream_id, stream.received + len(payload))
        if kind in (_DATA, _HEADERS) and flags & _PADDED:
            payload = payload[1 : len(payload) - payload[0]]

        if kind == _DATA and stream:
            stream.call.feed(payload)
            if flags & _END_STREAM:
                stream.call.end()
        elif kind in (_HEADERS, _CONTINUATION):
            if kind == _HEADERS:
                self._header_block, self._header_flags = b"", flags
            self._header_block += payload[5:] if kind == _HEADERS and flags & _PRIORITY else payload
            if flags & _END_HEADERS:
                self._on_headers(stream_id, stream)
        elif kind == _RST_STREAM and stream:
            del self._streams[stream_id]
            stream.call.end(UnreachableError(f"{self._endpoint} reset the call"))
        elif kind == _WINDOW_UPDATE:
            if not stream_id:
                self._send_window += int.from_bytes(payload, "big")
            elif stream:
                stream.send_window += int.from_bytes(payload, "big")
            self._flush_all()
        elif kind == _SETTINGS and not flags & _ACK:
            self._on_settings(dict(struct.iter_unpack(">HI", payload)))
        elif kind == _PING and not flags & _ACK:
            self._send(_PING, _ACK, 0, bytes(payload))
        elif kind == _GOAWAY:
            self._on_goaway(*struct.unpack_from(">II", payload))

    def _replenish(self, stream_id: int, received: int) -> int:
        """Returns the number of received bytes that are still missing from the window."""
        if received < _WINDOW // 4:
            return received
        self._send(_WINDOW_UPDATE, 0, stream_id, received.to_bytes(4, "big"))
        return 0

    def _on_headers(self, stream_id: int, stream: _Stream | None) -> None:
        # The headers of a cancelled call also update the decoder's table.
        headers = cast(dict[str, str], dict(self._decoder.decode(self._header_block)))
        if stream:
            error = self._metadata.error_of(stream.headers, headers)
            if self._header_flags & _END_STREAM and stream.has_sent_all:
                # Both sides have ended the stream, so it needs no reset.
                del self._streams[stream_id]
            if error or self._header_flags & _END_STREAM:
                stream.call.end(error)

    def _on_settings(self, settings: dict[int, int]) -> None:
        previous_window = self._settings[_INITIAL_WINDOW]
        self._settings |= settings
        self._has_settings = True
        self._handshake.set()
        if _TABLE_SIZE in settings:
            self._encoder.header_table_size = min(settings[_TABLE_SIZE], 4096)
        for stream in self._streams.values():
            stream.send_window += self._settings[_INITIAL_WINDOW] - previous_window
        self._send(_SETTINGS, _ACK, 0)
        self._flush_all()

    def _on_goaway(self, last_id: int, code: int) -> None:
        self._is_draining = True
        if code == _INADEQUATE_SECURITY:
            self.close(_untrusted(f"{self._endpoint}: {_TLS_REQUIRED}"))
        for stream_id, stream in list(self._streams.items()):
            if stream_id > last_id:
                stream.call.end(UnreachableError(f"{self._endpoint} is closing the connection"))
        if not self._streams:
            self.close()
