"""The client's exceptions, and their conversion from gRPC errors."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from . import proto
from .reasons import ADVICE, Reason

if TYPE_CHECKING:
    from .events import Event, Gap

# gRPC status codes.
UNKNOWN, DEADLINE_EXCEEDED, RESOURCE_EXHAUSTED, UNIMPLEMENTED, UNAVAILABLE = 2, 4, 8, 12, 14


class MeridianError(Exception):
    """An error that a node returned or the client detected. Match on `reason`, not on the message."""

    def __init__(
        self,
        reason: str,
        message: str,
        *,
        code: int = 0,
        details: Mapping[str, str] | None = None,
        retry_after: float = 0,
    ) -> None:
        super().__init__(message)
        self.reason = reason
        """A stable identifier: see `Reason`."""
        self.message = message
        self.advice = ADVICE.get(reason, "")
        """How to fix the problem."""
        self.code = code
        """The gRPC status code, or 0 if there is none."""
        self.details = dict(details or {})
        """Metadata from the node, such as a limit or the `request_id`."""
        self.retry_after = retry_after
        """The delay that the node asked for, in seconds."""

    @property
    def is_retryable(self) -> bool:
        """Whether the same request may succeed later, or on another node."""
        return self.code in (DEADLINE_EXCEEDED, RESOURCE_EXHAUSTED, UNAVAILABLE)

    def __str__(self) -> str:
        # A node's message already has the remedy.
        needs_advice = self.advice and (not self.code or is_transport_error(self))
        return f"{self.reason}: {self.message}" + (f" ({self.advice})" if needs_advice else "")

    def __reduce__(self) -> tuple[Any, ...]:
        # The default calls the constructor with `args`, which would break process pools.
        return Exception.__new__, (type(self), *self.args), self.__dict__


class SettingsError(MeridianError, ValueError):
    """A setting, an option or a file is invalid."""

    def __init__(self, message: str) -> None:
        super().__init__(Reason.BAD_SETTINGS, message)


class ClosedError(MeridianError):
    """The object is closed, or belongs to the parent of a forked process."""

    def __init__(self, message: str) -> None:
        super().__init__(Reason.CLOSED, message)


class UnreachableError(MeridianError):
    """No node was reachable, or none could serve the request in time."""

    def __init__(self, message: str) -> None:
        super().__init__(Reason.UNREACHABLE, message, code=UNAVAILABLE)


class PublishError(MeridianError):
    """An event was not acknowledged. The publisher remains usable."""

    def __init__(self, cause: MeridianError, may_be_stored: bool = False, prefix: str = "") -> None:
        super().__init__(cause.reason, prefix + cause.message, code=cause.code, details=cause.details)
        self.may_be_stored = may_be_stored
        """If true, the event may be in the stream, and publishing it again can create a duplicate."""


class GapError(MeridianError):
    """Events were deleted before they were read. See `gap_policy` for what happens next."""

    def __init__(self, gap: Gap, *, stops: bool = False) -> None:
        super().__init__(Reason.GAP, str(gap))
        self.gap = gap
        if stops:
            self.advice = "Reset the group or change the cursor, then start a new consumer."
        else:
            self.advice = f"Read again to continue after them. {self.advice}"


class DecodeError(MeridianError):
    """An event does not match the consumer's schema. Iterating again continues after it."""

    def __init__(self, event: Event[bytes], problem: object) -> None:
        super().__init__(Reason.UNDECODABLE, f"cannot decode offset {event.offset} of lane {event.lane}: {problem}")
        self.event = event


class PartitionsLostError(MeridianError):
    """A commit failed because the member no longer owns the partitions."""

    def __init__(self, partitions: list[int]) -> None:
        super().__init__(Reason.PARTITIONS_LOST, f"cannot commit: this member no longer owns partitions {partitions}")
        self.partitions = partitions


def from_message(error: proto.Error) -> MeridianError:
    """Converts an error that is embedded in a response."""
    delay = error.retry_after_ms / 1000
    return MeridianError(error.reason, error.message, code=error.code, details=error.metadata, retry_after=delay)


def protocol_error(problem: str) -> MeridianError:
    return MeridianError(Reason.FOREIGN, f"protocol error: {problem}")


def explain_unimplemented(error: MeridianError, feature: str) -> MeridianError:
    """Replaces the error of a call that nodes before 0.4.0 do not have."""
    if error.code != UNIMPLEMENTED:
        return error
    message = f"the node does not support {feature}, which need release 0.4.0 or later; upgrade all nodes"
    return MeridianError(Reason.VERSION_UNSUPPORTED, message, code=error.code)


def is_transport_error(error: MeridianError) -> bool:
    return error.reason in (Reason.UNREACHABLE, Reason.UNTRUSTED, Reason.FOREIGN)


def check_range(name: str, value: float, lowest: float, highest: float) -> None:
    if not isinstance(value, int | float) or not lowest <= value <= highest:
        raise SettingsError(f"invalid {name} {value!r}: expected a number from {lowest} to {highest}")
