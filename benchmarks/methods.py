"""Tunes p2pnode and the standard synchronous methods for the figure of accuracy against traffic.

    python -m benchmarks methods    prints the values for `TUNED`

Eight simulated nodes train an MLP on skewed shards of Fashion-MNIST, with a cosine schedule. For
each method and number of rounds, another seed chooses the learning rate and the method's arguments.
The modes of p2pnode have their default settings.
"""

import argparse
import math
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from statistics import fmean

from torch.optim import SGD

import p2pnode
from benchmarks.common.jobs import Measurement
from benchmarks.common.records import Record, Runs, cell, markdown, standard_error
from benchmarks.common.simulation import cached_baseline, simulate
from p2pnode.figures import COLORS, figure_axes
from p2pnode.simulations.result import Point
from p2pnode.tasks.images import plain_fashion_mnist

NODES = 8
STEPS = 400
ROUNDS = (10, 50, STEPS)
TUNING_SEED = 0
FIRST_RATE = 0.1
# Their variant is the mode.
MODES = {"p2pnode": "sparse", "p2pnode, models": "models", "p2pnode, modest": "modest"}
VARIANTS = {method: [mode] for method, mode in MODES.items()} | {
    "FedAvg": ["fedavg", "fedavg(momentum=0.6)"],
    "DiLoCo": ["diloco", "diloco(lr=1, momentum=0.6)"],
    "D-PSGD": ["dpsgd"],
    "Epidemic Learning": ["epidemic"],
    "SGP": ["sgp"],
    "CHOCO-SGD": ["choco", "choco(gamma=0.9)"],
    "CHOCO-SGD, top 1 %": ["choco(top=0.01, gamma=0.05)", "choco(top=0.01, gamma=0.2)"],
}
# The variant and the learning rate, by method and number of rounds.
TUNED = {
    ("p2pnode", 0): ("sparse", 0.4),
    ("p2pnode, models", 0): ("models", 0.4),
    ("p2pnode, modest", 0): ("modest", 0.2),
    ("FedAvg", 10): ("fedavg(momentum=0.6)", 0.2),
    ("FedAvg", 50): ("fedavg", 0.4),
    ("FedAvg", 400): ("fedavg", 0.8),
    ("DiLoCo", 10): ("diloco(lr=1, momentum=0.6)", 0.1),
    ("DiLoCo", 50): ("diloco(lr=1, momentum=0.6)", 0.2),
    ("DiLoCo", 400): ("diloco(lr=1, momentum=0.6)", 0.1),
    ("D-PSGD", 10): ("dpsgd", 0.2),
    ("D-PSGD", 50): ("dpsgd", 0.4),
    ("D-PSGD", 400): ("dpsgd", 0.4),
    ("Epidemic Learning", 10): ("epidemic", 0.2),
    ("Epidemic Learning", 50): ("epidemic", 0.2),
    ("Epidemic Learning", 400): ("epidemic", 0.8),
    ("SGP", 10): ("sgp", 0.2),
    ("SGP", 50): ("sgp", 0.2),
    ("SGP", 400): ("sgp", 0.4),
    ("CHOCO-SGD", 10): ("choco(gamma=0.9)", 0.2),
    ("CHOCO-SGD", 50): ("choco(gamma=0.9)", 0.2),
    ("CHOCO-SGD", 400): ("choco(gamma=0.9)", 0.4),
    ("CHOCO-SGD, top 1 %", 10): ("choco(top=0.01, gamma=0.2)", 0.2),
    ("CHOCO-SGD, top 1 %", 50): ("choco(top=0.01, gamma=0.05)", 0.2),
    ("CHOCO-SGD, top 1 %", 400): ("choco(top=0.01, gamma=0.05)", 0.4),
}


@cache
def train(variant: str, rate: float, *, rounds: int, seed: int) -> Point:
    """Return the end of a run."""

    def make_task(shard: p2pnode.Shard) -> p2pnode.Task:
        return replace(
            plain_fashion_mnist(shard, is_small=True),
            optimizer=lambda parameters: SGD(parameters, lr=rate, momentum=0.9),
            schedule=lambda step: (1 + math.cos(math.pi * step / STEPS)) / 2,
            batch_size=32,
        )

    keys: dict[str, object] = {"mode": variant}
    if variant not in MODES.values():
        keys = {"baseline": variant, "baseline_rounds": rounds, "baseline_lr_factors": 1}
    runs = simulate(
        make_task,
        nodes=NODES,
        alpha=0.3,
        steps=STEPS,
        seed=seed,
        test_samples=2000 if seed == TUNING_SEED else 10_000,
        **keys,
    )
    return runs["swarm"].series[-1]


def tune(variant: str, rounds: int) -> tuple[float, str, float]:
    """Return an accuracy, the variant, and a rate that is no worse than its half and its double."""

    def accuracy(rate: float) -> float:
        try:
            return train(variant, rate, rounds=rounds, seed=TUNING_SEED).accuracy_mean
        except RuntimeError:  # It has diverged, and a warning says so.
            return 0.0

    rate = FIRST_RATE
    for factor in (2, 0.5):
        while accuracy(rate * factor) > accuracy(rate):
            rate *= factor
    return accuracy(rate), variant, rate


def measure(seed: int) -> Record:
    """Return each method's points: the rounds, the nodes' mean accuracy and the traffic."""
    points = defaultdict(list)
    for (method, rounds), (variant, rate) in TUNED.items():
        run = partial(_point, variant, rate, rounds=rounds, seed=seed)
        points[method].append(run() if method in MODES else cached_baseline(run))
    return dict(points)


def _point(variant: str, rate: float, *, rounds: int, seed: int) -> Record:
    end = train(variant, rate, rounds=rounds, seed=seed)
    return {
        "rounds": rounds,
        "accuracy": round(100 * end.accuracy_mean, 2),
        "sent_mb": round(end.bytes / NODES / 1e6, 3),
    }


MEASUREMENTS = [Measurement(name="methods/all", run=measure, minutes=2.5)]


def table(results: Mapping[str, Runs]) -> str:
    """Return the points of the figure."""
    rows = [
        [
            method,
            str(runs[0]["rounds"] or ""),
            cell(runs, "accuracy"),
            cell(runs, "sent_mb", digits=2),
        ]
        for method in results["all"][0]
        for runs in _points(results, method)
    ]
    return markdown(["method", "rounds", "accuracy, %", "MB sent by each node"], rows)


def _points(results: Mapping[str, Runs], method: str) -> list[Runs]:
    return list(zip(*(run[method] for run in results["all"]), strict=True))


def draw(results: Mapping[str, Runs], path: Path) -> None:
    """Draw accuracy against traffic."""
    title = f"{NODES} nodes, {STEPS} steps each; lines join {', '.join(map(str, ROUNDS))} rounds"
    with figure_axes(path, title, "MB sent by each node") as axes:
        rivals = iter(COLORS[1:])
        markers = dict(zip(MODES, "*PD", strict=True))
        for method in results["all"][0]:
            cases = _points(results, method)
            scores = [[run["accuracy"] for run in runs] for runs in cases]
            axes.errorbar(
                [fmean(run["sent_mb"] for run in runs) for runs in cases],
                list(map(fmean, scores)),
                list(map(standard_error, scores)),
                fmt=markers.get(method, ".-"),
                markersize=16 if method == "p2pnode" else 8,
                color=COLORS[0] if method in MODES else next(rivals),
                label=method,
            )
        axes.set(xscale="log", ylabel="final accuracy of the nodes, % (mean ± standard error)")
        axes.xaxis.set_major_formatter("{x:g}")
        axes.grid(alpha=0.25)
        axes.legend(frameon=False)


def main() -> None:
    """Run the command line."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks methods", description=__doc__)
    parser.add_argument("--only", nargs="+", choices=VARIANTS, default=list(VARIANTS))
    options = parser.parse_args()
    for method in options.only:
        for rounds in [0] if method in MODES else ROUNDS:
            _, variant, rate = max(tune(each, rounds) for each in VARIANTS[method])
            print(f"{(method, rounds)}: {(variant, rate)},", flush=True)


if __name__ == "__main__":
    main()
