"""Tells the differences between a figure's runs from their noise."""

from collections.abc import Mapping, Sequence

import attrs

from tools.bench.projects import Figure, Result
from tools.course.facts import SPREAD

PERCENT_MIN = 10
"""The noise that is assumed even if no repeats show it."""


@attrs.frozen
class Noise:
    """By how many percent a measurement may fall behind another of the same configuration."""

    percent: int

    def hides(self, one: float, other: float) -> bool:
        """Return whether two measurements are too close to call them different."""
        return min(one, other) >= max(one, other) * (1 - self.percent / 100)

    def __str__(self) -> str:
        if self.percent == PERCENT_MIN:
            return f"Differences of up to {self.percent} % are taken for noise."
        return f"Differences of up to {self.percent} % are taken for noise, since repeats of a run differed so much."


def spread_of(repeats: Sequence[Result]) -> dict[str, str]:
    """Return the fact for the log of a repeated benchmark."""
    rates = [each.run.throughput for each in repeats]
    return {SPREAD: f"{(1 - min(rates) / max(rates)) * 100:.0f}"}


def noise_of(figure: Figure, results: Mapping[str, Result]) -> Noise:
    """Return the largest spread among a figure's runs."""
    runs = [results[each.name] for series in figure.series for _, each in series.points if each.name in results]
    spreads = [run.facts.get(SPREAD, "") for run in runs]
    return Noise(max([PERCENT_MIN, *(int(spread) for spread in spreads if spread.isdecimal())]))
