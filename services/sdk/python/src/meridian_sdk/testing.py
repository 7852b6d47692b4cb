"""An in-memory cluster, for the unit tests of an application."""

from collections.abc import Callable

from ._credentials import Credentials
from ._fake import FakeConnection, FakeNode
from ._settings import Endpoint, Resolved
from .client import AsyncClient, Client
from .events import Event


class FakeCluster:
    """A cluster without a network or a disk. Its clients are ordinary clients, so the code under test needs no changes.

    It has streams, groups, queues and a schema registry, in one region. It retries jobs at once, and has no timeouts,
    permissions, retention, contracts, latest-by-key reads, queue ordering or compatibility checks. Idempotency keys
    never expire, and filters need `define_filter`.
    """

    def __init__(self, streams: dict[str, int] | None = None) -> None:
        """`streams` maps the name of each initial stream to its number of partitions."""
        self._node = FakeNode()
        for name, partitions in (streams or {}).items():
            self._node.create(name, partitions)

    def async_client(self) -> AsyncClient:
        """Returns a new asyncio client of this cluster."""
        client = AsyncClient.__new__(AsyncClient)
        client._start(Resolved([(Endpoint("fake.invalid", 0, False), "fake")], Credentials(), ""), self._connect, 30)
        return client

    def client(self) -> Client:
        """Returns a new blocking client of this cluster."""
        client = Client.__new__(Client)
        client._wrap(self.async_client())
        return client

    def events(self, stream: str) -> list[Event[bytes]]:
        """Returns the events that a stream stores, partition by partition."""
        with self.client() as client:
            return sorted(client.consumer(stream, until_caught_up=True), key=lambda event: (event.lane, event.offset))

    def fail_publishes(self, reason: str | None) -> None:
        """Rejects all events with a `Reason`, until it is called with None."""
        self._node.publish_failure = reason

    def define_filter(self, expression: str, matches: Callable[[Event[bytes]], object]) -> None:
        """Sets the function that stands in for a filter expression, because this cluster does not interpret CEL.

        An exception means that the filter cannot be evaluated on the event. The function must not use the cluster.
        """
        self._node.filters[expression] = matches

    def trim(self, stream: str) -> None:
        """Deletes a stream's events, as retention would. Consumers that have not fetched them get a gap."""
        self._node.trim(stream)

    async def _connect(self, _: Endpoint) -> FakeConnection:
        return FakeConnection(self._node)
