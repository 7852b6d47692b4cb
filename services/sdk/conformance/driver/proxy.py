"""A TCP proxy between one client and one node, which can delay or drop responses and cut connections."""

import asyncio
import base64
import contextlib
import socket
from collections.abc import AsyncIterator, Iterator
from urllib.parse import urlsplit

TUNNEL_CREDENTIALS = "tester:secret"
# HTTP/2 frames: empty SETTINGS, and a GOAWAY without an error, which says that no call was processed.
GOAWAY = bytes.fromhex("000000 04 00 00000000  000008 07 00 00000000 00000000 00000000")


class Proxy:
    """With `is_tunnel`, it expects an HTTP CONNECT request, and connects to `target` whatever the request names."""

    def __init__(self, target: str, is_tunnel: bool) -> None:
        self.target, self.is_tunnel = urlsplit(target), is_tunnel
        self.tunnel_targets: list[str] = []
        self.response_delay = 0.0
        self.endpoint = ""
        self.next_dismissal: bytes | None = None
        """If set, the next connection gets only these bytes, and is then closed."""
        self.drops_responses = False
        self.is_down = False
        self.refused_connections = 0
        self.writers: set[asyncio.StreamWriter] = set()
        self.listener: asyncio.Server

    def cut_connections(self) -> None:
        for writer in self.writers:
            writer.transport.abort()
        self.writers.clear()

    async def serve(self, requests: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        if self.is_down:
            self.refused_connections += 1
            client.transport.abort()
            return
        self.writers.add(client)
        if self.next_dismissal is not None:
            client.write(self.next_dismissal)
            self.next_dismissal = None
            client.write_eof()
            return
        if self.is_tunnel and not await self.accept_tunnel(requests, client):
            client.close()
            return
        responses, node = await asyncio.open_connection(self.target.hostname, self.target.port)
        self.writers.add(node)
        await asyncio.gather(self.copy(requests, node, False), self.copy(responses, client, True))

    async def accept_tunnel(self, requests: asyncio.StreamReader, client: asyncio.StreamWriter) -> bool:
        try:
            head = await requests.readuntil(b"\r\n\r\n")
        except asyncio.IncompleteReadError, ConnectionError:
            return False
        if not head.startswith(b"CONNECT ") or b"Basic " + base64.b64encode(TUNNEL_CREDENTIALS.encode()) not in head:
            client.write(b"HTTP/1.1 407 Proxy Authentication Required\r\nContent-Length: 0\r\n\r\n")
            return False
        self.tunnel_targets.append(head.split()[1].decode())
        client.write(b"HTTP/1.1 200 OK\r\n\r\n")
        return True

    async def copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, is_response: bool) -> None:
        with contextlib.suppress(ConnectionError), contextlib.closing(writer):
            while data := await reader.read(1 << 16):
                if is_response and self.response_delay:
                    await asyncio.sleep(self.response_delay)
                if not (is_response and self.drops_responses):
                    writer.write(data)
                    await writer.drain()


@contextlib.contextmanager
def reserve_port() -> Iterator[int]:
    """Yields a loopback port that refuses connections, until a server with SO_REUSEADDR listens on it."""
    with socket.socket() as reservation:
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("127.0.0.1", 0))
        yield reservation.getsockname()[1]


@contextlib.asynccontextmanager
async def start_proxy(target: str, *, is_tunnel: bool = False) -> AsyncIterator[Proxy]:
    proxy = Proxy(target, is_tunnel)
    server = proxy.listener = await asyncio.start_server(proxy.serve, "127.0.0.1", 0)
    proxy.endpoint = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    try:
        yield proxy
    finally:
        server.close()
        proxy.cut_connections()
