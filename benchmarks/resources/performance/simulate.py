"""Measures the speed and memory of large simulations, and of gossipy if it is installed.

Each measurement runs in its own process (`simulator_run.py`). p2pnode and gossipy alternate, so
that a busy machine slows both.
"""

from __future__ import annotations

import json
import subprocess
import sys
from importlib.metadata import distributions

from benchmarks.resources.performance.children import BenchError, Document, machine, progress
from p2pnode.config.loading import child_environment

RUN_S_MAX = 3600.0  # The timeout for one measurement.
WORK = {"mlp": 100, "logreg": 1000}  # number of nodes for each kind of work
FEWER = 4  # the second measurement has this many times fewer nodes, which gives the memory of each


def run(rounds: int, share: float) -> Document:
    """Measure `rounds` of each workload, with a `share` of its nodes. Raises BenchError."""
    is_beside = any(package.name == "gossipy-dfl" for package in distributions())
    measured: dict[str, Document] = {}
    ratios: dict[str, float] = {}
    settled: dict[str, float] = {}
    kib: dict[str, int] = {}  # that each further node takes, with its samples
    for work, usual in WORK.items():
        nodes = max(FEWER * 2, round(share * usual))
        many = measured[work] = _measure("faithful", work, nodes, rounds)
        for side in ("gossipy", "fast") if is_beside else ("fast",):
            measured[f"{work}_{side}"] = _measure(side, work, nodes, rounds)
        few = measured[f"{work}_fewer"] = _measure("faithful", work, nodes // FEWER, rounds)
        kib[work] = int(
            1024 * (many["growth_mib"] - few["growth_mib"]) / (many["nodes"] - few["nodes"])
        )
        if is_beside:
            gossipy_rate = measured[f"{work}_gossipy"]["updates_per_s"]
            ratios |= {
                name: round(measured[name]["updates_per_s"] / gossipy_rate, 2)
                for name in (work, f"{work}_fast")
            }
            settled[work] = round(many["settled_updates_per_s"] / gossipy_rate, 2)
    return {
        "ok": True,
        "ratio_to_gossipy": ratios or None,
        "settled_ratio_to_gossipy": settled or None,
        "kib_per_node": kib,
        "models_per_node": {
            work: round(kib[work] * 1024 / (4 * measured[work]["parameters"]), 1) for work in WORK
        },
        "runs": measured,
        "rounds": rounds,
        **machine(),
    }


def _measure(side: str, work: str, nodes: int, rounds: int) -> Document:
    progress(f"{nodes} nodes, {work}, {side}")
    command = [
        sys.executable,
        "-P",
        "-m",
        "benchmarks.resources.performance.simulator_run",
        side,
        work,
        str(nodes),
        str(rounds),
    ]
    try:
        done = subprocess.run(
            command,
            capture_output=True,
            text=True,
            env=child_environment(),
            timeout=RUN_S_MAX,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise BenchError(
            f"{nodes} nodes with {work}, {side}, took more than {RUN_S_MAX:.0f} s"
        ) from None
    if done.returncode:
        raise BenchError(
            f"{nodes} nodes with {work}, {side}, failed: "
            f"{' '.join(done.stderr.splitlines()[-2:]) or 'no output'}"
        )
    found: Document = json.loads(done.stdout.splitlines()[-1])
    return found
