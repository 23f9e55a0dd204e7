"""Accuracy against traffic, for p2pnode and the standard synchronous methods.

    python -m benchmarks methods [--save]    the figure in results/methods.png
    python -m benchmarks methods --cost      CPU time over that of local steps, with 100 nodes

Eight simulated nodes train an MLP on skewed shards of Fashion-MNIST, with a cosine schedule. For
each method and number of rounds, another seed chooses the learning rate and the method's arguments.
"""

from __future__ import annotations

import argparse
import json
import math
import time
from collections import defaultdict
from dataclasses import replace
from functools import cache
from statistics import fmean

from torch.optim import SGD

import p2pnode
from benchmarks import RESULTS, store
from p2pnode.figures import COLORS, figure_axes
from p2pnode.simulations.result import Point
from p2pnode.simulations.scenarios.groups import METHODS
from p2pnode.tasks.images import plain_fashion_mnist

FILE = RESULTS / "methods.jsonl"
NODES = 8
STEPS = 400
ROUNDS = (10, 50, STEPS)
TUNING_SEED = 0
SEEDS = (1, 2, 3)
FIRST_RATE = 0.1
VARIANTS = {
    "p2pnode": [""],
    "FedAvg": ["fedavg", "fedavg(momentum=0.6)"],
    "DiLoCo": ["diloco", "diloco(lr=1, momentum=0.6)"],
    "D-PSGD": ["dpsgd"],
    "Epidemic Learning": ["epidemic"],
    "SGP": ["sgp"],
    "CHOCO-SGD": ["choco", "choco(gamma=0.9)"],
    "CHOCO-SGD, top 1 %": ["choco(top=0.01, gamma=0.05)", "choco(top=0.01, gamma=0.2)"],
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

    keys = {"baseline": variant, "baseline_rounds": rounds, "baseline_lr_factors": 1}
    result = p2pnode.simulate(
        make_task,
        nodes=NODES,
        alpha=0.3,
        steps=STEPS,
        seed=seed,
        test_samples=2000 if seed == TUNING_SEED else 10_000,
        **(keys if variant else {}),
    )
    return result.runs["swarm"][0].series[-1]


def tune(variant: str, rounds: int) -> tuple[float, str, float]:
    """Return an accuracy, the variant, and a rate that is no worse than its half and its double."""

    def accuracy(rate: float) -> float:
        return train(variant, rate, rounds=rounds, seed=TUNING_SEED).accuracy_mean

    rate = FIRST_RATE
    for factor in (2, 0.5):
        while accuracy(rate * factor) > accuracy(rate):
            rate *= factor
    return accuracy(rate), variant, rate


def draw() -> None:
    """Draw the stored results."""
    methods = defaultdict(lambda: defaultdict(dict))
    for run in store.read(FILE):
        methods[run["method"]][run["rounds"]][run["seed"]] = run
    title = f"{NODES} nodes, {STEPS} steps each; lines join {', '.join(map(str, ROUNDS))} rounds"
    with figure_axes(FILE.with_suffix(".png"), title, "MB sent by each node") as axes:
        for color, (method, by_rounds) in zip(COLORS, methods.items(), strict=False):
            cases = [runs.values() for runs in by_rounds.values()]
            scores = [[run["accuracy"] for run in runs] for runs in cases]
            axes.errorbar(
                [fmean(run["sent_mb"] for run in runs) for runs in cases],
                list(map(fmean, scores)),
                list(map(store.standard_error, scores)),
                fmt="*" if method == "p2pnode" else ".-",
                markersize=16 if method == "p2pnode" else 8,
                color=color,
                label=method,
            )
        axes.set(xscale="log", ylabel="final accuracy of the nodes, % (mean ± standard error)")
        axes.xaxis.set_major_formatter("{x:g}")
        axes.grid(alpha=0.25)
        axes.legend(frameon=False)


def print_costs() -> None:
    """Print the CPU time of each method's whole run, over that of nodes that train alone."""

    def cpu_s(name: str, steps: int = 100) -> float:
        began = time.process_time()
        keys = {"nodes": 100, "steps": steps, "local_steps": 10, "baseline_lr_factors": 1}
        p2pnode.simulate(scenario="fleet", arms={name: {"baseline": name}}, test_samples=1, **keys)
        return time.process_time() - began

    cpu_s("alone", steps=1)  # Loads the data.
    alone_s = cpu_s("alone")
    print({name: round(cpu_s(name) / alone_s, 2) for name in METHODS})


def main() -> None:
    """Run the command line."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks methods", description=__doc__)
    parser.add_argument("--only", nargs="+", choices=VARIANTS, default=list(VARIANTS))
    parser.add_argument("--cost", action="store_true")
    parser.add_argument("--save", action="store_true", help="store the runs, and draw the figure")
    options = parser.parse_args()
    if options.cost:
        print_costs()
        return
    for method in options.only:
        for rounds in [0] if method == "p2pnode" else ROUNDS:
            _, variant, rate = max(tune(each, rounds) for each in VARIANTS[method])
            for seed in SEEDS:
                end = train(variant, rate, rounds=rounds, seed=seed)
                case = {"method": method, "rounds": rounds}
                record = case | {"seed": seed, "variant": variant, "rate": rate}
                record |= {"accuracy": 100 * end.accuracy_mean, "sent_mb": end.bytes / NODES / 1e6}
                print(json.dumps(record), flush=True)
                if options.save:
                    store.add(FILE, record, case=list(case))
    if options.save:
        draw()


if __name__ == "__main__":
    main()
