"""Selects the node for each call, and backs off from nodes that fail."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field

from ._clock import running_time
from ._grpc import Connection, InterruptionError
from ._settings import Endpoint
from .errors import MeridianError, is_transport_error
from .reasons import Reason

_MIN_BACKOFF, _MAX_BACKOFF = 0.25, 4.0
# Seconds for which interruptions do not count as failures. One reload of a proxy can interrupt several calls.
_INTERRUPTION_GRACE = 0.25


@dataclass(eq=False)
class Node:
    endpoint: Endpoint
    # None until it is known.
    region: str | None
    id: int = 0
    # Shared by unary calls. Publishers and consumers have their own connections, to avoid head-of-line blocking.
    connections: list[Connection] = field(default_factory=list)
    connecting: asyncio.Task[MeridianError | None] | None = field(default=None, repr=False)
    backoff_until: float = 0
    failures: int = 0
    # Time of the first interruption since the last success.
    interrupted_at: float | None = None
    # Set if the last failure was a TLS or protocol mismatch, which a retry does not fix.
    trust_error: MeridianError | None = None

    def disconnect(self) -> None:
        while self.connections:
            self.connections.pop().close()


class Nodes:
    def __init__(self, nodes: list[Node]) -> None:
        self.all = nodes
        self.names = ", ".join(str(node.endpoint) for node in nodes)
        self._current = nodes[0]
        self._has_connected = False

    def may_reach(self, region: str) -> bool:
        return any(node.region in (region, None) for node in self.all)

    def fallback_source(self, node: Node) -> str:
        """Returns the address of the first endpoint, unless the node is known to be in that endpoint's region."""
        first = self.all[0]
        return "" if node is first or (first.region and first.region == node.region) else first.endpoint.address

    def pick(self, region: str | None = None) -> Node:
        """Returns the same node until it fails. With a region, returns a node that is or may be in that region."""
        if region is None or not self.may_reach(region):
            self._current = self._choose(self._current, lambda _: True)
            return self._current
        start = next((node for node in (self._current, *self.all) if node.region == region), self._current)
        return self._choose(start, lambda node: node.region in (region, None))

    def _choose(self, start: Node, is_eligible: Callable[[Node], bool]) -> Node:
        """Returns the first healthy node from `start` on, preferably in its region, or else the next to recover."""
        index, now = self.all.index(start), running_time()
        ring = filter(is_eligible, self.all[index:] + self.all[:index])
        return min(ring, key=lambda node: (max(node.backoff_until, now), node.region != start.region))

    def record_success(self, node: Node) -> None:
        node.backoff_until, node.failures, node.trust_error, node.interrupted_at = 0, 0, None, None
        self._has_connected = True

    def record_failure(self, node: Node, error: MeridianError) -> None:
        if isinstance(error, InterruptionError) and not node.failures:
            node.interrupted_at = node.interrupted_at or running_time()
            if running_time() - node.interrupted_at < _INTERRUPTION_GRACE:
                return
        if is_transport_error(error) or error.reason == Reason.NOT_READY:
            node.backoff_until = running_time() + min(_MIN_BACKOFF * 2 ** min(node.failures, 8), _MAX_BACKOFF)
            node.failures += 1
            node.trust_error = error if error.reason == Reason.UNTRUSTED else None
        elif error.reason in (Reason.QUOTA_EXCEEDED, Reason.UNAUTHENTICATED):
            pass  # Every node would give the same answer.
        elif node is self._current:
            self._current = self._choose(node, lambda other: other is not node or len(self.all) == 1)
        else:
            node.backoff_until = running_time() + _MIN_BACKOFF

    def trust_error(self) -> MeridianError | None:
        """Returns the mismatch if every node has one. After any response, it may be a certificate rotation instead."""
        is_final = not self._has_connected and all(node.trust_error for node in self.all)
        return self.all[0].trust_error if is_final else None
