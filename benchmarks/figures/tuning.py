"""Held-out losses of `p2pnode tune`, together and alone, with similar and different texts.

    python benchmarks/figures/tuning.py distilbert/distilgpt2 DIRECTORY_WITH_TEXTS 1 2 3

Runs the real command, two at a time, over loopback. Ann and Bob have questions on Python's manual,
Cat has questions on film reviews (`rt-polarity.pos`). Prints a JSON line for each run, and at the
end the means with their standard errors.
"""

from __future__ import annotations

import importlib
import inspect
import json
import os
import random
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from pathlib import Path
from statistics import fmean, stdev
from typing import Any

MODULES = (
    "os ast math re json itertools functools heapq random shutil time calendar statistics "
    "textwrap operator inspect socket"
)
FLAGS = (
    "--steps",
    "30",
    "--batch-size",
    "2",
    "--json",
    "--set",
    "listen=/ip4/127.0.0.1/tcp/0",
    "--set",
    "mdns=false",
)
EXAMPLES = 120  # of each friend; 12 are held out


def write_texts(directory: Path, reviews: Path, seed: int) -> None:
    """Write the three friends' files."""
    manual = []
    for module in MODULES.split():
        for name, value in vars(importlib.import_module(module)).items():
            first = " ".join((inspect.getdoc(value) or "").split("\n\n")[0].split())
            if callable(value) and name[0] != "_" and 20 < len(first) < 110 and "(" not in first:
                manual.append({"prompt": f"What does {module}.{name} do?", "completion": first})
    lines = [
        line.strip() for line in reviews.read_text("latin-1").splitlines() if 20 < len(line) < 110
    ]
    films = [{"prompt": "How was the film?", "completion": line} for line in lines]
    for rows in (manual, films):
        random.Random(seed).shuffle(rows)
    for name, rows in (("ann", manual), ("bob", manual[EXAMPLES:]), ("cat", films)):
        (directory / f"{name}.jsonl").write_text(
            "".join(json.dumps(row) + "\n" for row in rows[:EXAMPLES])
        )


def start(directory: Path, source: str, name: str, run: str, *flags: str) -> subprocess.Popen[str]:
    """Start one friend's command."""
    words = [
        sys.executable,
        "-m",
        "p2pnode",
        "tune",
        source,
        f"{name}.jsonl",
        "--out",
        f"{run}-{name}",
        "--yes",
        *FLAGS,
        *flags,
    ]
    environment = os.environ | {"OMP_NUM_THREADS": "1"}
    return subprocess.Popen(
        words,
        cwd=directory,
        env=environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def line_with(process: subprocess.Popen[str], beginning: str) -> str:
    """Wait for a line on the process's stderr."""
    return next(line for line in process.stderr if line.startswith(beginning))


def together(directory: Path, model: str, friend: str, seed: int) -> dict[str, Any]:
    """Return the documents of Ann and a friend, who both stay until the other has finished."""
    ann = start(directory, model, "ann", friend, "--seed", str(seed))
    other = start(directory, line_with(ann, "p2pnode tune ").split()[2], friend, friend)
    for process in (ann, other):
        line_with(process, "staying")
    time.sleep(3)  # the last entries are on their way
    for process in (ann, other):
        process.terminate()
    return {
        name: json.loads(process.communicate()[0])
        for name, process in (("ann", ann), (friend, other))
    }


def main(model: str, texts: str, *seeds: str) -> None:
    """Measure and print."""
    found = defaultdict[str, list[float]](list)
    for seed in map(int, seeds):
        with tempfile.TemporaryDirectory() as place:
            write_texts(directory := Path(place), Path(texts, "rt-polarity.pos"), seed)
            alone = {
                name: start(directory, model, name, "alone", "--seed", str(seed), "--no-stay")
                for name in ("ann", "bob", "cat")
            }
            runs = {
                "alone": {
                    name: json.loads(process.communicate()[0]) for name, process in alone.items()
                }
            }
            runs |= {
                f"ann and {friend}": together(directory, model, friend, seed)
                for friend in ("bob", "cat")
            }
        for run, members in runs.items():
            for name, document in members.items():
                last = document.get("at the end", document["after"])
                figures = {
                    variant: last[variant]["loss"] for variant in ("base", "local", "shared")
                } | {"MB": document["bytes_sent"] / 1e6}
                print(json.dumps({"seed": seed, "run": run, "member": name, **figures}), flush=True)
                for key, value in figures.items():
                    found[f"{run}: {name} {key}"].append(value)
    for key, values in found.items():
        print(
            f"{key} {fmean(values):.3f}"
            + (f" ± {stdev(values) / len(values) ** 0.5:.3f}" if len(values) > 1 else "")
        )


if __name__ == "__main__":
    main(*sys.argv[1:])
