"""The client, which creates publishers, consumers and workers, and administers streams."""

# `proto._Request` exists only for type checkers, so annotations must not be evaluated.
from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any, Unpack

from google.protobuf.message import Message

from . import _dial, proto
from ._clock import Deadline
from ._cluster import ATTEMPT_TIMEOUT, Cluster, backoff
from ._credentials import Authenticator
from ._grpc import Connection, Metadata
from ._handle import AsyncHandle, BlockingHandle, blocking, deadline_after
from ._leases import WorkerConfig
from ._membership import GroupConfig, Membership
from ._nodes import Node
from ._reader import ReaderConfig, Start
from ._runtime import Waiter, drive, io_thread
from ._sender import PublisherConfig
from ._settings import Endpoint, Resolved, Settings, resolve
from ._threads import Future
from .consumer import AsyncConsumer, Consumer, ConsumerConfig, ConsumerOptions
from .errors import MeridianError, SettingsError, check_range
from .events import Ack, lane_message
from .group import AsyncGroupConsumer, GroupConsumer, GroupOptions, event_deadline
from .publisher import AsyncPublisher, Data, Publisher, PublisherOptions
from .reasons import Reason
from .schemas import Schema
from .worker import AsyncQueueWorker, QueueWorker, WorkerOptions

# A node may learn of a stream that another instance has created only after a moment.
_ENSURE_TRIES = 8
# Feature level of release 0.3.0, which added regions, priorities and homes to streams.
_PLACEMENT_FEATURE_LEVEL = 13


def _settings[M: Message](message_type: type[M], /, **settings: Any) -> M:
    """Builds the settings of a stream or queue from keyword arguments."""
    descriptor: Any = message_type.DESCRIPTOR
    try:
        return message_type(**settings)
    except ValueError as error:
        fields = ", ".join(field.name for field in descriptor.fields)
        raise SettingsError(f"invalid {descriptor.name}: {str(error).rstrip('.')}; the settings are {fields}") from None


class AsyncClient(AsyncHandle):
    """A connection to a cluster, for asyncio. Closing it also closes its publishers, consumers and workers.

    `endpoints` lists nodes as `https://HOST:PORT`, nearest region first. The client discovers the other nodes of these
    regions. It connects on entering a `with` statement, or else on its first call.

    An administration call's `timeout` is in seconds, and includes its retries. It then raises `UnreachableError`.
    """

    def __init__(self, endpoints: str | Sequence[str] | None = None, **settings: Unpack[Settings]) -> None:
        resolved = resolve(endpoints, settings, os.environ)
        check_range("retry_timeout", retry_timeout := settings.get("retry_timeout", 30), 0, float("inf"))
        uses_tls = any(endpoint.is_tls for endpoint, _ in resolved.endpoints)
        metadata = Metadata(Authenticator(resolved.credentials, uses_tls))
        self._start(resolved, lambda endpoint: _dial.connect(io_thread(), endpoint, metadata), retry_timeout)
        self._cluster.tokens = metadata.authenticator.tokens
        self._bind_token_source()

    def _start(self, settings: Resolved, dial: Callable[[Endpoint], Awaitable[Connection]], timeout: float) -> None:
        self._waiter = Waiter(io_thread(), is_blocking=False)
        self._resource = self._cluster = Cluster(self._waiter.io, settings, dial, timeout)

    def _bind_token_source(self) -> None:
        """Makes an async token source run on the caller's event loop. A blocking client would block that loop."""
        if self._cluster.tokens:
            with suppress(RuntimeError):
                self._cluster.tokens.loop = None if self._waiter.is_blocking else asyncio.get_running_loop()

    async def _open(self) -> None:
        self._bind_token_source()
        await self._waiter.run(self._cluster.authenticate())

    async def close(self, timeout: float | None = None) -> None:
        """Closes the client's consumers, workers and publishers, in at most `timeout` seconds. Idempotent."""
        if self._waiter.io.is_inherited:
            return
        self._check_may_wait()
        deadline = Deadline(timeout)
        members = [each.reader for each in list(self._cluster.resources) if isinstance(each, Membership)]
        for member in members:
            member.stop()
        try:
            waiting = event_deadline(timeout)
            for member in members:
                await member._on_client_closing(waiting)
        finally:
            await super().close(deadline.left)

    def publisher[V = Data](
        self, stream: str, *, schema: Schema[V] | None = None, **options: Unpack[PublisherOptions]
    ) -> AsyncPublisher[V]:
        """Creates a publisher. Keep it for many events."""
        return AsyncPublisher(self._cluster, self._waiter, stream, schema, PublisherConfig(**options))

    def consumer[T = bytes](
        self, stream: str, *, schema: Schema[T] | None = None, **options: Unpack[ConsumerOptions]
    ) -> AsyncConsumer[T]:
        """Creates a consumer of the whole stream."""
        return AsyncConsumer(self._cluster, self._waiter, stream, schema, ConsumerConfig(**options))

    def group_consumer[T = bytes](
        self, stream: str, group: str, *, schema: Schema[T] | None = None, **options: Unpack[GroupOptions]
    ) -> AsyncGroupConsumer[T]:
        """Creates a member of a consumer group. The first member creates the group."""
        return AsyncGroupConsumer(self._cluster, self._waiter, stream, schema, group, GroupConfig(**options))

    def queue_worker[T = bytes](
        self, stream: str, queue: str, *, schema: Schema[T] | None = None, **options: Unpack[WorkerOptions]
    ) -> AsyncQueueWorker[T]:
        """Creates a worker of a queue."""
        return AsyncQueueWorker(self._cluster, self._waiter, stream, schema, queue, WorkerConfig(**options))

    async def call[M: Message](self, request: proto._Request[M], *, timeout: float | None = None) -> M:
        """Makes the gRPC call that takes this message from `proto`, with retries and the client's tenant."""
        if type(request) not in proto.METHODS:
            raise TypeError(f"invalid request: expected a request from meridian_sdk.proto, got {type(request)}")
        deadline = deadline_after(timeout)
        copy = request.FromString(request.SerializeToString())
        stream = getattr(copy, "stream", None)
        scope: Any = stream if isinstance(stream, proto.StreamRef) else copy
        if getattr(scope, "tenant", None) == "":
            scope.tenant = await self._waiter.run(self._cluster.tenant(deadline))
        return await self._waiter.run(self._cluster.call(copy, deadline))

    async def _check_placement_supported(self, name: str, settings: proto.StreamSettings, deadline: Deadline) -> None:
        """Fails if the settings have regions, a priority or a home, and an older node might ignore them."""
        has_priority = settings.priority in (proto.STREAM_PRIORITY_LOW, proto.STREAM_PRIORITY_HIGH)
        if not (settings.regions.names or has_priority or settings.HasField("home")):
            return
        topology = await self.call(proto.GetTopologyRequest(), timeout=deadline.left)
        if topology.supported_feature_level < _PLACEMENT_FEATURE_LEVEL:
            message = f"cannot set the regions, priority or home of stream {name}: a node is older than release 0.3.0"
            raise MeridianError(Reason.VERSION_UNSUPPORTED, f"{message}; upgrade all nodes")

    async def create_stream(
        self, /, name: str, partitions: int = 1, *, timeout: float | None = None, **settings: Any
    ) -> proto.Stream:
        """Creates a stream, unless it exists with the same settings: the fields of `proto.StreamSettings`."""
        wanted = _settings(proto.StreamSettings, partitions=partitions, **settings)
        request = proto.CreateStreamRequest(stream=proto.StreamRef(stream=name), settings=wanted)
        deadline = deadline_after(timeout)
        await self._check_placement_supported(name, wanted, deadline)
        response = await self.call(request, timeout=deadline.left)
        if wanted.HasField("home") and not response.stream.HasField("home"):
            message = f"stream {name} has no home, because a node older than release 0.3.0 ignored it"
            raise MeridianError(Reason.VERSION_UNSUPPORTED, f"{message}; upgrade all nodes, then recreate the stream")
        return response.stream

    async def ensure_stream(
        self, /, name: str, partitions: int = 1, *, timeout: float | None = None, **settings: Any
    ) -> proto.Stream:
        """Returns a stream whatever its settings are, and creates it with these if it is missing. For start-up code."""
        # A misspelt setting also fails if the stream exists.
        _settings(proto.StreamSettings, partitions=partitions, **settings)
        deadline, tries = deadline_after(timeout), 0
        while True:
            try:
                return await self.get_stream(name, timeout=deadline.left)
            except MeridianError as error:
                if error.reason != Reason.STREAM_NOT_FOUND:
                    raise
            try:
                return await self.create_stream(name, partitions, timeout=deadline.left, **settings)
            except MeridianError as error:
                if error.reason != Reason.STREAM_EXISTS or (tries := tries + 1) == _ENSURE_TRIES:
                    raise
            await self._waiter.wait(Future(), deadline.limit(backoff(tries - 1)))

    async def get_stream(self, name: str, *, timeout: float | None = None) -> proto.Stream:
        """Returns a stream and its settings."""
        return (await self.call(proto.GetStreamRequest(stream=proto.StreamRef(stream=name)), timeout=timeout)).stream

    async def list_streams(self, *, timeout: float | None = None) -> list[proto.Stream]:
        """Returns the tenant's streams that the principal may view."""
        deadline = deadline_after(timeout)
        pages = [await self.call(proto.ListStreamsRequest(), timeout=timeout)]
        while token := pages[-1].next_page_token:
            pages.append(await self.call(proto.ListStreamsRequest(page_token=token), timeout=deadline.left))
        return [stream for page in pages for stream in page.streams]

    async def update_stream(self, /, name: str, *, timeout: float | None = None, **settings: Any) -> proto.Stream:
        """Changes the given fields of `proto.StreamSettings`, and keeps the others. None clears a field."""
        deadline = deadline_after(timeout)
        changes, stream = _settings(proto.StreamSettings, **settings), await self.get_stream(name, timeout=timeout)
        await self._check_placement_supported(name, changes, deadline)
        # An unset home is kept. The current one would be rejected if it moves before the update arrives.
        for field in (*settings, "home"):
            stream.settings.ClearField(field)
        stream.settings.MergeFrom(changes)
        request = proto.UpdateStreamRequest(
            stream=stream.name, settings=stream.settings, expected_version=stream.version
        )
        request.has_min_regions = "min_regions" in settings
        request.has_region_retention = "region_retention" in settings
        return (await self.call(request, timeout=deadline.left)).stream

    async def delete_stream(self, name: str, *, timeout: float | None = None) -> None:
        """Deletes a stream with its events, groups and queues."""
        deadline = deadline_after(timeout)
        stream = await self.get_stream(name, timeout=timeout)
        request = proto.DeleteStreamRequest(stream=stream.name, stream_id=stream.id)

        async def attempt(node: Node) -> None:
            try:
                await self._cluster.attempt(node, request, deadline.limit(ATTEMPT_TIMEOUT))
            except MeridianError as error:
                # An earlier attempt may have succeeded without a response.
                if error.reason not in (Reason.STREAM_NOT_FOUND, Reason.STREAM_RECREATED):
                    raise

        await self._waiter.run(self._cluster.retry(attempt, deadline))

    async def put_queue(
        self, /, stream: str, queue: str, *, filter: str | None = None, timeout: float | None = None, **settings: Any
    ) -> proto.QueueSettings:
        """Creates a queue, or replaces its settings: the fields of `proto.QueueSettings`.

        With `filter`, a CEL expression, the queue delivers only matching events. "" removes it, and None keeps it.
        """
        reference, wanted = proto.StreamRef(stream=stream), _settings(proto.QueueSettings, **settings)
        request = proto.PutQueueRequest(stream=reference, group=queue, settings=wanted, filter=filter)
        deadline = deadline_after(timeout)

        async def check_filter(node: Node) -> None:
            await self._cluster.check_filter(node, request.filter, deadline.limit(ATTEMPT_TIMEOUT))

        if filter:
            await self._waiter.run(self._cluster.retry(check_filter, deadline))
        return (await self.call(request, timeout=deadline.left)).settings

    async def ensure_queue(
        self, /, stream: str, queue: str, *, filter: str | None = None, timeout: float | None = None, **settings: Any
    ) -> proto.QueueSettings:
        """Returns a queue's current settings, and creates it with these if it is missing. For start-up code."""
        # A misspelt setting also fails if the queue exists.
        _settings(proto.QueueSettings, **settings)
        deadline = deadline_after(timeout)
        try:
            if (group := await self._get_group(stream, queue, timeout)).HasField("queue"):
                return group.queue
        except MeridianError as error:
            if error.reason != Reason.GROUP_NOT_FOUND:
                raise
        return await self.put_queue(stream, queue, filter=filter, timeout=deadline.left, **settings)

    async def redrive(
        self, stream: str, queue: str, *, max_events: int = 0, timeout: float | None = None
    ) -> proto.RedriveResponse:
        """Moves a queue's dead letters back into it: all of them, or at most `max_events`."""
        request = proto.RedriveRequest(
            stream=proto.StreamRef(stream=stream), group=queue, max_events=max_events, call_id=os.urandom(16)
        )
        return await self.call(request, timeout=timeout)

    async def _get_group(self, stream: str, group: str, timeout: float | None) -> proto.Group:
        request = proto.GetGroupRequest(stream=proto.StreamRef(stream=stream), group=group)
        return (await self.call(request, timeout=timeout)).group

    async def group_lag(self, stream: str, group: str, *, timeout: float | None = None) -> proto.GroupLag:
        """Returns how many events and bytes a group or queue has not processed, across all partitions."""
        return (await self._get_group(stream, group, timeout)).lag

    async def reset_group(
        self,
        stream: str,
        group: str,
        start: Start = "earliest",
        *,
        cursor: str | None = None,
        dry_run: bool = False,
        timeout: float | None = None,
    ) -> proto.ResetGroupResponse:
        """Moves a group that has no members to `start`, or to `cursor`. Returns how many events it repeats or skips."""
        request = proto.ResetGroupRequest(stream=proto.StreamRef(stream=stream), group=group, dry_run=dry_run)
        ReaderConfig(start=start, cursor=cursor).set_start(request.to)
        return await self.call(request, timeout=timeout)

    async def await_durable(self, stream: str, ack: Ack, regions: int, timeout: float) -> list[str]:
        """Waits until an event of this region is stored in `regions` regions. Returns those that have it by then."""
        position, deadline = proto.Position(lane=lane_message(ack.lane), offset=ack.offset), time.monotonic() + timeout
        request = proto.AwaitDurableRequest(stream=proto.StreamRef(stream=stream), position=position, regions=regions)
        while True:
            request.deadline_ms = max(int(min(deadline - time.monotonic(), 15) * 1000), 1)
            confirmed = list((await self.call(request)).position.regions)
            if len(confirmed) >= regions or time.monotonic() >= deadline:
                return confirmed


class Client(BlockingHandle[AsyncClient]):
    """The blocking form of `AsyncClient`. Threads can share it."""

    def __init__(self, endpoints: str | Sequence[str] | None = None, **settings: Unpack[Settings]) -> None:
        self._wrap(AsyncClient(endpoints, **settings))

    def _wrap(self, inner: AsyncClient) -> None:
        self._inner, inner._waiter.is_blocking = inner, True
        inner._bind_token_source()

    def publisher[V = Data](
        self, stream: str, *, schema: Schema[V] | None = None, **options: Unpack[PublisherOptions]
    ) -> Publisher[V]:
        """Creates a publisher. Keep it for many events."""
        return Publisher(self._inner.publisher(stream, schema=schema, **options))

    def consumer[T = bytes](
        self, stream: str, *, schema: Schema[T] | None = None, **options: Unpack[ConsumerOptions]
    ) -> Consumer[T]:
        """Creates a consumer of the whole stream."""
        return Consumer(self._inner.consumer(stream, schema=schema, **options))

    def group_consumer[T = bytes](
        self, stream: str, group: str, *, schema: Schema[T] | None = None, **options: Unpack[GroupOptions]
    ) -> GroupConsumer[T]:
        """Creates a member of a consumer group. The first member creates the group."""
        return GroupConsumer(self._inner.group_consumer(stream, group, schema=schema, **options))

    def queue_worker[T = bytes](
        self, stream: str, queue: str, *, schema: Schema[T] | None = None, **options: Unpack[WorkerOptions]
    ) -> QueueWorker[T]:
        """Creates a worker of a queue."""
        return QueueWorker(self._inner.queue_worker(stream, queue, schema=schema, **options))

    def call[M: Message](self, request: proto._Request[M], *, timeout: float | None = None) -> M:
        """Makes the gRPC call that takes this message from `proto`, with retries and the client's tenant."""
        return drive(self._inner.call(request, timeout=timeout))

    create_stream = blocking(AsyncClient.create_stream)
    ensure_stream = blocking(AsyncClient.ensure_stream)
    get_stream = blocking(AsyncClient.get_stream)
    list_streams = blocking(AsyncClient.list_streams)
    update_stream = blocking(AsyncClient.update_stream)
    delete_stream = blocking(AsyncClient.delete_stream)
    put_queue = blocking(AsyncClient.put_queue)
    ensure_queue = blocking(AsyncClient.ensure_queue)
    redrive = blocking(AsyncClient.redrive)
    group_lag = blocking(AsyncClient.group_lag)
    reset_group = blocking(AsyncClient.reset_group)
    await_durable = blocking(AsyncClient.await_durable)
