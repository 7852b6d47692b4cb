"""Connects to a node, directly or through the HTTP proxy in `https_proxy`."""

import asyncio
import base64
import ipaddress
import os
import socket
import ssl
from collections.abc import Mapping
from contextlib import suppress
from urllib.parse import unquote_to_bytes, urlsplit

from ._grpc import InterruptionError, Metadata
from ._http2 import CONNECT_TIMEOUT, Http2Connection, untrusted
from ._runtime import IoThread
from ._settings import Endpoint, is_loopback
from ._threads import unpatched
from .errors import MeridianError, UnreachableError
from .reasons import Reason

# Seconds for which only the direct connection is tried. The variable may be meant for other hosts.
_TUNNEL_DELAY = 1.0
_MAX_PROXY_RESPONSE_BYTES = 16 << 10


def proxy_for(endpoint: Endpoint, env: Mapping[str, str]) -> str:
    """Returns the URL of the proxy for an endpoint, or an empty string."""
    url = env.get("https_proxy", env.get("HTTPS_PROXY", "")).strip()
    exceptions = env.get("no_proxy", env.get("NO_PROXY", "")).lower().replace(",", " ").split()
    is_direct = is_loopback(endpoint.host) or any(_matches(endpoint, pattern) for pattern in exceptions)
    return "" if is_direct else url


def _matches(endpoint: Endpoint, pattern: str) -> bool:
    """Whether an entry of `no_proxy`, which is `*`, a network or a domain with an optional port, covers an endpoint."""
    if pattern in ("*", endpoint.address):
        return True
    try:
        address = ipaddress.ip_address(endpoint.host)
    except ValueError:
        return any(f".{name}".endswith("." + pattern.lstrip("*.")) for name in (endpoint.host, endpoint.address))
    with suppress(ValueError):
        return address in ipaddress.ip_network(pattern.strip("[]"), strict=False)
    return False


async def connect(io: IoThread, endpoint: Endpoint, metadata: Metadata) -> Http2Connection:
    if metadata.authenticator.tokens:
        await metadata.authenticator.tokens.start()
    if not (proxy := proxy_for(endpoint, os.environ)):
        return await _connect_via(io, endpoint, metadata, "")
    attempts, winner = [io.spawn(_connect_via(io, endpoint, metadata, ""))], None

    def close_unless_winner(attempt: asyncio.Task[Http2Connection]) -> None:
        if not attempt.cancelled() and not attempt.exception() and attempt.result() is not winner:
            attempt.result().close()

    try:
        await asyncio.wait(attempts, timeout=_TUNNEL_DELAY)
        if not attempts[0].done() or attempts[0].exception():
            attempts.append(io.spawn(_connect_via(io, endpoint, metadata, proxy)))
        errors: dict[asyncio.Task[Http2Connection], MeridianError] = {}
        while pending := [each for each in attempts if each not in errors]:
            for attempt in (await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED))[0]:
                try:
                    return (winner := attempt.result())
                except MeridianError as error:
                    errors[attempt] = error
        direct, tunnel = (errors[each] for each in attempts)
        message = f"{direct.message}; through https_proxy: {tunnel.message}"
        if Reason.UNTRUSTED in (direct.reason, tunnel.reason):
            raise untrusted(message)
        raise (InterruptionError if InterruptionError in map(type, (direct, tunnel)) else UnreachableError)(message)
    finally:
        for attempt in attempts:
            attempt.cancel()
            attempt.add_done_callback(close_unless_winner)


async def _connect_via(io: IoThread, endpoint: Endpoint, metadata: Metadata, proxy: str) -> Http2Connection:
    connection = Http2Connection(io, endpoint, metadata)
    try:
        stream = await (_open_tunnel(io, endpoint, proxy) if proxy else _open_socket(io, endpoint.host, endpoint.port))
        await io.loop.create_connection(
            lambda: connection,
            sock=stream,
            ssl=metadata.authenticator.tls() if endpoint.is_tls else None,
            server_hostname=endpoint.host if endpoint.is_tls else None,
            ssl_handshake_timeout=CONNECT_TIMEOUT if endpoint.is_tls else None,
        )
        await connection.handshake()
    except ssl.SSLError as error:
        raise untrusted(f"the TLS handshake with {endpoint} failed: {error}") from None
    except ConnectionResetError, BrokenPipeError:
        raise InterruptionError(f"cannot connect to {endpoint}: the peer closed the connection") from None
    except OSError as error:
        raise UnreachableError(f"cannot connect to {endpoint}: {str(error) or 'timed out'}") from None
    return connection


async def _open_socket(io: IoThread, host: str, port: int) -> socket.socket:
    failure: BaseException = OSError(f"{host} has no address")
    native_socket: type[socket.socket] = unpatched("socket", "socket")
    for family, kind, protocol, _, address in await io.loop.getaddrinfo(host, port, type=socket.SOCK_STREAM):
        stream: socket.socket | None = None
        try:
            io.sockets.add(stream := native_socket(family, kind, protocol))
            stream.setblocking(False)
            await asyncio.wait_for(io.loop.sock_connect(stream, address), CONNECT_TIMEOUT)
            return stream
        except BaseException as error:
            if stream:
                stream.close()
            if not isinstance(failure := error, OSError):
                raise
    raise failure


async def _open_tunnel(io: IoThread, endpoint: Endpoint, proxy: str) -> socket.socket:
    """Errors never contain the proxy's URL, which may have a password."""
    try:
        url = urlsplit(proxy if "://" in proxy else f"http://{proxy}")
        host, port = (url.hostname or "").encode("idna").decode(), url.port or 80
        if url.scheme != "http" or not host:
            raise ValueError
    except ValueError:
        raise OSError("invalid proxy URL: expected http://[USER:PASSWORD@]HOST:PORT") from None
    request = f"CONNECT {endpoint.address} HTTP/1.1\r\nHost: {endpoint.address}\r\n"
    if url.username is not None:
        credentials = base64.b64encode(unquote_to_bytes(f"{url.username}:{url.password or ''}"))
        request += f"Proxy-Authorization: Basic {credentials.decode()}\r\n"
    stream = await _open_socket(io, host, port)
    try:
        await io.loop.sock_sendall(stream, f"{request}\r\n".encode())
        status = await asyncio.wait_for(_read_status(io, stream), CONNECT_TIMEOUT)
        if not status.partition(" ")[2].startswith("2"):
            raise OSError(f"proxy {host}:{port} refused the tunnel: {status!r}")
    except BaseException:
        stream.close()
        raise
    return stream


async def _read_status(io: IoThread, stream: socket.socket) -> str:
    """Reads a response's head byte by byte, because the node's first frame may follow it. Returns the first line."""
    head = bytearray()
    while not head.endswith((b"\n\r\n", b"\n\n")):
        if len(head) > _MAX_PROXY_RESPONSE_BYTES or not (byte := await io.loop.sock_recv(stream, 1)):
            raise OSError("the proxy did not send an HTTP response")
        head += byte
    return head.splitlines()[0][:100].decode("latin-1")
