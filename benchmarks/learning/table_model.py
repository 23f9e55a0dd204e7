"""Compare the default model of `p2pnode train` for tables with scikit-learn's, on pooled data.

    python -m benchmarks table_model

All models get the same inputs and validation rows. Ours trains for a fixed number of steps, without
early stopping. The hospitals are read from heart-disease/ in P2PNODE_DATA, if it is set.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import pandas as pd
import torch
from sklearn import datasets
from sklearn.ensemble import HistGradientBoostingClassifier, HistGradientBoostingRegressor
from sklearn.linear_model import LogisticRegression, Ridge
from sklearn.metrics import accuracy_score, r2_score

from p2pnode.recipes.tables.modality import Tables

STEPS = 1500
HEART_COLUMNS = "age sex cp trestbps chol fbs restecg thalach exang oldpeak slope ca thal y"


def frame(inputs: np.ndarray, targets: np.ndarray) -> pd.DataFrame:
    return pd.DataFrame(inputs).add_prefix("x").assign(y=targets)


def tables() -> Iterator[tuple[str, pd.DataFrame, int]]:
    """Yield each table's name, its rows and the number of seeds."""
    files = sorted(Path(os.environ.get("P2PNODE_DATA", ""), "heart-disease").glob("*.data"))
    if files:
        sites = [pd.read_csv(file, names=HEART_COLUMNS.split(), na_values="?") for file in files]
        heart = pd.concat(sites)
        heart["y"] = (heart["y"] > 0).astype(int)
        yield "heart disease", heart, 10
        yield "heart disease, as FLamby", heart.drop(columns=["slope", "ca", "thal"]).dropna(), 10
    yield "breast cancer", frame(*datasets.load_breast_cancer(return_X_y=True)), 3
    yield "diabetes (R²)", frame(*datasets.load_diabetes(return_X_y=True)), 3
    for rows in (500, 100_000):
        seeds = 3 if rows < 1000 else 1
        inputs = np.random.default_rng(0).normal(size=(rows, 8))
        yield "XOR", frame(inputs, (inputs[:, 0] * inputs[:, 1] > 0).astype(int)), seeds
        yield (
            "Friedman 1 (R²)",
            frame(*datasets.make_friedman1(rows, noise=1, random_state=0)),
            seeds,
        )


def scores(path: Path, seed: int) -> list[float]:
    """Return the scores of our model, of a linear model and of gradient boosting."""
    modality = Tables("y")
    data = modality.read(path, None, seed=seed)
    values, count = data.statistics()
    totals = {name: torch.tensor(value, dtype=torch.float64) for name, value in values.items()}
    description = modality.describe(data.schema(), totals, count)
    training, validation = data.tensors(description)
    torch.manual_seed(seed)
    model = description.build_model()
    settings = description.hyperparameters
    optimizer = torch.optim.AdamW(
        model.parameters(), settings.learning_rate, weight_decay=settings.weight_decay
    )
    for batch in torch.randint(len(training), (STEPS, settings.batch_size)):
        optimizer.zero_grad()
        description.training_loss(model, training.inputs[batch], training.targets[batch]).backward()
        optimizer.step()
    outputs = model(validation.inputs).detach()
    if description.classes:
        predictions, score = [outputs.argmax(1)], accuracy_score
        others = [LogisticRegression(max_iter=1000), HistGradientBoostingClassifier()]
    else:
        predictions, score = [outputs], r2_score
        others = [Ridge(), HistGradientBoostingRegressor()]
    for other in others:
        other.fit(training.inputs.numpy(), training.targets.numpy())
        predictions.append(other.predict(validation.inputs.numpy()))
    return [score(validation.targets, predicted) for predicted in predictions]


def main() -> None:
    print("| table | rows | seeds | p2pnode | linear | gradient boosting |")
    with TemporaryDirectory() as directory:
        path = Path(directory, "table.parquet")
        for name, rows, seeds in tables():
            rows.to_parquet(path, index=False)
            means = np.mean([scores(path, seed) for seed in range(seeds)], axis=0)
            figures = " | ".join(f"{mean:.3f}" for mean in means)
            print(f"| {name} | {len(rows):,} | {seeds} | {figures} |", flush=True)


if __name__ == "__main__":
    main()
