"""Finds a node in the client's zone for its subscriptions.

The node is always dialled at its advertised address, because a configured endpoint may be a load balancer. It is not in
the node list, so it affects neither other calls nor failover.
"""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress
from typing import TYPE_CHECKING

from . import proto
from ._clock import running_time
from ._nodes import Node
from ._runtime import log
from ._settings import parse_endpoint
from .errors import MeridianError
from .reasons import Reason

if TYPE_CHECKING:
    from ._cluster import Cluster

# Seconds until the next lookup, after a lookup has found nothing or the node has failed.
_LOOKUP_INTERVAL = 10.0
# Seconds for which subscriptions wait for the first lookup before they start on another node.
_FIRST_LOOKUP_WAIT = 1.0


class ZoneLocator:
    def __init__(self, cluster: Cluster, zone: str) -> None:
        self._cluster, self._zone = cluster, zone
        self._node: Node | None = None
        self._lookup: asyncio.Task[None] | None = None
        self._next_lookup_at = self._wait_until = float("-inf")

    def node(self) -> Node | None:
        """Returns the node if one is known. Otherwise starts a lookup in the background, if one is due."""
        if self._zone and not self._node and running_time() >= self._next_lookup_at:
            if is_first := not self._lookup:
                self._wait_until = running_time() + _FIRST_LOOKUP_WAIT
            self._next_lookup_at, self._lookup = float("inf"), self._cluster.io.spawn(self._look_up(is_first))
        return self._node

    async def wait_for_first_lookup(self) -> None:
        if not self.node() and self._lookup and (timeout := self._wait_until - running_time()) > 0:
            await asyncio.wait([self._lookup], timeout=timeout)

    def record_failure(self, node: Node, error: MeridianError) -> None:
        if node is self._node and error.reason != Reason.UNAUTHENTICATED:
            self._node, self._next_lookup_at = None, running_time() + _LOOKUP_INTERVAL

    def close(self) -> None:
        if self._lookup:
            self._lookup.cancel()

    async def _look_up(self, is_first: bool) -> None:
        with suppress(MeridianError):
            self._node = await self._find_node()
        self._next_lookup_at = running_time() + _LOOKUP_INTERVAL
        if is_first and not self._node:
            log.warning("no node in zone %s is reachable; reading from any zone until one is", self._zone)

    async def _find_node(self) -> Node | None:
        topology = await self._cluster.call(proto.GetTopologyRequest())
        # Inherit TLS, so that a key meant for TLS is never sent in plaintext.
        is_tls = self._cluster.nodes.pick().endpoint.is_tls
        # Spread the zone's clients over its nodes.
        for row in random.sample(list(topology.nodes), len(topology.nodes)):
            is_dead = row.HasField("live") and not row.live
            if (row.region, row.zone) == (topology.region, self._zone) and not is_dead and not row.draining:
                with suppress(MeridianError):
                    node = Node(parse_endpoint(row.endpoint.split("://")[-1], is_tls), row.region, row.id)
                    if await self._cluster.probe(node, topology.cluster_uuid):
                        return node
        return None
