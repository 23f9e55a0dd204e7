"""Is p2pnode as good as FedAvg on a published benchmark, and with a thousand devices?

    python -m benchmarks standard niid_bench [--arms "2 classes"] [--epochs 100] [--save]
    python -m benchmarks standard fleet --seeds 1

The accuracy is that of the worst node. The exit status is 1 if a run fails.
"""

from __future__ import annotations

import argparse
import json
import sys
import time
from itertools import product

import p2pnode
from benchmarks import RESULTS, store
from p2pnode.simulations.scenarios.loading import read_file

METHODS = {"p2pnode": "", "FedAvg": "fedavg"}


def measure(scenario: str, keys: store.Record, seed: int) -> store.Record:
    """Return the figures of one run, or exit if it fails."""
    began = time.process_time()
    result = p2pnode.simulate(scenario=scenario, arms={"run": keys}, seed=seed)
    if not result.ok:
        sys.exit(result.failures[0])
    series = result.runs["run"][0].series
    return {
        "accuracy": round(100 * series[-1].accuracy_min, 2),
        "curve": [round(100 * point.accuracy_mean, 1) for point in series],
        "steps": series[-1].steps,
        "sent_mb": series[-1].bytes / 1e6,
        "cpu_s": round(time.process_time() - began),
    }


def main() -> None:
    """Run the command line."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks standard", description=__doc__)
    parser.add_argument("scenario", choices=["niid_bench", "fleet"])
    parser.add_argument("--arms", nargs="+")
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=list(METHODS))
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    parser.add_argument("--epochs", type=int, help="of niid_bench")
    parser.add_argument("--save", action="store_true", help="add the runs to the stored results")
    options = parser.parse_args()
    file = read_file(options.scenario)
    arms = file.arms or {"": {}}
    if not set(options.arms or ()) <= arms.keys():
        parser.error(f"unknown arm; expected one of: {', '.join(arms)}")
    for seed, arm, method in product(options.seeds, options.arms or arms, options.methods):
        case = {"scenario": options.scenario, "arm": arm, "method": method}
        keys = arms[arm] | {"baseline": METHODS[method]}
        if options.epochs:
            case["arm"] += f", {options.epochs} epochs"
            keys |= {"epochs": options.epochs, "seconds": 20 * options.epochs}
        record = case | {"seed": seed} | measure(options.scenario, keys, seed)
        print(json.dumps(record), flush=True)
        if options.save:
            store.add(RESULTS / "standard.jsonl", record, case=list(case))


if __name__ == "__main__":
    main()
