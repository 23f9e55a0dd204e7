"""Runs the scenarios of the four source papers. The exit status is 1 if a claim does not hold.

Fashion-MNIST is read from P2PNODE_DATA, or downloaded.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Mapping

import p2pnode
from benchmarks import RESULTS, store

# An arm, another that ends close to it, and a third that ends worse.
PAPERS = {
    "vanishing_variance": ("variance-corrected", "fedavg", "plain gossip"),
    "disaster": ("half lost, repair", "no loss", "half lost"),
    "modest": ("80 % gone", "MoDeST", "alone"),
    "just_one_byte": ("one byte", "float32", "one node"),
}
SHORTFALL_MAX = 0.04
LEAD_MIN = 0.01


def claim_holds(paper: str, means: Mapping[str, float]) -> bool:
    """Return True if the mean accuracies of a paper's arms compare as `PAPERS` expects."""
    ours, close, worse = (means[arm] for arm in PAPERS[paper])
    return ours > close - SHORTFALL_MAX and ours > worse + LEAD_MIN


def main() -> None:
    """Run the chosen papers in this process, and print their results with the CPU time."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--papers", nargs="+", choices=PAPERS, default=PAPERS)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--save", action="store_true", help="store the results and the figures")
    options = parser.parse_args()
    origin = store.current_origin()  # Before the figures change.
    failed = []
    for paper in options.papers:
        began = time.process_time()
        result = p2pnode.simulate(scenario=paper, seeds=options.seeds)
        cpu_s = round((time.process_time() - began) / options.seeds)
        print(f"{paper}: {cpu_s} CPU seconds per seed\n{result}", flush=True)
        if not claim_holds(paper, {row["arm"]: row["mean"] for row in result.summary}):
            failed.append(paper)
        if not options.save:
            continue
        result.plot(RESULTS / f"{paper}.png")
        for arm, runs in result.runs.items():
            for run in runs:
                record = {"paper": paper, "arm": arm, "seed": run.scenario.seed}
                record |= run.series[-1].document() | {"paper_cpu_s": cpu_s, "ok": run.ok}
                store.add(RESULTS / "claims.jsonl", record, case=["paper", "arm"], origin=origin)
    if failed:
        sys.exit(f"claims that do not hold: {', '.join(failed)}")


if __name__ == "__main__":
    main()
