"""A client's state on the I/O thread: connections, node discovery, and calls with retries and failover."""

# `proto._Request` exists only for type checkers, so annotations must not be evaluated.
from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from contextlib import suppress

from google.protobuf.message import Message

from . import proto
from ._clock import NO_DEADLINE, Deadline, running_time
from ._grpc import Call, Connection
from ._nodes import Node, Nodes
from ._runtime import IoThread, Resource
from ._settings import Endpoint, Resolved, parse_endpoint
from ._tokens import TokenCache
from ._zone import ZoneLocator
from .errors import (
    ClosedError,
    MeridianError,
    SettingsError,
    UnreachableError,
    explain_unimplemented,
    is_transport_error,
)
from .reasons import Reason

ATTEMPT_TIMEOUT = 30.0
_PROBE_TIMEOUT = 5.0
_DISCOVERY_INTERVAL = 60.0
# Seconds for which publishers, consumers and workers retry by default.
PROGRESS_TIMEOUT = 120.0


def backoff(tries: int) -> float:
    """Returns an exponential delay with jitter, from 50 ms to 2 s."""
    return min(0.05 * 2.0 ** min(tries, 8), 2) * random.uniform(0.5, 1)


class Cluster(Resource):
    def __init__(
        self, io: IoThread, settings: Resolved, dial: Callable[[Endpoint], Awaitable[Connection]], retry_timeout: float
    ) -> None:
        self.io, self.retry_timeout, self._dial = io, retry_timeout, dial
        self.nodes = Nodes([Node(endpoint, region) for endpoint, region in settings.endpoints])
        self.zone = ZoneLocator(self, settings.zone)
        self.resources: set[Resource] = set()
        self.tokens: TokenCache | None = None
        self._tenant = settings.tenant
        self._is_closing = self._is_closed = False
        self._discoveries: dict[str | None, tuple[float, asyncio.Task[None]]] = {}
        io.clients.add(self)

    def check_open(self) -> None:
        self.io.check_process()
        if self._is_closed:
            raise ClosedError("the client is closed; create a new client")

    def add(self, resource: Resource) -> None:
        """Registers a resource that the client must shut down."""
        self.check_open()
        if self._is_closing:
            raise ClosedError("the client is closing; create a new client")
        self.resources.add(resource)

    def owns(self, other: Resource) -> bool:
        return other in self.resources

    async def shutdown(self, timeout: float | None) -> None:
        self._is_closing, results = True, []
        # Publishers close last, because running handlers may still use them.
        for closes_last in (False, True):
            resources = [each for each in list(self.resources) if each.closes_last == closes_last]
            results += await asyncio.gather(*(each.shutdown(timeout) for each in resources), return_exceptions=True)
        self._is_closed = True
        self.io.clients.discard(self)
        if self.tokens:
            self.tokens.close()
        self.zone.close()
        for _, task in self._discoveries.values():
            task.cancel()
        for node in self.nodes.all:
            node.disconnect()
        for error in filter(None, results):
            raise error

    async def authenticate(self, deadline: Deadline = NO_DEADLINE) -> proto.WhoAmIResponse:
        identity = await self.call(proto.WhoAmIRequest(), deadline)
        self._tenant = self._tenant or identity.tenant
        return identity

    async def tenant(self, deadline: Deadline = NO_DEADLINE) -> str:
        if not self._tenant and not (identity := await self.authenticate(deadline)).tenant:
            raise SettingsError(f"principal {identity.principal} has access to several tenants; set tenant")
        return self._tenant

    async def stream(self, name: str) -> proto.StreamRef:
        return proto.StreamRef(tenant=await self.tenant(), stream=name)

    async def connect(self, node: Node) -> Connection:
        """Opens a connection that the caller must close."""
        self.check_open()
        return await self._dial(node.endpoint)

    async def _connect_shared(self, node: Node) -> MeridianError | None:
        try:
            connection = await self.connect(node)
        except MeridianError as error:
            return error
        finally:
            node.connecting = None
        node.connections = [*(each for each in node.connections if not each.is_closed), connection]
        if self._is_closed:
            node.disconnect()
        return None

    async def attempt[M: Message](self, node: Node, request: proto._Request[M], timeout: float = ATTEMPT_TIMEOUT) -> M:
        """Makes one unary call to one node. Opens another connection if the others are at the peer's stream limit."""
        self.check_open()
        deadline = Deadline(timeout)
        timed_out = UnreachableError(f"{node.endpoint} did not respond within {timeout:.1f} s")
        while not (connection := next((each for each in node.connections if each.is_usable), None)):
            connecting = node.connecting = node.connecting or self.io.spawn(self._connect_shared(node))
            await asyncio.wait([connecting], timeout=deadline.left)
            if error := connecting.result() if connecting.done() else timed_out:
                raise error
        path, response_type = proto.METHODS[type(request)]
        call: Call[M] = await connection.open(path, response_type, self.nodes.fallback_source(node), deadline.left)
        timer = self.io.loop.call_later(deadline.limit(timeout), call.end, timed_out)
        try:
            call.send(request, is_last=True)
            response = await call.receive()
            while not call.error:
                await call.wakeup.wait()
            if not call.is_ok:
                raise call.error
            return response
        finally:
            timer.cancel()
            call.end(timed_out)

    async def call[M: Message](self, request: proto._Request[M], deadline: Deadline = NO_DEADLINE) -> M:
        return await self.retry(lambda node: self.attempt(node, request, deadline.limit(ATTEMPT_TIMEOUT)), deadline)

    async def retry[R](
        self,
        attempt: Callable[[Node], Awaitable[R]],
        deadline: Deadline = NO_DEADLINE,
        pick: Callable[[], Node] | None = None,
    ) -> R:
        """Repeats an attempt until it succeeds, fails permanently, or reaches the deadline or else `retry_timeout`."""
        retries = Retries(self, self.retry_timeout if deadline.timeout is None else float("inf"), pick)
        while True:
            node = retries.pick()
            try:
                result = await attempt(node)
            except MeridianError as error:
                await retries.pause(node, error, at_most=deadline.limit(30))
                if deadline.left == 0:
                    message = f"a request to {self.nodes.names} did not succeed within its timeout"
                    raise UnreachableError(f"{message} (last error: {error.reason}: {error.message})") from error
            else:
                retries.succeed(node)
                return result

    async def topology(self, node: Node) -> proto.GetTopologyResponse:
        """Asks a node for the topology, and records the regions of the known nodes."""
        topology = await self.attempt(node, proto.GetTopologyRequest(), _PROBE_TIMEOUT)
        node.id, node.region = topology.node, topology.region
        for row in topology.nodes:
            for other in self.nodes.all:
                if other.region is None and row.endpoint.rstrip("/").split("://")[-1] == other.endpoint.address:
                    other.id, other.region = row.id, row.region
        return topology

    async def check_filter(self, node: Node, expression: str, timeout: float = ATTEMPT_TIMEOUT) -> None:
        """Fails if a filter is invalid, or if the node would ignore it in a request for a group or queue."""
        try:
            await self.attempt(node, proto.CheckFilterRequest(filter=expression), timeout)
        except MeridianError as error:
            raise explain_unimplemented(error, "filters") from None

    async def region_of(self, node: Node) -> str:
        return (await self.topology(node)).region if node.region is None else node.region

    def record_success(self, node: Node) -> None:
        self.nodes.record_success(node)
        if self.tokens:
            self.tokens.on_success()
        if node not in self.nodes.all:
            return
        last = self._discoveries.get(node.region)
        if not self._is_closing and (not last or (running_time() - last[0] >= _DISCOVERY_INTERVAL and last[1].done())):
            self._discoveries[node.region] = running_time(), self.io.spawn(self._discover(node))

    async def _discover(self, known: Node) -> None:
        """Adds the other nodes of a node's region."""
        try:
            topology = await self.topology(known)
        except MeridianError:
            return
        for row in (row for row in topology.nodes if row.region == topology.region):
            with suppress(MeridianError):
                # Inherit TLS from the configured endpoint, so that a key meant for TLS is never sent in plaintext.
                node = Node(parse_endpoint(row.endpoint.split("://")[-1], known.endpoint.is_tls), row.region, row.id)
                # Another discovery can add the node during the probe.
                if not self._knows(node) and await self.probe(node, topology.cluster_uuid) and not self._knows(node):
                    self.nodes.all.append(node)

    def _knows(self, node: Node) -> bool:
        return any(other.id == node.id or other.endpoint == node.endpoint for other in self.nodes.all)

    async def probe(self, node: Node, cluster_uuid: str) -> bool:
        try:
            # Behind a port mapping or a load balancer, the advertised address may lead elsewhere.
            answer = await self.attempt(node, proto.GetTopologyRequest(), _PROBE_TIMEOUT)
            return (answer.node, answer.cluster_uuid) == (node.id, cluster_uuid)
        finally:
            node.disconnect()


class Retries:
    """Tracks the consecutive failures of one operation, and waits between its attempts."""

    def __init__(self, cluster: Cluster, timeout: float, pick: Callable[[], Node] | None = None) -> None:
        self._cluster, self._timeout = cluster, timeout
        self.pick = pick or cluster.nodes.pick
        self._tries = 0
        self._failing_since: float | None = None

    @property
    def failing_for(self) -> float:
        return 0 if self._failing_since is None else running_time() - self._failing_since

    def succeed(self, node: Node) -> None:
        self._cluster.record_success(node)
        self._tries, self._failing_since = 0, None

    async def pause(self, node: Node, error: MeridianError, retry: bool = False, at_most: float = 30) -> None:
        """Waits before the next attempt, or raises the final error. `retry` also allows an error that is permanent."""
        self._cluster.check_open()
        if not (retry or error.is_retryable):
            raise error
        nodes = self._cluster.nodes
        nodes.record_failure(node, error)
        self._cluster.zone.record_failure(node, error)
        if trust_error := nodes.trust_error():
            raise trust_error
        if self._failing_since is None:
            self._failing_since = running_time()
        if (waited := self.failing_for) >= self._timeout:
            if not error.is_retryable or error.reason == Reason.UNAUTHENTICATED:
                raise error
            message = f"a request to {nodes.names} failed after retrying for {waited:.1f} s"
            raise UnreachableError(f"{message} (last error: {error.reason}: {error.message})") from error
        self._tries += 1
        if not is_transport_error(error) or self.pick() is node or self.pick().backoff_until > running_time():
            await asyncio.sleep(min(max(error.retry_after, backoff(self._tries - 1)), self._timeout - waited, at_most))
