"""Simulations whose failure must not become a figure."""

from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any

import p2pnode
from benchmarks.common.digests import digest
from benchmarks.common.records import Record
from benchmarks.workloads.cache import cached
from p2pnode.simulations.result import Result
from p2pnode.tasks import images

BASELINES = ("alone", "fedavg", "fedavg(clients=2)", "diloco", "dpsgd", "epidemic", "sgp", "choco")


def simulate(*task: Any, **keys: Any) -> dict[str, Result]:
    """Call `p2pnode.simulate` for one seed, and return each arm's run. Raises `RuntimeError`."""
    result = p2pnode.simulate(*task, progress=False, **keys)
    if not result.ok:
        raise RuntimeError(result.failures[0])
    return {arm: run for arm, [run] in result.runs.items()}


def cached_baseline(run: Callable[[], Record], *files: Path) -> Record:
    """Return the figures of a simulated baseline on images, from the cache if it is unchanged."""
    return cached(run, depends_on=[baselines_trace(), Path(images.__file__), files])


@cache
def baselines_trace() -> str:
    """Return a hash of short runs of the simulator's baselines, in which no protocol takes part."""
    arms = {name: {"baseline": name} for name in BASELINES}
    keys = {"nodes": 4, "alpha": 0.5, "steps": 12, "local_steps": 4, "baseline_lr_factors": 1}
    runs = simulate("digits", arms=arms, seed=1, **keys)
    return digest(*((run.series[-1].nodes, run.weights) for run in runs.values()))
