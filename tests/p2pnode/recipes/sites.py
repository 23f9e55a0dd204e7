"""Small tables, and the steps of `p2pnode train` without a swarm."""

import csv
import io
import json
import random
from pathlib import Path
from typing import Any

import torch

from p2pnode.recipes.description import TableDescription
from p2pnode.recipes.local_table import TableReader, describe
from p2pnode.recipes.optimization import Optimization
from p2pnode.recipes.result import EvaluationRow, ModelCard, write_result

Rows = list[dict[str, str]]


def patients(count: int = 100, seed: int = 0) -> Rows:
    rng = random.Random(seed)
    rows = []
    for _ in range(count):
        age, weight = rng.randint(30, 80), round(rng.gauss(75, 12), 1)
        ward = rng.choice(["Süd", "north (a+b)", "3"])
        is_sick = (age > 55) != (weight > 75)  # No linear model learns this.
        row = {"age": age, "weight": weight, "ward": ward, "outcome": "sick" if is_sick else "well"}
        rows.append({name: str(value) for name, value in row.items()})
    return rows


def as_csv(rows: Rows, delimiter: str = ",") -> str:
    text = io.StringIO()
    writer = csv.DictWriter(text, list(rows[0]), delimiter=delimiter, lineterminator="\n")
    writer.writeheader()
    writer.writerows(rows)
    return text.getvalue()


def written(directory: Path, content: Rows | str | bytes, name: str = "ours.csv") -> Path:
    text = as_csv(content) if isinstance(content, list) else content
    (directory / name).write_bytes(text.encode() if isinstance(text, str) else text)
    return directory / name


def tables(label: str | None = "outcome", **choices: Any) -> TableReader:
    return TableReader(label, **choices)


def agree(reader: TableReader, *paths: Path) -> tuple[Any, list[Any]]:
    """Return the description and the members' data. The first path is the creator's."""
    members = [reader.read(paths[0], None, seed=0)]
    schema = json.loads(json.dumps(members[0].schema()))
    members += [reader.read(path, schema, seed=0) for path in paths[1:]]
    totals: dict[str, Any] = {}
    rows = 0
    for member in members:
        values, count = member.statistics()
        rows += count
        for name, value in values.items():
            totals[name] = totals.get(name, 0) + torch.tensor(value, dtype=torch.float64)
    sent = json.dumps(describe(schema, totals, rows).to_json())
    description = TableDescription.parse(json.loads(sent))
    for member in members:
        member.notices += member.check(description, totals)
    return description, members


def train(path: Path, out: Path, label: str = "outcome", steps: int = 30) -> None:
    description, (data,) = agree(tables(label), path)
    description = data.localize(description)
    examples, _ = data.tensors(description)
    torch.manual_seed(0)
    model = description.build_model()
    Optimization(description, model, examples, seed=0).run_round(steps, rate=1.0, loss=1.0)
    scores = [EvaluationRow("all members", 20, {"accuracy": 0.75})]
    write_result(out, description, model, ModelCard(["bern", "<b>"], steps, scores, "ab12"))
