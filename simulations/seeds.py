"""Run many scenarios or seeds in parallel, on this machine or on a Ray cluster.

A worker that dies or hangs counts as one failed run. No process is left behind, even after an
interrupt.
"""

from __future__ import annotations

import json
import queue
import shlex
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import ExitStack
from dataclasses import asdict

from p2pnode.cpus import usable_cpus
from p2pnode.errors import P2PNodeError
from p2pnode.simulations.cluster import RayWorker, ray_connection
from p2pnode.simulations.result import Document, Result
from p2pnode.simulations.scenarios.loading import load
from p2pnode.simulations.scenarios.random_faults import draw_faults
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.worker import ProcessWorker

SEED_S_MAX = 600.0  # Wall-clock time. A longer run counts as hung.
DIED = "the run crashed or timed out"

RunsProgress = Callable[[int], None]  # Called with the number of finished runs.


def seed_document(result: Result) -> Document:
    """Return the JSON summary of one seed's run."""
    names = (
        "trace_hash",
        "violations",
        "nodes",
        "events",
        "virtual_seconds",
        "wall_seconds",
        "spread",
        "spread_control",
    )
    scenario = result.scenario
    document = {
        name: getattr(result, name)
        for name in (*names, "injected_faults", "faults", "metric", "is_share")
    }
    document["violations"] = result.violation_messages
    document["ledger"] = None if result.ledger is None else asdict(result.ledger)
    document["end"] = result.series[-1].document() if result.series else None
    # List a failed run's randomly chosen faults as `--set` values. regressions.toml stores them, so
    # that the run can be repeated even if `draw_faults` later picks other faults for this seed.
    if scenario.draw and not result.ok:
        keys = draw_faults(scenario.seed, scenario.seconds, scenario.heal_s, scenario.mode)
        limits = keys.pop("limits", {})
        document["drawn"] = [
            'draw=""',
            *(f"{key}={json.dumps(getattr(scenario, key))}" for key in keys),
            *(f"limits.{name}={scenario.limits[name]}" for name in limits),
        ]
    return {"seed": scenario.seed, "mode": scenario.mode, "ok": result.ok, **document}


def repeat_command(source: str, changes: Sequence[str], seed: int) -> str:
    """Return the command that runs one seed again."""
    sets = [word for change in changes for word in ("--set", change)]
    return shlex.join(["p2pnode", "simulate", source, "--seed", str(seed), *sets])


def run_seeds(
    source: str,
    changes: Sequence[str],
    seeds: Sequence[int],
    *,
    workers: int = 0,
    progress: RunsProgress | None = None,
    ray: str | None = None,
) -> list[Document]:
    """Run one scenario with each seed, and return their summaries in order. See `run_all`."""
    runs = run_all(
        [load(source, changes, seed) for seed in seeds],
        workers=workers,
        progress=progress,
        seconds_max=SEED_S_MAX,
        ray=ray,
    )
    died = {"ok": False, "violations": [f"end: {DIED}"]}
    return [
        {"seed": seed, **died} if run is None else seed_document(run)
        for seed, run in zip(seeds, runs, strict=True)
    ]


def run_all(
    scenarios: Sequence[Scenario],
    *,
    workers: int = 0,
    progress: RunsProgress | None = None,
    seconds_max: float | None = None,
    ray: str | None = None,
) -> list[Result | None]:
    """Run scenarios in parallel.

    Args:
        scenarios: The scenarios to run.
        workers: Number of processes, or 0 for one per core.
        progress: Called with the number of finished runs.
        seconds_max: Limit on the wall-clock time of each run.
        ray: Address of a Ray cluster to use instead of this machine.

    Returns:
        The results in the order of `scenarios`, with None for each run that died or timed out.

    Raises:
        ConfigError: A scenario can't be run, or the cluster can't be reached.
        ClusterRunFailed: A run raised another exception on the cluster.
    """
    with ExitStack() as stack:
        cores = usable_cpus() if ray is None else stack.enter_context(ray_connection(ray))
        count = min(len(scenarios), workers or cores)
        pool = stack.enter_context(ThreadPoolExecutor(count))
        idle: queue.SimpleQueue[ProcessWorker | RayWorker] = queue.SimpleQueue()
        for _ in range(count):
            worker = ProcessWorker(seconds_max) if ray is None else RayWorker(seconds_max)
            stack.callback(worker.stop)  # After an error, this also ends the runs in progress.
            idle.put(worker)
        stack.callback(pool.shutdown, wait=False, cancel_futures=True)

        def run_on_idle_worker(scenario: Scenario) -> Result | None:
            worker = idle.get()
            try:
                outcome = worker.run(scenario)
            finally:
                idle.put(worker)
            if isinstance(outcome, P2PNodeError):
                raise outcome
            return outcome

        futures = [pool.submit(run_on_idle_worker, scenario) for scenario in scenarios]
        for finished, future in enumerate(as_completed(futures), 1):
            future.result()  # Raise the first error without waiting for the other runs.
            if progress is not None:
                progress(finished)
        return [future.result() for future in futures]
