"""Sends a publisher's batches on the I/O thread, reconnects, and fails over to another region."""

import asyncio
from contextlib import closing, suppress
from dataclasses import dataclass

from . import proto
from ._clock import elapsed_time, running_time
from ._cluster import PROGRESS_TIMEOUT, Cluster, backoff
from ._compression import CODECS, Compression
from ._grpc import PUBLISH_BATCHES, Call, Connection
from ._idempotency import BacklogEvent, IdempotentOutbox
from ._nodes import Node
from ._outbox import Switch, excludes_region
from ._partition import Session
from ._runtime import Resource, Signal, log
from ._threads import Wakeup, native_lock
from .errors import (
    UNAVAILABLE,
    ClosedError,
    MeridianError,
    SettingsError,
    UnreachableError,
    check_range,
    explain_unimplemented,
    is_transport_error,
)
from .reasons import Reason

FAILOVER_TIMEOUT = 10.0
# Time without a response from the region before a failover in which no event can fail or be duplicated.
_LOSSLESS_FAILOVER_TIMEOUT = 2.0
# Consecutive retryable rejections after which the publisher tries another node of the region.
_MAX_RETRYABLE_ERRORS = 8
# A partition that was idle for this long starts a new session, well before the node expires the old one.
_SESSION_IDLE_TIMEOUT = 1800
_DEFAULT_EVENT_BYTES, _MAX_EVENT_BYTES = 1 << 20, (8 << 20) - (16 << 10)


@dataclass(kw_only=True)
class PublisherConfig:
    compression: Compression = "lz4"
    batch_bytes: int = 256 << 10
    memory_bytes: int = 32 << 20
    progress_timeout: float = PROGRESS_TIMEOUT
    regions: int = 0
    regions_within: float = 30
    repeat_elsewhere: bool = False

    def __post_init__(self) -> None:
        if self.compression not in CODECS:
            raise SettingsError(f"invalid compression {self.compression!r}: expected one of {', '.join(CODECS)}")
        check_range("batch_bytes", self.batch_bytes, 1, 6 << 20)
        check_range("memory_bytes", self.memory_bytes, 1, 1 << 40)
        check_range("progress_timeout", self.progress_timeout, 0.001, float("inf"))
        check_range("regions", self.regions, 0, 65535)
        check_range("regions_within", self.regions_within, 0.001, 30)


def _has_tenant_home(stream: proto.Stream) -> bool:
    return stream.home.fails_over_with_tenant


class Sender(Resource):
    closes_last = True

    def __init__(self, cluster: Cluster, name: str, config: PublisherConfig) -> None:
        self._cluster, self._name, self._config = cluster, name, config
        # Guards `outbox` and `is_closed`, which application threads also use.
        self.lock = native_lock()
        self.outbox = IdempotentOutbox(name, config.batch_bytes)
        self.is_closed = False
        # Size limit of an event. 0 until the stream has been looked up.
        self.event_limit = 0
        # Notified when memory is released.
        self.settled = Signal()
        self._wakeup = Wakeup()
        self._stream = proto.Stream()
        self._region: str | None = None
        self._has_response = False
        self._task: asyncio.Task[None] | None = None
        cluster.add(self)

    def wake(self) -> None:
        self._wakeup.set()

    async def open(self) -> None:
        request = proto.GetStreamRequest(stream=await self._cluster.stream(self._name))
        stream = (await self._cluster.call(request)).stream
        if not self._task and not self.is_closed:
            self._stream = stream
            self.outbox.open(stream.id, stream.settings.partitions)
            limit = stream.settings.labels.get("kafka.max.message.bytes", "")
            self.event_limit = min(max(int(limit) if limit.isdecimal() else 0, _DEFAULT_EVENT_BYTES), _MAX_EVENT_BYTES)
            self._task = self._cluster.io.spawn(self._run())

    async def shutdown(self, timeout: float | None) -> None:
        with self.lock:
            self.is_closed = True
        self.settled.notify()
        self.wake()
        if self._task and not (await asyncio.wait([self._task], timeout=timeout))[0]:
            self._task.cancel()
            await asyncio.wait([self._task])
        self._cluster.resources.discard(self)
        with self.lock:
            failure = self.outbox.take_failure()
        if failure:
            log.error("%s", failure)
            raise failure

    async def _run(self) -> None:
        outbox, nodes = self.outbox, self._cluster.nodes
        tries, lost_since = 0, None
        try:
            while outbox.used_bytes or not self.is_closed:
                if not outbox.used_bytes:
                    await self._wakeup.wait(1)
                    tries, lost_since = 0, None
                    continue
                # The time to connect counts towards the progress timeout.
                outbox.stalled_for(running_time())
                node, self._has_response = nodes.pick(self._region), False
                try:
                    await self._send_to(node)
                    continue
                except MeridianError as caught:
                    error = outbox.last_error = caught
                with self.lock:
                    outbox.on_disconnected()
                if self._has_response:
                    tries, lost_since = 0, None
                elif error.reason == Reason.UNAUTHENTICATED:
                    # Waiting for a token is not an outage of the region.
                    lost_since = None
                lost_since = lost_since or running_time()
                is_lost = error.is_retryable and running_time() - lost_since >= FAILOVER_TIMEOUT
                is_lost = is_lost or excludes_region(error)
                is_silent = error.is_retryable and running_time() - lost_since >= _LOSSLESS_FAILOVER_TIMEOUT
                leaves_early = is_silent and error.reason != Reason.QUOTA_EXCEEDED and _has_tenant_home(self._stream)
                if (is_lost or leaves_early or self._is_cut_off_from_home()) and await self._fail_over(error, is_lost):
                    tries, lost_since = 0, None
                    continue
                with self.lock:
                    if error.is_retryable:
                        nodes.record_failure(node, error)
                    else:
                        outbox.fail_pending(error)
                    self._check_progress()
                self.settled.notify()
                if not self._has_response and outbox.used_bytes:
                    await asyncio.sleep(max(backoff(tries), error.retry_after))
                    tries += 1
        except Exception:
            log.exception("the publisher of stream %s failed", self._name)
        finally:
            if not self._cluster.io.is_inherited:
                with self.lock:
                    self.is_closed = True
                    outbox.fail_pending(ClosedError(f"the publisher was closed (last error: {outbox.last_error})"))
                self.settled.notify()

    def _check_progress(self) -> MeridianError | None:
        outbox, timeout = self.outbox, self._config.progress_timeout
        if outbox.stalled_for(running_time()) < timeout:
            return None
        error = UnreachableError(f"no acknowledgement for {timeout:g} s (last error: {outbox.last_error})")
        outbox.fail_pending(error)
        return error

    async def _send_to(self, node: Node) -> None:
        """Publishes through one node until the connection fails or the publisher is closed."""
        region = await self._cluster.region_of(node)
        # The publisher stays in the region of the first node that responds.
        self._region = region if self._region is None else self._region
        if region != self._region:
            return
        if self._stream.HasField("shards") or self._stream.regions:
            # A draining region still tells whether it has stored a batch.
            await self._check_region(node, proto.StreamRegion.STATE_DRAINING)
        with closing(await self._cluster.connect(node)) as connection:
            call = await connection.open(PUBLISH_BATCHES, proto.PublishBatchesResponse)
            self._wakeup = call.wakeup
            while self.outbox.used_bytes or not self.is_closed:
                self._receive(node, call)
                with self.lock:
                    self._check_connection()
                    has_released = self.outbox.release_backlog()
                    events = self.outbox.next_call(now := running_time())
                if has_released:
                    self.settled.notify()
                await (self._publish_once(node, connection, call, events) if events else self._send(call, now))

    def _check_connection(self) -> None:
        """Raises an error if the publisher should try another node or region."""
        outbox = self.outbox
        if error := self._check_progress() or outbox.take_exclusion():
            raise error
        keeps_rejecting = outbox.retryable_errors >= _MAX_RETRYABLE_ERRORS and not outbox.attempts
        if outbox.last_error and (keeps_rejecting or self._is_cut_off_from_home()):
            raise MeridianError(outbox.last_error.reason, outbox.last_error.message, code=UNAVAILABLE)

    def _record_response(self, node: Node) -> None:
        if not self._has_response:
            self._has_response = True
            self._cluster.record_success(node)

    def _address(self, request: proto.PublishBatchesRequest | proto.PublishOnceRequest) -> None:
        """Sets a request's stream and durability."""
        request.stream.CopyFrom(self._stream.name)
        if regions := self._config.regions:
            request.durability.level, request.durability.regions = proto.Durability.LEVEL_REGIONS, regions
            request.deadline_ms = int(self._config.regions_within * 1000)

    async def _publish_once(
        self,
        node: Node,
        connection: Connection,
        batches: Call[proto.PublishBatchesResponse],
        events: list[BacklogEvent],
    ) -> None:
        """Makes one call. The stream of batches stays open, and interrupts the call when the node ends it."""
        request = proto.PublishOnceRequest(stream_id=self.outbox.stream_id, events=[each.message() for each in events])
        self._address(request)
        call = await connection.open(proto.METHODS[proto.PublishOnceRequest][0], proto.PublishResponse)
        call.wakeup = batches.wakeup
        call.send(request, is_last=True)
        while not call.error:
            self._receive(node, batches)
            with self.lock:
                self._check_connection()
            await call.wakeup.wait(1)
        error = explain_unimplemented(call.error, "idempotency keys")
        is_unserved = is_transport_error(error) or error.reason in (Reason.UNAUTHENTICATED, Reason.NOT_READY)
        response = call.poll() if call.is_ok else None
        if response is None and is_unserved and not excludes_region(error):
            raise error
        self._record_response(node)
        with self.lock:
            if response is None:
                self.outbox.on_call_errors(running_time(), [error] * len(events))
            else:
                self.outbox.on_call_response(running_time(), len(events), response)
        self.settled.notify()

    def _receive(self, node: Node, call: Call[proto.PublishBatchesResponse]) -> None:
        while (response := call.poll()) is not None:
            self._record_response(node)
            with self.lock:
                self.outbox.on_response(running_time(), response)
            self.settled.notify()

    async def _send(self, call: Call[proto.PublishBatchesResponse], now: float) -> None:
        """Sends the next batch, or waits until there may be one."""
        outbox, config = self.outbox, self._config
        with self.lock:
            idle_before = elapsed_time() - _SESSION_IDLE_TIMEOUT
            for partition in outbox.partitions:
                if partition.last_used_at < idle_before and not partition.window:
                    partition.session = None
            needs_session, is_idle = outbox.needs_session(), not outbox.used_bytes
            due = None if needs_session or call.is_congested else outbox.next_request(now)
        if needs_session:
            producer = await self._cluster.call(proto.InitProducerRequest(tenant=self._stream.name.tenant))
            outbox.session = Session(
                producer.id, producer.epoch, outbox.session.generation + 1 if outbox.session else 1
            )
        elif due:
            request, batch = due
            outbox.partitions[request.partition].last_used_at = elapsed_time()
            self._address(request)
            field = "batch_with_delivery_times" if batch.has_delivery_times else "batch"
            call.send_with_bytes(request, field, batch.encode(config.compression))
            # Let heartbeats and other publishers run.
            await asyncio.sleep(0)
        elif not (is_idle and self.is_closed):
            deadlines = [outbox.resume_at, *(each.next_deadline() for each in outbox.partitions)]
            await call.wakeup.wait(min([1, *(at - now for at in deadlines if at > now)]))

    def _may_have_home(self) -> bool:
        return self._stream.HasField("home") or self._stream.id != self.outbox.stream_id

    def _is_cut_off_from_home(self) -> bool:
        since = self.outbox.unavailable_since
        return since is not None and running_time() - since >= FAILOVER_TIMEOUT and self._may_have_home()

    async def _deduplicates_across_regions(self, node: Node) -> bool:
        """Whether the stream has its tenant's home, which recognises a retried batch from any region."""
        if not self._may_have_home():
            return False
        stream = (await self._cluster.attempt(node, proto.GetStreamRequest(stream=self._stream.name))).stream
        return _has_tenant_home(stream)

    async def _fail_over(self, cause: MeridianError, is_lost: bool) -> bool:
        """Switches to the first other region that is reachable and accepts the stream's events.

        Unless the current region is lost, it switches only if no event can fail or be duplicated.
        """
        self.outbox.unavailable_since = None
        for node in list(self._cluster.nodes.all):
            if self._region is None or node.region == self._region:
                continue
            with suppress(MeridianError):
                topology = await self._cluster.topology(node)
                draining = [region.name for region in topology.regions if region.state == proto.REGION_STATE_DRAINING]
                if topology.region not in (self._region, *draining):
                    await self._check_region(node)
                    keeps_sessions = await self._deduplicates_across_regions(node)
                    if not (keeps_sessions or is_lost):
                        return False
                    log.warning("the publisher of stream %s fails over to %s: %s", self._name, node.region, cause)
                    self._region = node.region
                    with self.lock:
                        outbox = self.outbox
                        outbox.excluded_by = None
                        if not keeps_sessions:
                            count = outbox.switch.partitions if outbox.switch else len(outbox.partitions)
                            outbox.start_switch(Switch(count, cause, self._config.repeat_elsewhere))
                    self.settled.notify()
                    return True
        return False

    async def _check_region(self, node: Node, also_allowed: int | None = None) -> None:
        """Keeps the events of a restricted stream from being sent to a region that must not store them."""
        rows = (await self._cluster.attempt(node, proto.GetStreamRequest(stream=self._stream.name))).stream.regions
        active = [row.name for row in rows if row.state == proto.StreamRegion.STATE_ACTIVE]
        if active and node.region not in active + [row.name for row in rows if row.state == also_allowed]:
            message = f"stream {self._name} is restricted to {', '.join(active)}; add an endpoint in such a region"
            raise MeridianError(Reason.PLACEMENT_REFUSED, message, details={"allowed_regions": ",".join(active)})
