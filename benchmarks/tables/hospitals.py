"""Do four real hospitals gain from `p2pnode train`, without writing any code?

Runs the real command over loopback on the heart-disease data of `$P2PNODE_DATA/heart-disease`, with
the rows, columns and test split of FLamby (du Terrail et al. 2022, arXiv 2210.04620). The result
directories are scored on the test rows of all hospitals, which no command has seen.
"""

import csv
import json
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any

import torch

from benchmarks.common.data import provided
from benchmarks.common.jobs import Measurement
from benchmarks.common.records import Runs, format_mean, markdown
from benchmarks.tables.runner import in_directory, train_together
from p2pnode.recipes.files import read_table
from p2pnode.recipes.result import read_result

SITES = ("cleveland", "hungarian", "switzerland", "va")
COLUMNS = "age sex cp trestbps chol fbs restecg thalach exang oldpeak"
LABEL = "outcome"
CHEST_PAIN = {1: "typical", 2: "atypical", 3: "non-anginal", 4: "asymptomatic"}
RESTING_ECG = {0: "normal", 1: "st-t", 2: "hypertrophy"}

Row = list[object]


def read_site(name: str) -> tuple[list[Row], list[Row]]:
    """Return a hospital's training and test rows."""
    directory = provided("heart-disease")
    rows = []
    for line in (directory / f"processed.{name}.data").read_text().split():
        *cells, _slope, _ca, _thal, diagnosis = line.split(",")  # Mostly missing.
        if "?" not in cells:
            row: Row = [*map(float, cells), "ill" if float(diagnosis) else "healthy"]
            row[2] = CHEST_PAIN[int(float(cells[2]))]
            row[6] = RESTING_ECG[int(float(cells[6]))]
            rows.append(row)
    tested = set(json.loads((directory / "test-rows.json").read_text())[name])
    training = [row for index, row in enumerate(rows) if index not in tested]
    return training, [rows[index] for index in sorted(tested)]


def write_csv(path: Path, rows: Sequence[Row]) -> Path:
    """Write rows with a header, and return `path`."""
    with path.open("w", newline="") as file:
        csv.writer(file).writerows([[*COLUMNS.split(), LABEL], *rows])
    return path


def score(result: Path, tests: Sequence[Path], *, shared: bool = False) -> list[int]:
    """Return the number of correct predictions for each file."""
    description, model = read_result(result, shared=shared)
    correct = []
    for table in map(read_table, tests):
        with torch.no_grad():
            indexes = model(description.encode(table)).argmax(dim=1).tolist()
        pairs = zip(indexes, table.categories(LABEL), strict=True)
        correct.append(sum(description.classes[index] == label for index, label in pairs))
    return correct


def run(case: str, seed: int, directory: Path) -> dict[str, Any]:
    """Run a case in an empty directory, and return its figures."""
    sites = {name: read_site(name) for name in SITES}
    tests = [write_csv(directory / f"{name}-test.csv", test) for name, (_, test) in sites.items()]
    rows = {name: training for name, (training, _) in sites.items()}
    if case == "pooled":
        rows = {"all": [row for training in rows.values() for row in training]}
    started = time.monotonic()
    documents = train_together(
        {name: write_csv(directory / f"{name}.csv", part) for name, part in rows.items()},
        directory,
        creator_flags=["--label", LABEL],
        flags=["--seed", str(seed)],
    )
    wall_s = round(time.monotonic() - started)
    results = [directory / f"{name}-model" for name in documents]
    figures = {
        "rows": [len(test) for _, test in sites.values()],
        "correct": score(results[0], tests, shared=True),
        "rounds": max(document["rounds"] for document in documents.values()),
        "wall_s": wall_s,
    }
    if case == "together":
        figures["alone"] = [score(result / "alone", tests) for result in results]
        figures["final"] = [
            score(result, [test])[0] for result, test in zip(results, tests, strict=True)
        ]
        figures["verdicts"] = [document["comparison"]["verdict"] for document in documents.values()]
    return figures


MEASUREMENTS = [
    Measurement(name=f"hospitals/{name}", run=partial(in_directory, run, name), minutes=1.5)
    for name in ("together", "pooled")
]


def table(results: Mapping[str, Runs]) -> str:
    """Return the accuracies in percent, on all test rows and at each hospital."""
    groups = defaultdict[str, list[Sequence[float]]](list)
    for result in results.get("together", []):
        alone = result["alone"]
        own = [correct[site] for site, correct in enumerate(alone)]
        groups["alone, at its own hospital"].append(own)
        groups["alone, mean of the four models"].append(list(map(fmean, zip(*alone, strict=True))))
        groups["together and blended, at its own hospital"].append(result["final"])
    for name, runs in results.items():
        groups[name] = [result["correct"] for result in runs]
    sizes = next(iter(results.values()))[0]["rows"]
    rows = []
    for name, counts in groups.items():
        cells = [format_mean(100 * sum(correct) / sum(sizes) for correct in counts)]
        for site, size in enumerate(sizes):
            cells.append(format_mean(100 * correct[site] / size for correct in counts))
        rows.append([name, *cells])
    return markdown(["model", "all test rows", *SITES], rows)
