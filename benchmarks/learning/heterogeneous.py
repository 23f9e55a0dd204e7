"""Do members gain from examples/distillation.py and examples/prototypes.py?

    python -m benchmarks heterogeneous run --seeds 1 2 3
    python -m benchmarks heterogeneous table
    python -m benchmarks heterogeneous data sample     # only writes the members' files

Three members run the unchanged examples over loopback, on disjoint parts of Fashion-MNIST. Each run
is appended to `heterogeneous.jsonl`, and runs that are already there are skipped.
"""

from __future__ import annotations

import argparse
import csv
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from statistics import fmean, stdev

import numpy as np
from PIL import Image

from benchmarks import RESULTS, ROOT, store
from benchmarks.learning.train_runner import wait_until
from p2pnode import Shard
from p2pnode.tasks.images import read_idx

RESULTS_FILE = RESULTS / "heterogeneous.jsonl"
EXAMPLES = ROOT / "examples"
ARCHITECTURES = {"ann": "cnn", "bob": "mlp", "eve": "cnn"}
MEMBERS = tuple(ARCHITECTURES)
CLASSES = ("top", "pants", "sweater", "dress", "coat", "sandal", "shirt", "sneaker", "bag", "boot")
LABELED = 4500  # Of all members together.
UNLABELED = 2000  # Of each member.
DIRICHLET_ALPHA = 0.3
LABELED_PER_CLASS = 5
NEW_PER_CLASS = 8  # Of each member.
ENVIRONMENT = {
    "P2PNODE_LISTEN": "/ip4/127.0.0.1/tcp/0",
    "P2PNODE_MDNS": "false",
    "P2PNODE_UPNP": "false",
    "OMP_NUM_THREADS": "1",
}

Accuracies = dict[str, dict[str, float]]  # By member, and then by model.


def read_shuffled(part: str, seed: int) -> tuple[np.ndarray, np.ndarray]:
    """Return the images and labels of `train` or `t10k`."""
    images = read_idx(f"fashion-mnist/{part}-images-idx3-ubyte.gz", dimensions=3)
    labels = read_idx(f"fashion-mnist/{part}-labels-idx1-ubyte.gz", dimensions=1)
    order = np.random.default_rng(seed).permutation(len(labels))
    return images[order], labels[order]


def write_arrays(directory: Path, seed: int) -> None:
    """Write `NAME.npz`, with skewed labels, and unlabeled images of all classes."""
    images, labels = read_shuffled("train", seed)
    test_images, test_labels = read_shuffled("t10k", seed)
    for index, name in enumerate(MEMBERS):
        shard = Shard(index=index, count=len(MEMBERS), seed=seed, alpha=DIRICHLET_ALPHA)
        labeled = shard.split(labels[:LABELED])
        unlabeled = LABELED + index * UNLABELED + np.arange(UNLABELED)
        np.savez(
            directory / f"{name}.npz",
            images=images[labeled],
            labels=labels[labeled],
            unlabeled=images[unlabeled],
            test_images=test_images,
            test_labels=test_labels,
        )


def write_images(directory: Path, seed: int) -> None:
    """Write `NAME/labeled`, with three or four classes, and `NAME/new`, with all ten."""
    images, labels = read_shuffled("train", seed)
    test_images, test_labels = read_shuffled("t10k", seed)
    owners = np.random.default_rng(seed).permutation(len(CLASSES)) % len(MEMBERS)
    for label, class_name in enumerate(CLASSES):
        labeled = images[labels == label][:LABELED_PER_CLASS]
        _save(labeled, directory / MEMBERS[owners[label]] / "labeled" / class_name)
        for index, name in enumerate(MEMBERS):
            new = test_images[test_labels == label][index :: len(MEMBERS)]
            _save(new[:NEW_PER_CLASS], directory / name / "new" / class_name)


def _save(images: np.ndarray, directory: Path) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    for number, image in enumerate(images):
        Image.fromarray(image).save(directory / f"{number}.png")


class Member:
    """A process that runs an example in `directory`, and writes to `NAME.log`."""

    def __init__(self, name: str, command: Sequence[str], directory: Path, invitation: str) -> None:
        self.log = directory / f"{name}.log"
        own = {"P2PNODE_NAME": name, "P2PNODE_DATA_DIR": f"{name}-node", "P2PNODE_JOIN": invitation}
        with self.log.open("w") as log:
            self.process = subprocess.Popen(
                command, cwd=directory, env=os.environ | ENVIRONMENT | own, stdout=log, stderr=log
            )

    def wait_for(self, pattern: str) -> str:
        """Return the first match in the output. Raises `RuntimeError` if it ends without one."""
        expression = re.compile(pattern, re.MULTILINE)
        wait_until(
            lambda: self.process.poll() is not None or bool(expression.search(self.log.read_text()))
        )
        if matches := expression.findall(self.log.read_text()):
            return str(matches[0])
        raise RuntimeError(f"the example has ended early:\n{self.log.read_text()}")


@contextmanager
def running(
    example: str, arguments: Mapping[str, Sequence[str]], directory: Path
) -> Iterator[dict[str, Member]]:
    """Start all members, and interrupt them at the end."""
    members = {}
    invitation = ""
    try:
        for name in MEMBERS:
            command = [sys.executable, str(EXAMPLES / example), *arguments[name]]
            members[name] = Member(name, command, directory, invitation)
            invitation = invitation or members[name].wait_for(r"P2PNODE_JOIN=(\S+)\n")
        yield members
    finally:
        for member in members.values():
            member.process.send_signal(signal.SIGINT)
        for member in members.values():
            member.process.wait()


def run_distillation(directory: Path, seed: int) -> Accuracies:
    """Return the accuracies on all 10,000 test images."""
    write_arrays(directory, seed)
    flags = [f"--members={len(MEMBERS)}", f"--seed={seed}"]
    arguments = {name: [f"{name}.npz", ARCHITECTURES[name], *flags] for name in MEMBERS}
    models = ("alone", "shared", "together")
    with running("distillation.py", arguments, directory) as members:
        return {
            name: {model: float(member.wait_for(rf"^{model} (\S+)\n")) for model in models}
            for name, member in members.items()
        }


def run_prototypes(directory: Path, seed: int) -> Accuracies:
    """Return the accuracies on each member's new images, and on those of its own classes."""
    write_images(directory, seed)
    arguments = {name: [f"{name}/labeled", f"{name}/new", "--size=112"] for name in MEMBERS}
    with running("prototypes.py", arguments, directory) as members:
        for member in members.values():
            member.wait_for(f"^members: {len(MEMBERS)},")
    return {name: _score_predictions(directory / name) for name in MEMBERS}


def _score_predictions(directory: Path) -> dict[str, float]:
    hits = defaultdict(list)
    with (directory / "new" / "predictions.csv").open() as file:
        for row in csv.DictReader(file):
            truth = Path(row["image"]).parent.name
            for model in ("alone", "together"):
                hits[model].append(row[model] == truth)
                if (directory / "labeled" / truth).exists():
                    hits[f"{model}, own classes"].append(row[model] == truth)
    return {model: round(fmean(values), 4) for model, values in hits.items()}


EXPERIMENTS = {
    "distillation": run_distillation,
    "prototypes": run_prototypes,
}


def run_missing(results: Path, experiments: Sequence[str], seeds: Sequence[int]) -> None:
    """Append the runs that `results` lacks."""
    signal.signal(signal.SIGINT, signal.default_int_handler)  # A background job ignores it.
    done = store.read(results)
    for experiment in experiments:
        for seed in seeds:
            key = {"experiment": experiment, "seed": seed}
            if any(key.items() <= result.items() for result in done):
                continue
            with tempfile.TemporaryDirectory() as directory:
                result = key | {"members": EXPERIMENTS[experiment](Path(directory), seed)}
            store.add(results, result, case=["experiment"])
            print(json.dumps(result), flush=True)


def table(results: Path) -> str:
    """Return the members' mean accuracy in percent, with its standard error over seeds."""
    groups = defaultdict(list)
    for result in store.read(results):
        members = list(result["members"].values())
        for model in members[0]:
            groups[result["experiment"], model].append(100 * fmean(each[model] for each in members))
    lines = ["| experiment | model | seeds | accuracy |", "|---|---|---|---|"]
    for (experiment, model), values in sorted(groups.items()):
        error = f" ± {stdev(values) / len(values) ** 0.5:.1f}" if len(values) > 1 else ""
        lines.append(f"| {experiment} | {model} | {len(values)} | {fmean(values):.1f}{error} |")
    return "\n".join(lines)


def main() -> None:
    """Run the missing runs, print the table, or write sample data."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("action", choices=("run", "table", "data"))
    parser.add_argument("directory", nargs="?", type=Path, default="sample", help="for `data`")
    parser.add_argument("--experiments", nargs="+", choices=EXPERIMENTS, default=list(EXPERIMENTS))
    parser.add_argument("--seeds", type=int, nargs="+", default=[1])
    parser.add_argument("--results", type=Path, default=RESULTS_FILE)
    options = parser.parse_args()
    if options.action == "run":
        run_missing(options.results, options.experiments, options.seeds)
    elif options.action == "table":
        print(table(options.results))
    else:
        write_images(options.directory, options.seeds[0])
        write_arrays(options.directory, options.seeds[0])


if __name__ == "__main__":
    main()
