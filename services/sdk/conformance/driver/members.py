"""Controls the progress of group members and queue workers, and records what they do."""

import math
from collections import deque
from collections.abc import Callable
from typing import Any

from .agents import Actor, Agent
from .events import Event, Json
from .invariants import Action, Kind


class History:
    """The actions of all members of one group or queue, in the order in which the driver saw them."""

    def __init__(self, outcome_of: Callable[[Event], str] = lambda _: "ok") -> None:
        self.outcome_of = outcome_of
        self.actions: list[Action] = []
        self.handled: set[int] = set()
        self.stopped: set[str] = set()


class Member(Actor):
    """A group member or a worker. It needs one permit to finish an event, and holds its events until then."""

    def __init__(self, agent: Agent, op: str, history: History, **fields: Any) -> None:
        super().__init__(agent, op, **fields)
        self.history = history
        self.held: deque[Json] = deque()
        self.permits = 0.0
        self.finished = 0

    def receive(self, report: Json) -> None:
        super().receive(report)
        if report["op"] == "event":
            self.history.actions.append(Action(self.id, Kind.ATTEMPTED, Event.of(report)))
            self.held.append(report)
            self.allow(0)

    def allow(self, events: float = math.inf) -> None:
        self.permits += events
        while self.held and self.permits:
            report = self.held.popleft()
            event = Event.of(report)
            outcome = self.history.outcome_of(event)
            self.history.actions.append(Action(self.id, Kind.HANDLED if outcome == "ok" else Kind.FAILED, event))
            if outcome == "ok":
                self.history.handled.add(event.number)
            self.permits -= 1
            self.finished += 1
            self.command("finish", n=report["n"], outcome=outcome)

    def start_closing(self) -> None:
        super().start_closing()
        self.allow()
