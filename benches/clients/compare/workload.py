"""Defines the languages, their workloads and their targets."""

from dataclasses import dataclass

CLIENTS = ("meridian", "kafka")
OPERATIONS = ("publish", "consume")
PARTITIONS = 4
VALUE_BYTES = 1024


class BenchmarkError(Exception):
    """A failure that is reported without a traceback."""


class TimeLimitError(BenchmarkError):
    """A program was stopped at its deadline."""


@dataclass(frozen=True)
class Workload:
    warmup: int
    events: int

    def expected_totals(self) -> dict[str, int]:
        """The totals that a program reports if it sees each event exactly once."""
        count = self.warmup + self.events
        return {"events": count, "bytes": count * VALUE_BYTES, "checksum": count * (count - 1) // 2}


@dataclass(frozen=True)
class Language:
    name: str
    kafka_client: str
    workload: Workload
    """A trial stores `2 * (warmup + events)` events on its node, which must stay under 5 GB."""
    min_rate_ratio: float
    always_profiled: bool = False


TRIALS = 3
MAX_MEMORY_RATIO = 1.0
SMOKE_WORKLOAD = Workload(warmup=100, events=2_000)
LANGUAGES = (
    Language("python", "confluent-kafka", Workload(warmup=30_000, events=450_000), 0.7, always_profiled=True),
    Language("typescript", "kafkajs", Workload(warmup=50_000, events=300_000), 1.0),
    Language("java", "kafka-clients", Workload(warmup=300_000, events=1_000_000), 1.0),
)
