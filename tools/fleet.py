"""Measures for how much of the time a converged fleet of devices with steady streams trains.

    python -m tools.fleet --devices 50 --seed 1

Real cores and learners run in virtual time. Each device sees six of ten classes. A line shows the
share of the time for which devices were awake since the line before, and the accuracy that they
serve on all classes.
"""

import argparse
import json
import random
from statistics import fmean

import torch

from tests.campaign.members.workload import CLASSES
from tests.support.fleet import Fleet, Sensor

OWN_CLASSES = 6
CONVERGE_S = 60
WATCH_S = 200


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--devices", type=int, default=50)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--periods", type=int, default=3, help=f"of {WATCH_S} s each")
    given = parser.parse_args()
    torch.set_num_threads(1)
    rng = random.Random(given.seed)
    numbers = range(given.devices)
    sensors = [Sensor(classes=rng.sample(range(CLASSES), OWN_CLASSES)) for _ in numbers]
    fleet = Fleet(sensors, seed=given.seed)
    fleet.start(*numbers)
    for seconds in (CONVERGE_S, *[WATCH_S] * given.periods):
        awake = fleet.watch(seconds)
        accuracies = fleet.accuracies(numbers)
        figures = {
            "awake_max": max(awake),
            "awake_mean": fmean(awake),
            "accuracy_min": min(accuracies),
            "accuracy_mean": fmean(accuracies),
        }
        percent = {name: round(100 * value, 1) for name, value in figures.items()}
        print(json.dumps({"seconds": round(fleet.now), **percent}), flush=True)


if __name__ == "__main__":
    main()
