"""Attacks the updates of `sparse` mode with and without `private`, and measures what it costs.

    python -m benchmarks privacy
    python -m benchmarks privacy swarm --members 20 --steps 600

`image` reconstructs a member's only image. `membership` guesses which of two images is among a
member's 16. `swarm` guesses the classes of members with label skew, and evaluates their model.

All figures are percentages. An attack's figure is that of its test with the best mean over the
seeds, and stderr lists all tests. The noise of a privacy budget cannot be seeded, so its figures
vary between runs. Needs Opacus.
"""

import argparse
import sys
from collections import defaultdict
from collections.abc import Mapping, Sequence
from itertools import product
from statistics import fmean

import torch

from benchmarks.common.records import MISSING, format_mean, markdown
from benchmarks.common.simulation import simulate
from benchmarks.privacy import attacks, recording
from p2pnode import Private

STEPS = {"image": 60, "membership": 300, "swarm": 100}  # Per member, by experiment.
EPSILONS = (0.0, 8.0, 3.0, 1.0)
SEEDS = (1, 2, 3)
MEMBERS = 4
VICTIM_IMAGES = 16
PRIVATE_BATCH_SIZE = 64

Tests = Mapping[str, float]  # The result of each test in one run.


def measure(
    experiment: str, *, epsilon: float, members: int, steps: int, seed: int
) -> dict[str, Tests]:
    """Make one run, and return its results by row of the table. An epsilon of 0 is no budget."""
    private = Private(epsilon, steps, batch_size=PRIVATE_BATCH_SIZE) if epsilon else None
    if experiment == "swarm":
        run = recording.record_swarm(members=members, private=private, steps=steps, seed=seed)
        rows = {"classes": attacks.infer_classes(run), "accuracy": {"swarm": run.accuracy}}
        if private is None:
            rows["accuracy alone"] = {"alone": _accuracy_alone(members, steps=steps, seed=seed)}
        return rows

    count = 1 if experiment == "image" else VICTIM_IMAGES
    pixels, labels = recording.victim_images(count, seed)
    run = recording.record_pair(images=count, private=private, steps=steps, seed=seed)
    if experiment == "membership":
        return {"membership": attacks.infer_membership(run, (pixels, labels))}
    other_pixels, _ = attacks.known_images()
    return {
        "correlation with the image": attacks.reconstruct(run, pixels),
        "correlation with other images": attacks.reconstruct(run, other_pixels),
    }


def _accuracy_alone(members: int, *, steps: int, seed: int) -> float:
    keys = {"nodes": members, "alpha": recording.ALPHA, "steps": steps, "seed": seed}
    (run,) = simulate("digits", baseline="alone", baseline_lr_factors=1, **keys).values()
    return 100 * run.series[-1].accuracy_mean


def best_test(runs: Sequence[Tests]) -> str:
    """Format the test with the best mean. A choice per seed would turn noise into success."""
    runs = [run for run in runs if run]  # A split in which no member lacks a class has no tests.
    if not runs:
        return MISSING
    means = {test: fmean(run[test] for run in runs) for test in runs[0]}
    best = max(means, key=means.__getitem__)
    return format_mean(run[best] for run in runs)


def main() -> None:
    """Run the command line."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks privacy",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("experiments", nargs="*", choices=list(STEPS), help="by default, all")
    parser.add_argument("--epsilons", type=float, nargs="+", default=EPSILONS, help="0: no budget")
    parser.add_argument("--seeds", type=int, nargs="+", default=SEEDS)
    parser.add_argument("--members", type=int, default=MEMBERS, help="of `swarm`")
    parser.add_argument("--steps", type=int, help=f"per member, instead of {STEPS}")
    options = parser.parse_args()
    torch.set_num_threads(1)

    # One process makes all runs, because it caches the slow calibration of the noise.
    results: dict[str, dict[float, list[Tests]]] = defaultdict(lambda: defaultdict(list))
    for experiment in options.experiments or STEPS:
        steps = options.steps or STEPS[experiment]
        for epsilon, seed in product(options.epsilons, options.seeds):
            rows = measure(
                experiment, epsilon=epsilon, members=options.members, steps=steps, seed=seed
            )
            for row, tests in rows.items():
                results[row][epsilon].append(tests)
                rounded = {test: round(value, 1) for test, value in tests.items()}
                print(f"{row}, epsilon {epsilon:g}, seed {seed}: {rounded}", file=sys.stderr)
    header = [f"epsilon {each:g}" if each else "not private" for each in options.epsilons]
    cells = [
        [row, *(best_test(runs[epsilon]) for epsilon in options.epsilons)]
        for row, runs in results.items()
    ]
    print(markdown(["", *header], cells))


if __name__ == "__main__":
    main()
