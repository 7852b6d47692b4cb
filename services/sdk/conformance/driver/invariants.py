"""Checks recorded histories against the invariants in services/sdk/scenarios/README.md. Does no I/O."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from enum import Enum, auto
from typing import NamedTuple

from .events import Event, Json, Position, require


class Kind(Enum):
    ATTEMPTED = auto()
    HANDLED = auto()
    FAILED = auto()


class Action(NamedTuple):
    member: str
    kind: Kind
    event: Event


def check_key_order(events: Iterable[Event], reader: str) -> None:
    """Requires that events with the same key and origin region first appear in the order of their numbers."""
    latest: dict[tuple[str, int], int] = {}
    seen: set[Position] = set()
    for event in events:
        if event.key is not None and event.position not in seen:
            seen.add(event.position)
            previous = latest.get((event.key, event.position.region), -1)
            require(previous < event.number, f"{reader} has event {event.number} after {previous}, with the same key")
            latest[event.key, event.position.region] = event.number


def check_publisher(outcomes: Mapping[int, Json], stored: Sequence[Event], *, may_fail: bool) -> None:
    copies = Counter(event.number for event in stored)
    positions = {event.number: event.position for event in stored}
    for number, count in copies.items():
        require(number in outcomes, f"event {number} is stored, but has no outcome")
        require(count == 1, f"event {number} is stored {count} times")
    for number, outcome in outcomes.items():
        position = positions.get(number)
        if outcome["op"] == "ack":
            require(position == Position.of(outcome), f"event {number} has the position {position}, but got {outcome}")
        else:
            require(may_fail, f"an event failed: {outcome}")
            require(outcome["may_be_stored"] or not position, f"event {number} is stored, but got {outcome}")
    check_key_order(stored, "the stream")


def check_consumer(delivered: Sequence[Event], stored: Sequence[Event]) -> None:
    next_offsets: Counter[tuple[int, int]] = Counter()
    for event in delivered:
        expected = next_offsets[event.position.lane]
        require(event.position.offset == expected, f"the consumer got {event.position}, but offset {expected} was next")
        next_offsets[event.position.lane] += 1
    differences = set(delivered) ^ set(stored)
    require(not differences, f"the consumer and the stream differ in {next(iter(differences), None)}")
    check_key_order(delivered, "the consumer")


def check_group(history: Sequence[Action], *, may_repeat: bool) -> None:
    next_offsets: Counter[tuple[int, int]] = Counter()
    for member, kind, event in history:
        lane, offset = event.position.lane, event.position.offset
        if kind is Kind.HANDLED:
            next_offsets[lane] = max(next_offsets[lane], offset + 1)
        elif event.may_be_repeated:
            require(may_repeat, f"{member} got event {event.number} marked as may_be_repeated")
        else:
            require(offset >= next_offsets[lane], f"{member} got event {event.number} again or late, without a mark")
    check_key_order((action.event for action in history), "the group")


def check_queue(
    history: Sequence[Action],
    *,
    stopped: Iterable[str] = (),
    is_ordered: bool = False,
    may_repeat: bool = False,
    counts_attempts: bool = True,
) -> None:
    """`stopped` names the workers that were killed or suspended. Their leases and acknowledgements are void."""
    void = set(stopped)
    holders: dict[int, str] = {}
    handlers: dict[int, str] = {}
    tries: Counter[int] = Counter()
    latest_of_key: dict[tuple[str | None, int], int] = {}
    for member, kind, event in history:
        number = event.number
        if kind is not Kind.ATTEMPTED:
            if holders.get(number) == member:
                del holders[number]
            if kind is Kind.HANDLED and member not in void:
                handlers[number] = member
            continue
        # A worker can be suspended just before it starts a handler, and resume after a later attempt.
        if member in void and event.tries < tries[number]:
            continue
        got = f"{member} got event {number}"
        require(number not in holders, f"{got}, which {holders.get(number)} holds")
        require(may_repeat or number not in handlers, f"{got}, which {handlers.get(number)} had handled")
        step = event.tries - tries[number]
        is_counted = step == 1 or (step > 1 and (may_repeat or void))
        require(is_counted or not counts_attempts, f"{got} as attempt {event.tries} after attempt {tries[number]}")
        if is_ordered and event.key is not None and not may_repeat:
            later = latest_of_key.get((event.key, event.position.region), -1)
            require(later <= number, f"{got} after event {later}, with the same key")
            latest_of_key[event.key, event.position.region] = number
        tries[number] = event.tries
        if member not in void:
            holders[number] = member
    if is_ordered:
        check_key_order((action.event for action in history), "the queue")
