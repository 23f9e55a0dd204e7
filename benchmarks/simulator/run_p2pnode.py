"""Runs our simulator through its public API."""

from __future__ import annotations

from typing import Any

import p2pnode
from benchmarks.common.records import Record
from benchmarks.simulator.process import peak_rss_mib, total_cpu_seconds
from benchmarks.simulator.workload import LOCAL_STEPS, make_task

ROUND_S = 2.0  # As in quickstart.


def quickstart(**keys: Any) -> Record:
    """Run quickstart with all its evaluations. A low accuracy is a result, not a failure."""
    return _simulate(scenario="quickstart", target_accuracy=0.0, **keys)


def sparse(**keys: Any) -> Record:
    """Run the workload. Sparse mode chooses the steps per round itself."""
    return _run_workload(mode="sparse", **keys)


def models(**keys: Any) -> Record:
    """Run the workload with the default merge rule. `cycle_s` prevents shorter early rounds."""
    return _run_workload(mode="models", local_steps=LOCAL_STEPS, cycle_s=ROUND_S, **keys)


def _run_workload(rounds: int, **keys: Any) -> Record:
    seconds = (rounds + 1) * ROUND_S  # Nodes start at random times during the first round.
    return _simulate(
        task=make_task,
        alpha=0.0,
        start_s=ROUND_S,
        step_s=ROUND_S / LOCAL_STEPS,
        seconds=seconds,
        evaluate_s=seconds,
        **keys,
    )


def _simulate(nodes: int, **keys: Any) -> Record:
    result = p2pnode.simulate(nodes=nodes, keep_weights=False, progress=False, **keys)
    (summary,) = result.summary
    return {
        "steps": round(summary["steps"] * nodes),
        "accuracy": summary["mean"],
        "cpu_s": total_cpu_seconds(),
        "peak_rss_mib": peak_rss_mib(),
        "failed_checks": len(result.failures),
    }
