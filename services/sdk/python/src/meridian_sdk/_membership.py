"""Sends a group member's heartbeats and commits on the I/O thread, and keeps a regional group in its region."""

# `proto._Request` exists only for type checkers, so annotations must not be evaluated.
from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Literal, Protocol

from google.protobuf.message import Message

from . import _cursor, proto
from ._clock import Deadline, elapsed_time
from ._cluster import Cluster, Retries
from ._member import Member, holds_of
from ._nodes import Node
from ._reader import ReaderConfig
from ._runtime import GRACE_PERIOD, Resource, Signal, log
from ._threads import Wakeup, native_lock
from .errors import UNAVAILABLE, MeridianError, PartitionsLostError, SettingsError, check_range
from .reasons import Reason

Hook = Callable[[list[int]], object] | None
_COMMIT_INTERVAL = 5
_SCOPES = {None: 0, "region": proto.GROUP_SCOPE_REGION, "global": proto.GROUP_SCOPE_GLOBAL}


@dataclass(kw_only=True)
class GroupConfig(ReaderConfig):
    scope: Literal["region", "global"] | None = None
    instance: str | None = None
    session_timeout: float = 10
    commit_every: float | None = _COMMIT_INTERVAL
    max_handling: float = 300
    on_assigned: Hook = None
    on_revoked: Hook = None
    on_lost: Hook = None

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.scope not in _SCOPES:
            raise SettingsError(f'invalid scope {self.scope!r}: expected "region" or "global"')
        check_range("session_timeout", self.session_timeout, 1, 1800)
        check_range("commit_every", 1 if self.commit_every is None else self.commit_every, 0.001, 86400)
        check_range("max_handling", self.max_handling, 1, float("inf"))


class GroupReader(Protocol):
    """The part of a member that runs in the application's thread."""

    _changed: Signal

    def stop(self) -> None: ...
    def _end(self) -> None: ...
    async def _on_client_closing(self, waiting: Deadline) -> None: ...


class Membership(Resource):
    def __init__(self, cluster: Cluster, stream: str, group: str, config: GroupConfig, reader: GroupReader) -> None:
        import uuid

        self._cluster, self._config, self._changed, self.reader = cluster, config, reader._changed, reader
        self._request = proto.HeartbeatRequest(
            stream=proto.StreamRef(stream=stream),
            group=group,
            member=str(uuid.uuid4()),
            instance=config.instance,
            host=socket.gethostname(),
            session_timeout_ms=int(config.session_timeout * 1000),
            scope=_SCOPES[config.scope],
            filter=config.filter,
            applies_filter=True,
        )
        # The member's own filter, until a node has accepted it.
        self._unchecked_filter = config.filter
        config.set_start(self._request.start)
        # Guards `member`, which the application's thread also uses.
        self.lock = native_lock()
        self.member = Member()
        # When the application last asked for an event.
        self.polled_at = elapsed_time()
        self.failure: MeridianError | None = None
        self._wakeup, self._committing = Wakeup(), asyncio.Lock()
        self._tasks: list[asyncio.Task[None]] = []
        self._leaving: asyncio.Task[None] | None = None
        # The region that last answered a heartbeat, and the region that the last rejection named.
        self._home: str | None = None
        self._redirect: str | None = None
        cluster.add(self)

    def wake(self) -> None:
        """Interrupts the current heartbeat, because the member has changed."""
        self._wakeup.set()

    def join(self) -> None:
        if not self._tasks and not self._leaving:
            self.polled_at = elapsed_time()
            self._tasks = [self._cluster.io.spawn(self._send_heartbeats()), self._cluster.io.spawn(self._auto_commit())]

    def _stop_tasks(self) -> None:
        while self._tasks:
            self._tasks.pop().cancel()

    def check_session(self) -> bool:
        """Applies the timeouts, and returns whether the application is stuck. The caller holds the lock."""
        now = elapsed_time()
        is_stuck = now - self.polled_at >= self._config.max_handling
        if self.member.expires_at and (is_stuck or now >= self.member.expires_at):
            cause = "max_handling was exceeded" if is_stuck else "its session expired"
            # A log handler must not run under the lock.
            message = "a member of group %s has lost its partitions: %s"
            self._cluster.io.callbacks.put(partial(log.warning, message, self._request.group, cause))
            self.member.expire()
        return is_stuck

    async def _send_heartbeats(self) -> None:
        retries = Retries(self._cluster, self._config.progress_timeout, self._pick)
        try:
            self._request.stream.tenant = await self._cluster.tenant()
            while True:
                await self._heartbeat(retries)
                self._changed.notify()
        except MeridianError as error:
            with self.lock:
                self.failure = error
                self.member.expire()
            self._stop_tasks()
            self._changed.notify()

    async def _heartbeat(self, retries: Retries) -> None:
        member, session, node, sent_at = self.member, self._config.session_timeout, self._pick(), elapsed_time()
        request = proto.HeartbeatRequest()
        request.CopyFrom(self._request)
        with self.lock:
            is_stuck = self.check_session()
            version, request.generation = member.version, member.generation
            request.holds.extend(holds_of(member.held.values()))
            request.uncommitted_partitions.extend(member.uncommitted_partitions())
            request.received_hlc = member.received_hlc
        if is_stuck:
            return await self._wakeup.wait(0.5)
        # A member that is joining, or whose last heartbeat failed, needs an answer at once.
        wait = min(session / 3, 20) if member.expires_at and not retries.failing_for else 0
        timeout = wait + min(session / 3, 10)
        timeout = min(timeout, member.expires_at - sent_at) if member.expires_at else max(timeout, 5)
        request.wait_ms = int(wait * 1000)
        call = self._cluster.io.spawn(self._attempt(request, timeout, node))
        call.add_done_callback(lambda _: self.wake())
        # Keeps asyncio from logging the error of an abandoned call.
        call.add_done_callback(lambda _: call.cancelled() or call.exception())
        try:
            while not call.done():
                await self._wakeup.wait()
                if member.version != version:
                    return None
            response = call.result()
        except MeridianError as error:
            # A joined member retries until its session expires, because a deleted stream may be recreated.
            retry = bool(member.expires_at) and error.reason != Reason.GROUP_MEMBER_FENCED
            return await retries.pause(node, error, retry, at_most=session / 3)
        finally:
            call.cancel()
        retries.succeed(node)
        with self.lock:
            self.check_session()
            if elapsed_time() < sent_at + session:
                member.on_response(response, version, sent_at + session)
        if wait and member.version == version and elapsed_time() - sent_at < 0.1:
            # Avoid a busy loop if the node does not long-poll.
            await self._wakeup.wait(0.1)

    async def _auto_commit(self) -> None:
        while True:
            await asyncio.sleep(self._config.commit_every or _COMMIT_INTERVAL)
            # An application that commits manually never sees the events that the filter omits.
            if self._config.commit_every or self.member.filter:
                await self.try_commit(None)

    async def try_commit(self, timeout: float | None) -> None:
        """Commits, and only logs a failure: the commit is repeated, or the events are redelivered."""
        try:
            await asyncio.wait_for(self.commit(), timeout)
        except (TimeoutError, MeridianError) as error:
            log.warning("failed to commit the offsets of group %s: %r", self._request.group, error)

    async def commit(self) -> None:
        member, base = self.member, self._request
        async with self._committing:
            with self.lock:
                self.check_session()
                pending = member.uncommitted()
                due = [row for row in pending if member.is_held(row[0])]
            lost = {assignment.partition for assignment, _, _ in set(pending) - set(due)}
            if due:
                cursor = _cursor.encode(member.stream_id, {lane: offset for _, lane, offset in due})
                request = proto.CommitRequest(stream=base.stream, group=base.group, member=base.member, cursor=cursor)
                request.holds.extend(holds_of({assignment for assignment, _, _ in due}))
                lost.update((await self._cluster.retry(partial(self._attempt, request, 30), pick=self._pick)).lost)
            with self.lock:
                for assignment, lane, offset in due:
                    if assignment.partition in lost:
                        member.drop([assignment])
                    else:
                        assignment.lanes[lane].committed = offset
        if lost:
            self.wake()
            self._changed.notify()
            raise PartitionsLostError(sorted(lost))

    async def shutdown(self, timeout: float | None) -> None:
        self.reader._end()
        self._leaving = self._leaving or self._cluster.io.spawn(self._leave(timeout))
        await asyncio.wait([self._leaving], timeout=timeout)

    async def _leave(self, timeout: float | None) -> None:
        try:
            if self._tasks and self._request.stream.tenant:
                await self.try_commit(GRACE_PERIOD if timeout is None else timeout)
                self._stop_tasks()
                # A static member only renews its session, which gives its successor the full timeout to start.
                request = self._request
                request.leaves, request.generation = not request.instance, self.member.generation
                with self.lock:
                    request.holds.extend(holds_of(self.member.held.values()) if request.instance else ())
                    request.uncommitted_partitions.extend(self.member.uncommitted_partitions())
                    request.received_hlc = self.member.received_hlc
                leaving = self._cluster.retry(partial(self._attempt, request, 5), pick=self._pick)
                await asyncio.wait_for(leaving, min(self._config.session_timeout, GRACE_PERIOD))
        except (TimeoutError, MeridianError) as error:
            log.warning("failed to leave group %s; the session will expire: %r", self._request.group, error)
        self._stop_tasks()
        with self.lock:
            self.member.expire()
        self._cluster.resources.discard(self)

    def _pick(self) -> Node:
        return self._cluster.nodes.pick(self._redirect)

    async def _attempt[M: Message](self, request: proto._Request[M], timeout: float, node: Node) -> M:
        try:
            if self._unchecked_filter:
                await self._cluster.check_filter(node, self._unchecked_filter, timeout)
                self._unchecked_filter = None
            if self._config.scope != "global":
                await self._check_region(node)
            response = await self._cluster.attempt(node, request, timeout)
        except MeridianError as error:
            self._redirect = error.details.get("region")
            raise
        self._home = node.region
        return response

    async def _check_region(self, node: Node) -> None:
        """Fails if the group is regional and belongs elsewhere. Joining here would reprocess the whole stream."""
        region, nodes, owner = await self._cluster.region_of(node), self._cluster.nodes, self._home
        if region == (nodes.all[0].region if owner is None else owner):
            return
        scope = await self._scope_in(node, "")
        if scope == proto.GROUP_SCOPE_GLOBAL:
            return
        # The member may be starting while its first endpoint is down. The node's mirrors show the other regions.
        for other in (await self._cluster.topology(node)).regions if owner is None else ():
            # Only the group of the first endpoint's region takes precedence over an existing group here.
            is_candidate = nodes.may_reach(other.name) if scope is None else other.name == nodes.all[0].region
            if other.name != region and is_candidate:
                if await self._scope_in(node, other.name) not in (None, proto.GROUP_SCOPE_GLOBAL):
                    owner = other.name
        if owner is not None:
            message = f"group {self._request.group} belongs to region {owner}; only a global group can fail over"
            raise MeridianError(Reason.NOT_LEADER, message, code=UNAVAILABLE, details={"region": owner})

    async def _scope_in(self, node: Node, region: str) -> int | None:
        request = proto.ListGroupsRequest(stream=self._request.stream, group=self._request.group, region=region)
        groups = (await self._cluster.attempt(node, request)).groups
        return next((each.scope for each in groups if each.group == request.group and not each.is_queue), None)
