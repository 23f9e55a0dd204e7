"""Finds a run's learning rate as its user would: by trying rates on one machine with IID data."""

import math
from dataclasses import replace
from functools import cache

from benchmarks.grid.runs import SIZES, Run
from benchmarks.workloads import baselines

FIRST_RATES = {"sgd": 0.1, "adamw": 0.01}
RUNG = math.sqrt(3)  # The ratio of two neighboring rates.
SEED = 0
# A machine converges if it keeps this much of its score at the best rate.
CONVERGED_FRACTION = 0.9


def choose(run: Run) -> tuple[float, float]:
    """Return the learning rate, and its factor on the best one.

    A factor above 1 at which one machine no longer converges is replaced by 1.
    """
    sites = replace(run, members=1, size=max(SIZES), alpha=None).sites(SEED)

    def rate(rung: int) -> float:
        return float(f"{FIRST_RATES[run.optimizer] * RUNG**rung:.2g}")

    @cache
    def score(rung: int) -> float:
        value = baselines.score(baselines.pooled, run.recipe(rate(rung)), sites, SEED)
        return value if math.isfinite(value) else -math.inf

    best = 0
    while (better := max((best, best - 1, best + 1), key=score)) != best:
        best = better
    chosen = best + round(math.log(run.rate_factor, RUNG))
    if chosen > best and score(chosen) < CONVERGED_FRACTION * score(best):
        return rate(best), 1.0
    return rate(chosen), run.rate_factor
