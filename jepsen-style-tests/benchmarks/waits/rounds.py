"""Measures several systems in turn, and prints how they compare."""

import statistics
import time
from collections.abc import Callable, Mapping

from ..cluster import say
from ..tasks import spread

# Seconds, by the name of what was measured.
Seconds = dict[str, float]


def median_seconds(action: Callable[[], object], times: int = 1) -> float:
    samples = []
    for _ in range(times):
        began = time.perf_counter()
        action()
        samples.append(time.perf_counter() - began)
    return statistics.median(samples)


def compare(rounds: int, systems: Mapping[str, Callable[[], Seconds]]) -> None:
    """One of the systems is `ares`. Their order is reversed in every other round."""
    found: dict[str, list[Seconds]] = {name: [] for name in systems}
    for number in range(rounds):
        for name in sorted(systems, reverse=number % 2 == 1):
            found[name].append(systems[name]())
    for row in found["ares"][0]:
        seconds = {name: [measured[row] for measured in by_round] for name, by_round in found.items()}
        result = {f"{name}_ms": round(1000 * statistics.median(values), 1) for name, values in seconds.items()}
        ours = seconds.pop("ares")
        ratios = {
            f"{name}_ratio": spread([its / own for its, own in zip(values, ours, strict=True)], 2)
            for name, values in seconds.items()
        }
        say(figure=row, **result, **ratios)
