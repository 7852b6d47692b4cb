"""Chooses the next step of a rollout. A node that may be ready is changed only while all others are healthy."""

from dataclasses import dataclass

from .documents import Status


@dataclass(frozen=True)
class NodeState:
    name: str
    # Digests of the node's desired and current approvals.
    desired: str
    approved: str | None
    # A node cannot have started before its disk is in the inventory.
    has_disk: bool
    # The answer to the latest nonce.
    status: Status | None

    @property
    def is_changed(self) -> bool:
        return self.approved != self.desired

    @property
    def has_failed(self) -> bool:
        return self.status is not None and self.status["failed"]

    @property
    def has_failed_with_desired(self) -> bool:
        return self.status is not None and self.has_failed and self.status["revision"] == self.desired

    @property
    def may_restart(self) -> bool:
        return self.status is not None and self.status["running"] and self.status["revision"] != self.approved

    @property
    def problem(self) -> str:
        if self.status is None:
            return "its agent has not answered; if this persists, read the machine's console output"
        if self.status["problem"]:
            return self.status["problem"]
        if self.status["revision"] != self.approved:
            return "it has not applied its configuration yet"
        if not self.status["ready"]:
            return "it is not ready"
        # Only after the change, which may be the repair that all nodes need.
        if not self.is_changed and not self.status["can_tier"]:
            return (
                "it cannot use tiered storage yet; if this persists, `meridian check` gives the cause. "
                "After correcting the master keys, change rollout.restart_token"
            )
        return ""


@dataclass(frozen=True)
class Approve:
    nodes: list[str]


@dataclass(frozen=True)
class Wait:
    problems: dict[str, str]


@dataclass(frozen=True)
class Fail:
    problems: dict[str, str]


@dataclass(frozen=True)
class Done:
    pass


def next_step(nodes: list[NodeState]) -> Approve | Wait | Fail | Done:
    # A change that has broken one node must not reach another that is only rebooting or catching up.
    is_suspect = any(node.has_failed_with_desired for node in nodes)
    changed = [node for node in nodes if node.is_changed and (node.has_failed or not node.has_disk or not is_suspect)]
    stopped = [node.name for node in changed if not node.has_disk or (node.status and not node.status["running"])]
    if stopped:
        return Approve(stopped)

    for node in changed:
        others = [other for other in nodes if other is not node]
        if not any(other.problem for other in others):
            return Approve([node.name])
        # The change may repair an unready node. Such a node can still vote, so these also take turns.
        if node.status and node.status["ready"] is False and not any(other.may_restart for other in others):
            return Approve([node.name])

    failed = [node for node in nodes if node.has_failed and not node.is_changed]
    # A new node may replace one of several broken nodes, and cannot start until the rollout has recorded its disk.
    awaits_disks = any(not node.has_disk for node in nodes) and all(node.has_disk for node in failed)
    if failed and not awaits_disks:
        return Fail({node.name: node.problem for node in failed})
    problems = {node.name: node.problem for node in nodes if node.problem}
    return Wait(problems) if problems else Done()
