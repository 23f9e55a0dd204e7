"""Fills the placeholders in template.txt with tables of results and their origins."""

from __future__ import annotations

import json
import textwrap
from pathlib import Path
from typing import Any

from benchmarks import fine_tune, heterogeneous, train_hospitals, train_images, tune_facts
from benchmarks.harm import __main__ as harm
from benchmarks.harm.report import matrix
from benchmarks.page import origins
from benchmarks.rivals import report as rivals
from benchmarks.scaling import report as scaling
from benchmarks.scaling.results import read_results

PAGE = origins.BENCHMARKS.parent / "docs" / "benchmarks.md"
TEMPLATE = Path(__file__).with_name("template.txt")
RESULTS_FILES = {
    "rivals": "rivals/results.jsonl",
    "scaling": "scaling/results.jsonl",
    "hospitals": "train_hospitals.jsonl",
    "images": "train_images.jsonl",
    "facts": "tune_facts.jsonl",
    "fine_tune": "fine_tune.jsonl",
    "size": "size.jsonl",
    "heterogeneous": "heterogeneous.jsonl",
    "harm": "harm/results.jsonl",
}
SCALING_WORKLOADS = ("gpt", "cnn", "nanogpt", "minilm")
FINE_TUNE_SETTING = {"model": fine_tune.MODEL, "steps": fine_tune.STEPS, "rate": fine_tune.RATE}
SIZE_COLUMNS = {
    "parameters, millions": "parameters: M",
    "extra memory in the loop, MB": "extra peak memory after the steps: MB",
    "node's memory, MB": "node's peak memory: MB",
    "pauses, % of training time": "pauses: % of training time",
    "MB sent per round": "per round: sent, MB",
    "`close`, s": "close: wall s",
}


def render() -> str:
    """Return the text of docs/benchmarks.md."""
    paths = {key: origins.BENCHMARKS / name for key, name in RESULTS_FILES.items()}
    results = {key: read_lines(path) for key, path in paths.items()}
    return TEMPLATE.read_text("utf-8").format(
        origin={key: _origin_item(name) for key, name in RESULTS_FILES.items()},
        rivals=rivals.table(results["rivals"]),
        rivals_killed=rivals.kill_table(results["rivals"]),
        rivals_tuning=rivals.tuning_table(results["rivals"]),
        scaling=_scaling_tables(paths["scaling"]),
        hospitals=train_hospitals.table(results["hospitals"]),
        images=train_images.table(results["images"]),
        facts=tune_facts.summary(results["facts"]),
        fine_tune=fine_tune.report(results["fine_tune"], FINE_TUNE_SETTING),
        size=_size_table(results["size"]),
        heterogeneous=heterogeneous.table(paths["heterogeneous"]),
        harm=matrix(harm.read_results(paths["harm"])),
    )


def read_lines(path: Path) -> list[dict[str, Any]]:
    """Return the objects in a JSON Lines file."""
    return [json.loads(line) for line in path.read_text("utf-8").splitlines()]


def _origin_item(name: str) -> str:
    item = f"- **Results:** [{name}](../benchmarks/{name}), {origins.describe(name)}."
    return textwrap.fill(item, width=100, subsequent_indent="  ", break_on_hyphens=False)


def _scaling_tables(path: Path) -> str:
    results = read_results(path)
    selected = {run: result for run, result in results.items() if run.workload in SCALING_WORKLOADS}
    return scaling.tables(selected).strip()


def _size_table(results: list[dict[str, Any]]) -> str:
    rows = [["model", "commit", *SIZE_COLUMNS], ["---"] * (2 + len(SIZE_COLUMNS))]
    latest = {(result["model"], result["commit"]): result for result in results}
    for (model, commit), result in sorted(latest.items()):
        if result["failure"] is None:
            members = result["members"]
            worst = [max(member[key] for member in members) for key in SIZE_COLUMNS.values()]
            rows.append([model, commit, *(f"{value:,.1f}" for value in worst)])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)
