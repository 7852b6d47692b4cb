"""A TCP proxy between one client and one node, which can drop responses and cut connections."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from urllib.parse import urlsplit


class Proxy:
    def __init__(self, target: str) -> None:
        self.target = urlsplit(target)
        self.endpoint = ""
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
        responses, node = await asyncio.open_connection(self.target.hostname, self.target.port)
        self.writers.add(node)
        await asyncio.gather(self.copy(requests, node, False), self.copy(responses, client, True))

    async def copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, is_response: bool) -> None:
        with contextlib.suppress(ConnectionError), contextlib.closing(writer):
            while data := await reader.read(1 << 16):
                if not (is_response and self.drops_responses):
                    writer.write(data)
                    await writer.drain()


@contextlib.asynccontextmanager
async def start_proxy(target: str) -> AsyncIterator[Proxy]:
    proxy = Proxy(target)
    server = proxy.listener = await asyncio.start_server(proxy.serve, "127.0.0.1", 0)
    proxy.endpoint = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    try:
        yield proxy
    finally:
        server.close()
        proxy.cut_connections()
