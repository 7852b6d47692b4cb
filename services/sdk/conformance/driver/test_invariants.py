"""Checks that each invariant detects the fault that it is meant to detect."""

import unittest
from dataclasses import replace

from .events import Event, Failure, Position
from .invariants import Action, Kind, check_consumer, check_group, check_publisher, check_queue


def event(number, offset=None, partition=0, **fields):
    return Event(number, Position(1, partition, number if offset is None else offset), "k", **fields)


def ack(offset, partition=0):
    return {"op": "ack", "region": 1, "partition": partition, "offset": str(offset)}


def nack(may_be_stored):
    return {"op": "nack", "may_be_stored": may_be_stored}


def handled(member, *events):
    return [Action(member, kind, item) for item in events for kind in (Kind.ATTEMPTED, Kind.HANDLED)]


class InvariantsTest(unittest.TestCase):
    def fails(self, text, check, *arguments, **options):
        with self.assertRaisesRegex(Failure, text):
            check(*arguments, **options)

    def test_publisher(self):
        check_publisher({0: ack(0), 1: nack(True), 2: nack(False)}, [event(0), event(1)], may_fail=True)
        for text, outcomes, stored in [
            ("position None", {0: ack(0)}, []),
            ("has the position", {0: ack(1)}, [event(0)]),
            ("stored 2 times", {0: ack(1)}, [event(0), event(0, 1)]),
            ("no outcome", {}, [event(0)]),
            ("is stored, but got", {0: nack(False)}, [event(0)]),
            ("same key", {0: ack(1), 1: ack(0)}, [event(1, 0), event(0, 1)]),
        ]:
            self.fails(text, check_publisher, outcomes, stored, may_fail=True)
        self.fails("an event failed", check_publisher, {0: nack(True)}, [], may_fail=False)

    def test_consumer(self):
        stored = [event(0), event(1), event(2, 0, partition=1)]
        check_consumer(stored, stored)
        self.fails("was next", check_consumer, stored[1:], stored)
        self.fails("was next", check_consumer, [*stored, stored[1]], stored)
        self.fails("differ", check_consumer, stored[:2], stored)
        self.fails("same key", check_consumer, [stored[2], *stored[:2]], stored)

    def test_group(self):
        first = handled("a", event(0), event(1))
        marked = first + handled("b", event(0, may_be_repeated=True))
        check_group(marked, may_repeat=True)
        self.fails("marked", check_group, marked, may_repeat=False)
        self.fails("without a mark", check_group, first + handled("b", event(1)), may_repeat=True)
        moved = handled("a", event(1, 0, partition=1)) + handled("b", event(0))
        self.fails("same key", check_group, moved, may_repeat=True)

    def test_queue(self):
        first = event(0, tries=1)
        held, again = [Action("a", Kind.ATTEMPTED, first)], handled("b", replace(first, tries=2))
        failed = [*held, Action("a", Kind.FAILED, first)]
        check_queue(failed + again)
        check_queue(held + again, stopped=["a"])
        check_queue(handled("a", first) + again, may_repeat=True)
        check_queue(again + held, stopped=["a"])
        self.fails("as attempt 1 after", check_queue, again + held, stopped=["c"], may_repeat=True)
        self.fails("holds", check_queue, held + again)
        self.fails("had handled", check_queue, handled("a", first) + again)
        self.fails("as attempt 1", check_queue, handled("a", first, first), may_repeat=True)
        self.fails("as attempt 2", check_queue, again)
        self.fails("same key", check_queue, failed + handled("a", event(1, tries=1)) + again, is_ordered=True)
