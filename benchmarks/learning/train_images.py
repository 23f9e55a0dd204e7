"""Do four shops with different product images gain from `p2pnode train`?

    python -m benchmarks train_images run together pooled --seeds 1 2 3
    python -m benchmarks train_images table

Runs the real command with the default backbone over loopback. Each shop has 25 Fashion-MNIST images
of each of five classes, and each of the ten classes is at two shops. The seed chooses the classes
and the images. The results are scored on 500 test images, which no command has seen.

Each run is appended to `train_images.jsonl`, and runs that are already there are skipped.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np
import torch
from benchmarks.learning.train_runner import format_percent, in_fork, main, train_together
from PIL import Image

from benchmarks import RESULTS
from p2pnode.recipes.images.model import ImageDescription
from p2pnode.recipes.supervised.result import read_result
from p2pnode.tasks.images import read_idx

RESULTS_FILE = RESULTS / "train_images.jsonl"
SCHEDULES = {"together": "all four start together", "pooled": "one member has all images"}
CLASSES = ("top", "trouser", "pullover", "dress", "coat", "sandal", "shirt", "shoe", "bag", "boot")
SHOPS = ("ann", "bob", "cleo", "dan")
IMAGES_PER_CLASS = 25
TEST_IMAGES = 500


def write_images(directory: Path, split: str, indexes: Sequence[int]) -> Path:
    """Write Fashion-MNIST images into one subdirectory per class, and return `directory`."""
    images = read_idx(f"fashion-mnist/{split}-images-idx3-ubyte.gz", dimensions=3)
    labels = read_idx(f"fashion-mnist/{split}-labels-idx1-ubyte.gz", dimensions=1)
    for index in indexes:
        path = directory / CLASSES[labels[index]] / f"{index}.png"
        path.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(images[index]).save(path)
    return directory


def assign(seed: int) -> tuple[list[set[str]], list[list[int]]]:
    """Return each shop's classes, and the indexes of its images."""
    generator = np.random.default_rng(seed)
    labels = read_idx("fashion-mnist/train-labels-idx1-ubyte.gz", dimensions=1)
    classes = []
    indexes = []
    for pool in np.split(generator.permutation(len(labels)), 2):
        for half in np.split(generator.permutation(len(CLASSES)), 2):
            classes.append({CLASSES[label] for label in half})
            chosen = [pool[labels[pool] == label][:IMAGES_PER_CLASS] for label in half]
            indexes.append(np.concatenate(chosen).tolist())
    return classes, indexes


def score(result: Path, tests: Path, own_classes: set[str]) -> list[float]:
    """Return the three accuracies of `table`. The test images are encoded once for all runs."""
    description, model = read_result(result, ImageDescription)
    files = sorted(tests.glob("*/*.png"))
    cache = tests / f"{description.backbone.digest}.npy"
    if not cache.exists():
        np.save(cache, torch.stack(list(description.backbone.load().encode(files))).numpy())
    with torch.no_grad():
        logits = model(description.standardize(torch.from_numpy(np.load(cache)))).numpy()
    targets = np.array([description.classes.index(path.parent.name) for path in files])
    is_own = np.array([name in own_classes for name in description.classes])
    is_correct = logits.argmax(axis=1) == targets
    is_correct_among_own = np.where(is_own, logits, -np.inf).argmax(axis=1) == targets
    rows = is_own[targets]
    hits = (is_correct, is_correct[rows], is_correct_among_own[rows])
    return [round(float(values.mean()), 4) for values in hits]


def run(schedule: str, seed: int, directory: Path) -> dict[str, Any]:
    """Run a schedule in an empty directory, and return its figures."""
    tests = write_images(directory.parent / "test", "t10k", range(TEST_IMAGES))
    classes, indexes = assign(seed)
    parts = dict(zip(SHOPS, indexes, strict=True))
    if schedule == "pooled":
        parts = {"all": [index for part in indexes for index in part]}
    data = {name: write_images(directory / name, "train", part) for name, part in parts.items()}
    started = time.monotonic()
    documents = train_together(data, directory, flags=["--seed", str(seed)])
    results = [directory / f"{name}-model" for name in documents]
    figures = {
        "wall_s": round(time.monotonic() - started),
        "rounds": max(document["rounds"] for document in documents.values()),
        "accuracies": [in_fork(score, results[0], tests, own) for own in classes],
    }
    if schedule == "together":
        pairs = zip(results, classes, strict=True)
        figures["alone"] = [in_fork(score, result / "alone", tests, own) for result, own in pairs]
    return figures


def table(results: Sequence[dict[str, Any]]) -> str:
    """Return a Markdown table of accuracies: means over shops, then over seeds."""
    groups = defaultdict[str, list[list[float]]](list)
    for result in results:
        for name, key in (("alone", "alone"), (result["schedule"], "accuracies")):
            if key in result:
                groups[name].append(list(map(fmean, zip(*result[key], strict=True))))
    lines = [
        "| model | seeds | all classes | a shop's classes | the same, choosing only among them |",
        "|---" * 5 + "|",
    ]
    for name, runs in groups.items():
        cells = map(format_percent, zip(*runs, strict=True))
        lines.append(f"| {name} | {len(runs)} | {' | '.join(cells)} |")
    return "\n".join(lines)


if __name__ == "__main__":
    main(__doc__, SCHEDULES, RESULTS_FILE, run=run, table=table)
