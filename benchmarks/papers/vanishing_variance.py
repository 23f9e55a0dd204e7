"""Compares plain and variance-corrected averaging of independently initialized models.

It stores the results and draws the plot, which takes about 17 minutes of one core. Further
arguments, such as `--set seconds=100`, go to `p2pnode simulate`.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
from pathlib import Path

from benchmarks import REPORTS, RESULTS, store


def main() -> None:
    """Simulate both merge rules, and print their final accuracies."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--results", type=Path, default=RESULTS / "vanishing_variance.jsonl")
    parser.add_argument("--plot", type=Path, default=REPORTS / "vanishing_variance.png")
    options, flags = parser.parse_known_args()
    command = [sys.executable, "-m", "p2pnode", "simulate", "vanishing_variance", "--json", *flags]
    command += ["--compare", "merge=FedAvg,VarianceCorrected", "--plot", str(options.plot)]
    for run in json.loads(subprocess.check_output(command))["runs"]:
        store.add(options.results, run, case=["label"])
        print(f"{run['label']}: {run['series'][-1]['accuracy_mean']:.3f}")


if __name__ == "__main__":
    main()
