"""Runs the scenarios of the four source papers, and stores the result of each arm.

It also draws their figures in results/. Fashion-MNIST is read from P2PNODE_DATA, or downloaded.
"""

from __future__ import annotations

import argparse
import time

import p2pnode
from benchmarks import RESULTS, store

PAPERS = ("vanishing_variance", "disaster", "modest", "just_one_byte")


def main() -> None:
    """Run the chosen papers in this process, and print their results with the CPU time."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--papers", nargs="+", choices=PAPERS, default=PAPERS)
    parser.add_argument("--seeds", type=int, default=3)
    options = parser.parse_args()
    origin = store.current_origin()  # Before the figures change.
    for paper in options.papers:
        began = time.process_time()
        result = p2pnode.simulate(scenario=paper, seeds=options.seeds)
        cpu_s = round((time.process_time() - began) / options.seeds)
        print(f"{paper}: {cpu_s} CPU seconds per seed\n{result}", flush=True)
        result.plot(RESULTS / f"{paper}.png")
        for arm, runs in result.runs.items():
            for run in runs:
                record = {"paper": paper, "arm": arm, "seed": run.scenario.seed}
                record |= run.series[-1].document() | {"paper_cpu_s": cpu_s, "ok": run.ok}
                store.add(RESULTS / "claims.jsonl", record, case=["paper", "arm"], origin=origin)


if __name__ == "__main__":
    main()
