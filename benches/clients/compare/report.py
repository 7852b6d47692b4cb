"""Formats measurements as a Markdown table of ratios and verdicts."""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from statistics import median

from .program import Measurement
from .workload import MAX_MEMORY_RATIO, OPERATIONS, Language

Trial = dict[tuple[str, str], Measurement]
"""Measurements by client and operation."""

HEADER = (
    "| language | Kafka client | measure | Meridian | Kafka | ratio | ratio of each trial | target | verdict |\n"
    "| --- | --- | --- | ---: | ---: | ---: | --- | --- | --- |"
)


@dataclass(frozen=True)
class Metric:
    unit: str
    read: Callable[[Measurement], float]
    target_ratio: float
    higher_is_better: bool

    def format_ratio(self, ratio: float) -> str:
        """Rounds against Meridian, so that a missed target never looks met."""
        rounded = math.floor if self.higher_is_better else math.ceil
        return f"{rounded(round(ratio * 100, 6)) / 100:.2f}"

    def is_met(self, ratio: float) -> bool:
        return ratio >= self.target_ratio if self.higher_is_better else ratio <= self.target_ratio


def rows(language: Language, trials: Sequence[Trial], *, with_verdicts: bool) -> list[str]:
    metrics = (
        Metric("events/s", lambda m: m.events_per_second, language.min_rate_ratio, higher_is_better=True),
        Metric("peak MiB", lambda m: m.peak_memory_bytes / 2**20, MAX_MEMORY_RATIO, higher_is_better=False),
    )
    table = []
    for metric in metrics:
        for operation in OPERATIONS:
            meridian = [metric.read(trial["meridian", operation]) for trial in trials]
            kafka = [metric.read(trial["kafka", operation]) for trial in trials]
            ratios = [ours / theirs for ours, theirs in zip(meridian, kafka, strict=True)]
            verdict = "met" if metric.is_met(median(ratios)) else "**missed**"
            cells = (
                language.name,
                language.kafka_client,
                f"{operation}, {metric.unit}",
                f"{median(meridian):,.0f}",
                f"{median(kafka):,.0f}",
                metric.format_ratio(median(ratios)),
                ", ".join(map(metric.format_ratio, ratios)),
                f"at {'least' if metric.higher_is_better else 'most'} {metric.target_ratio:g}",
                verdict if with_verdicts else "not judged",
            )
            table.append(f"| {' | '.join(cells)} |")
    return table
