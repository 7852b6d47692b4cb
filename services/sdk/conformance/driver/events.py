"""Defines the events that agents and the CLI report, and the failure of a test."""

from dataclasses import dataclass
from typing import Any, NamedTuple

Json = dict[str, Any]


class Failure(Exception):
    """A client violated the contract, or the test could not run."""


def require(condition: object, problem: str) -> None:
    if not condition:
        raise Failure(problem)


class Position(NamedTuple):
    region: int
    partition: int
    offset: int

    @staticmethod
    def of(report: Json) -> Position:
        return Position(report["region"], report["partition"], int(report["offset"]))

    @property
    def lane(self) -> tuple[int, int]:
        return self.region, self.partition


@dataclass(frozen=True)
class Event:
    """A numbered event. Its value is its number as text."""

    number: int
    position: Position
    key: str | None = None
    may_be_repeated: bool = False
    tries: int = 0

    @staticmethod
    def of(report: Json) -> Event:
        key = None if report["key"] is None else bytes.fromhex(report["key"]).decode()
        number = int(bytes.fromhex(report["value"]))
        return Event(number, Position.of(report), key, report.get("may_be_repeated", False), report.get("tries", 0))
