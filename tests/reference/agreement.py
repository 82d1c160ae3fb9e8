"""Compares a figure of Cairn with the clients' own record.

The clients keep running, and no two clocks cut a period at the same request. So a figure must lie between the clients' values for a
slightly shorter and a slightly longer period.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from traffic import Exchange, Traffic

Measure = Callable[[Exchange], float]
# A quantile is within a quarter.
QUANTILE_ERROR = 1.25


@dataclass(frozen=True)
class Period:
    """The requests that surely ended in a period, and those that may have."""

    surely: Sequence[Exchange]
    maybe: Sequence[Exchange]

    @staticmethod
    def of(traffic: Traffic, start: float, end: float, margin: float = 1.5) -> Period:
        return Period(traffic.between(start + margin, end - margin), traffic.between(start - margin, end + margin))

    def where(self, keeps: Callable[[Exchange], bool]) -> Period:
        return Period(list(filter(keeps, self.surely)), list(filter(keeps, self.maybe)))

    def labelled(self, labels: Mapping[str, object]) -> Period:
        """The part that a series or a row with these labels stands for."""
        return self.where(lambda exchange: all(labels.get(name, value) == value for name, value in exchange.workload.labels().items()))

    def check_sum(self, figure: float, measure: Measure) -> None:
        low, high = (sum(map(measure, part)) for part in (self.surely, self.maybe))
        # Prometheus extends a rate to the ends of its window.
        assert 0 < 0.95 * low <= figure <= 1.05 * high, f"{figure} isn't within the clients' {low} to {high}"

    def check_share(self, figure: float, part: Measure, whole: Measure) -> None:
        shares = [sum(map(part, each)) / max(1, sum(map(whole, each))) for each in (self.surely, self.maybe)]
        error = 0.03 + 1 / max(1, len(self.surely))
        assert min(shares) - error <= figure <= max(shares) + error, f"{figure} isn't near the clients' {shares}"

    def check_quantile(self, figure: float, quantile: float, measure: Measure, delay: float) -> None:
        """`delay` is what the way to a client on a busy machine may add."""
        assert self.surely, "no request"
        parts = [sorted(map(measure, part)) for part in (self.surely, self.maybe)]
        # Definitions of a quantile differ by one rank.
        low = min(values[max(0, int(quantile * len(values)) - 1)] for values in parts)
        high = max(values[min(len(values) - 1, int(quantile * len(values)) + 1)] for values in parts)
        assert (low - delay) / QUANTILE_ERROR <= figure <= high * QUANTILE_ERROR, f"{figure} isn't within the clients' {low} to {high}"
