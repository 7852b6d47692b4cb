"""The member of a consumer group."""

import atexit
import sys
from typing import Any, Literal

from . import _cursor, proto
from ._clock import NO_DEADLINE, Deadline, elapsed_time
from ._cluster import Cluster
from ._handle import blocking
from ._holder import Holder, is_in_signal_handler
from ._member import Assignment
from ._membership import GroupConfig, Hook, Membership
from ._reader import AsyncReader, BlockingReader, Progress, ReaderOptions
from ._runtime import GRACE_PERIOD, Waiter, drive
from ._subscription import Chunk, Subscription
from ._threads import Future, call_soon
from .errors import PartitionsLostError
from .events import AnyEvent, Event, Lane
from .reasons import Reason
from .schemas import Schema


class GroupOptions(ReaderOptions, total=False):
    """The keyword arguments of `Client.group_consumer`. Times are in seconds. Hooks run between two events."""

    scope: Literal["region", "global"] | None
    """Defaults to the scope of the existing group. A new group is regional."""
    instance: str | None
    """A name that survives restarts, for static membership."""
    session_timeout: float
    """A member that sends no heartbeat for this long loses its partitions. Defaults to 10."""
    commit_every: float | None
    """The auto-commit interval. Defaults to 5. With None, only `commit` commits delivered events."""
    max_handling: float
    """A member that does not ask for the next event for this long loses its partitions. Defaults to 300."""
    on_assigned: Hook
    """Receives new partitions, before their events."""
    on_revoked: Hook
    """Receives partitions that move to other members when it returns, also on `close`. It may commit."""
    on_lost: Hook
    """Receives partitions that other members may already own."""


def event_deadline(timeout: float | None) -> Deadline:
    """Limits how long `close` waits for the event in hand, whose reader may have left its loop or await the caller."""
    return Deadline(GRACE_PERIOD if timeout is None else min(timeout / 2, GRACE_PERIOD))


class AsyncGroupConsumer[T = bytes](AsyncReader[T]):
    """Iterates over the events of this member's partitions. The member joins when the iteration starts.

    An event counts as processed when the loop asks for the next one, so an exception or a `break` leaves the current
    event uncommitted, and its redelivery has `may_be_repeated`. `close` commits and leaves the group.
    """

    def __init__(
        self, cluster: Cluster, waiter: Waiter, stream: str, schema: Schema[T] | None, group: str, config: GroupConfig
    ) -> None:
        super().__init__(cluster, waiter, stream, schema, config)
        self._config, self._is_automatic = config, config.commit_every is not None
        self._holder, self._is_close_deferred = Holder(), False
        # Holds a future once `close` has called `on_revoked`, which completes when that has returned.
        self._final_hook: dict[None, Future[None]] = {}
        self._resource = self._membership = Membership(cluster, stream, group, config, self)
        self._member, self._lock = self._membership.member, self._membership.lock
        self._read_version, self._has_joined = -1, False

    @property
    def partitions(self) -> list[int]:
        """The partitions that are assigned to this member."""
        return sorted(self._member.held.copy())

    async def commit(self, event: Event[Any] | None = None) -> None:
        """Commits all delivered events, or a lane up to and including one event. Can raise `PartitionsLostError`."""
        self._check_open()
        with self._lock:
            lanes = {lane: at for each in self._member.announced.values() for lane, at in each.lanes.items()}
            if event is None:
                ends = {lane: progress.delivered for lane, progress in lanes.items()}
            elif (at := lanes.get(event.lane)) and (end := event.offset + 1) <= max(at.delivered, at.received):
                # Only transaction markers and reported gaps follow the last received event.
                ends = {event.lane: max(end, at.delivered) if end == at.received else end}
            else:
                raise PartitionsLostError([event.lane.partition])
            for lane, end in ends.items():
                lanes[lane].processed = max(lanes[lane].processed, end)
        await self._waiter.run(self._membership.commit())
        # The reader may have given up a partition while this commit waited for an earlier one.
        if lost := {lane.partition for lane, end in ends.items() if lanes[lane].committed < end}:
            raise PartitionsLostError(sorted(lost))

    def pause(self, *partitions: int) -> None:
        """Suspends delivery from these partitions, or from all current ones. They stay assigned to this member."""
        self._set_paused(partitions, True)

    def pause_in_key_order(self, *partitions: int) -> None:
        """Like `pause`, but also holds back the partitions that can share their keys after partitions are added."""
        self._check_open()
        with self._lock:
            selected = {each for number, each in self._member.held.items() if not partitions or number in partitions}
            self._member.set_paused_in_key_order(self._member.paused_in_key_order | selected)
        call_soon(self._io.loop, self._changed.notify)

    def resume(self, *partitions: int) -> None:
        """Resumes delivery from these partitions, or from all."""
        self._set_paused(partitions, False)

    def _set_paused(self, partitions: tuple[int, ...], is_paused: bool) -> None:
        self._check_open()
        with self._lock:
            for number, assignment in self._member.held.items():
                if (not partitions or number in partitions) and assignment.is_paused != is_paused:
                    assignment.is_paused = is_paused
                    self._member.read_version += 1
            if not is_paused:
                paused = self._member.paused_in_key_order
                resumed = {each for each in paused if not partitions or each.partition in partitions}
                self._member.set_paused_in_key_order(paused - resumed)
        call_soon(self._io.loop, self._changed.notify)

    async def close(self, timeout: float | None = None) -> None:
        """Commits the processed events, and leaves the group so that other members take over at once.

        In another thread or task, it first waits for the event in hand, for at most 10 s and half of `timeout`. In a
        signal handler that has interrupted the loop, the member leaves when the loop asks for the next event.
        """
        if self._io.is_inherited:
            return
        if self._holder.event and self._holder.is_caller() and is_in_signal_handler():
            self._is_close_deferred = self._is_stopped = True
            # The signal handler may end the process next.
            atexit.register(self._close_at_exit)
            await self._waiter.wait(self._io.submit(self._membership.try_commit(GRACE_PERIOD))[0], GRACE_PERIOD)
            return
        deadline = Deadline(timeout)
        self.stop()
        try:
            await self._finish_event(event_deadline(timeout))
            await self._revoke_all(deadline)
        finally:
            await super().close(deadline.left)

    def _close_at_exit(self) -> None:
        drive(self.close(GRACE_PERIOD))

    async def _on_client_closing(self, waiting: Deadline) -> None:
        await self._finish_event(waiting)
        if self._is_close_deferred:
            await self._revoke_all(waiting)

    async def _finish_event(self, deadline: Deadline) -> None:
        """Waits for the event in hand, unless the caller itself is handling it."""
        holder, is_caller = self._holder, self._holder.is_caller()
        while holder.event and not is_caller and holder.is_running() and deadline.left:
            await self._waiter.wait(Future(), deadline.limit(0.01))
        is_interrupted = self._is_close_deferred or sys.exc_info()[1]
        if (event := holder.event) and (is_interrupted or not (is_caller or holder.has_returned())):
            # The event has failed or is unfinished, so a `commit` in `on_revoked` must not include it.
            self._progress.delivered = max(event.offset, self._progress.processed)
        holder.event = None

    async def _revoke_all(self, deadline: Deadline) -> None:
        """Calls `on_revoked` once, even if the loop and another thread both close the member."""
        finished: Future[None] = Future()
        if (first := self._final_hook.setdefault(None, finished)) is not finished:
            await self._waiter.wait(first, deadline.limit(GRACE_PERIOD))
            return
        try:
            with self._lock:
                held = [] if self._is_closed else list(filter(self._member.is_held, self._member.announced.values()))
            await self._run_hook(self._config.on_revoked, held)
        finally:
            finished.set_result(None)

    def _is_current(self) -> bool:
        return self._member.read_version == self._read_version and elapsed_time() < self._member.expires_at

    def _take(self) -> Event[T] | None:
        if not self._is_waiting:
            self._mark_processed()
        if not self._events or self._decoder or self._io.is_inherited or not self._is_current():
            return None
        return self._pop()

    def _pop(self) -> AnyEvent | None:
        # In this order, a concurrent `close` either sees the event or prevents its delivery.
        self._holder.take(self._events[-1])
        if self._is_stopped:
            self._holder.event = None
            return None
        event, progress = self._events.pop(), self._progress
        progress.received = progress.delivered = event.offset + 1
        return event

    def _mark_processed(self) -> None:
        if self._is_automatic:
            self._progress.processed = self._progress.delivered
        self._holder.event, self._membership.polled_at = None, elapsed_time()

    async def _next(self, deadline: Deadline = NO_DEADLINE) -> Event[T] | None:
        if not self._is_waiting:
            self._holder.set_reader(self._waiter.is_blocking)
        return await super()._next(deadline)

    async def _prepare(self) -> bool:
        membership, member = self._membership, self._member
        self._mark_processed()
        if self._is_stopped:
            if self._is_close_deferred:
                await self.close()
            return False
        if self._is_current():
            return True
        self._subscribe(None)
        while await self._rebalance():
            membership.polled_at = elapsed_time()
        if failure := membership.failure:
            # Fencing is permanent. After another error, iterating again rejoins.
            if failure.reason != Reason.GROUP_MEMBER_FENCED:
                membership.failure, self._has_joined = None, False
            raise failure
        if not self._has_joined:
            call_soon(self._io.loop, membership.join)
            self._has_joined = True
        with self._lock:
            if any(member.changes()):
                return False
            readable = [each for each in member.announced.values() if not each.is_paused and not each.is_held_back]
            offsets = {lane: at.delivered for each in readable for lane, at in each.lanes.items()}
            start = proto.SubscribeStart(
                stream=proto.StreamRef(stream=self._stream),
                cursor=_cursor.encode(member.stream_id, offsets),
                credit_bytes=int(self._config.buffer_bytes),
                only_partitions=[each.partition for each in readable],
                assigned_stream_partitions=member.stream_partitions,
                filter=member.filter,
            )
            if readable:
                self._subscribe(Subscription(self._cluster, start, self._changed, self._config.progress_timeout, False))
            self._read_version = member.read_version
        return self._is_current()

    async def _rebalance(self) -> bool:
        """Announces one change of the assignment, if there is any. An interrupted step is repeated."""
        member, config = self._member, self._config
        with self._lock:
            self._membership.check_session()
            lost, revoked, assigned = member.changes()
            if not lost and not revoked:
                member.announced |= {each.partition: each for each in assigned}
        if not lost and not revoked:
            await self._run_hook(config.on_assigned, assigned)
            return bool(assigned)
        await self._run_hook(config.on_lost if lost else config.on_revoked, lost or revoked)
        if not lost:
            await self._waiter.run(self._membership.try_commit(config.session_timeout), shield=True)
        with self._lock:
            member.drop(lost or revoked)
            for each in lost or revoked:
                del member.announced[each.partition]
        call_soon(self._io.loop, self._membership.wake)
        return True

    async def _run_hook(self, hook: Hook, assignments: list[Assignment]) -> None:
        if hook and assignments:
            await self._call_back(hook, sorted(each.partition for each in assignments))

    async def _on_ended(self, subscription: Subscription) -> None:
        if subscription.error and subscription.error.reason in (Reason.STREAM_NOT_FOUND, Reason.STREAM_RECREATED):
            # The next heartbeat reports whether the stream was recreated.
            deadline = elapsed_time() + self._config.session_timeout
            while self._is_current() and not self._is_stopped and elapsed_time() < deadline:
                await self._waiter.wait(self._changed.future(), 0.5)
        if self._is_current() and not self._is_stopped:
            self._read_version = -1
            await super()._on_ended(subscription)

    def _progress_of(self, lane: Lane) -> Progress:
        with self._lock:
            return self._member.announced[lane.partition].lanes.setdefault(lane, Progress())

    def _select(self, chunk: Chunk, events: list[AnyEvent]) -> list[AnyEvent]:
        assignment = self._member.announced[chunk.lane.partition]
        self._member.received_hlc = max(self._member.received_hlc, chunk.hlc)
        is_repeat = chunk.hlc < assignment.repeated_before_hlc or chunk.lane.region == assignment.repeated_region
        if (end := chunk.next if is_repeat else self._member.redelivered_before.get(chunk.lane, 0)) > chunk.first:
            for event in events:
                event.may_be_repeated = event.offset < end
        return events


class GroupConsumer[T = bytes](BlockingReader[AsyncGroupConsumer[T], T]):
    """The blocking form of `AsyncGroupConsumer`."""

    commit = blocking(AsyncGroupConsumer[Any].commit)

    @property
    def partitions(self) -> list[int]:
        """The partitions that are assigned to this member."""
        return self._inner.partitions

    def pause(self, *partitions: int) -> None:
        """Suspends delivery from these partitions, or from all current ones. They stay assigned to this member."""
        self._inner.pause(*partitions)

    def pause_in_key_order(self, *partitions: int) -> None:
        """Like `pause`, but also holds back the partitions that can share their keys after partitions are added."""
        self._inner.pause_in_key_order(*partitions)

    def resume(self, *partitions: int) -> None:
        """Resumes delivery from these partitions, or from all."""
        self._inner.resume(*partitions)
