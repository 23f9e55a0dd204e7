"""Does `p2pnode train` beat what each site could do alone, on five public tables?

Runs the real command over loopback, with one process per site. The tables are in
`$P2PNODE_DATA/tables`, with a column `site`. A random quarter of the rows is the test set, and each
site is scored on its own test rows. The baselines are scikit-learn's defaults on all training rows,
without identifiers and dates.
"""

import resource
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np
import pandas as pd
import torch._dynamo  # noqa: F401 - the forks inherit it
from sklearn import compose, ensemble, linear_model, metrics, pipeline, preprocessing

import p2pnode
import p2pnode.recipes.local_table
from benchmarks.common.data import provided
from benchmarks.common.jobs import Measurement
from benchmarks.common.records import Runs, cell, cpu_seconds, format_mean, markdown
from benchmarks.tables.runner import in_directory, train_together

FEW_ROWS = 400
METRICS = {
    "AUC": metrics.roc_auc_score,
    "AP": metrics.average_precision_score,
    "RMSE": metrics.root_mean_squared_error,
}
MODELS = ("linear", "boosting", "alone", "shared", "together", "boosting pooled")
Z = 1.96


@dataclass(frozen=True, slots=True)
class Workload:
    label: str
    metric: str
    leaks: tuple[str, ...] = ()
    hidden_from_baselines: tuple[str, ...] = ()

    @property
    def is_regression(self) -> bool:
        return self.metric == "RMSE"


TABLES = {
    "adult": Workload("income", "AUC"),
    "bike": Workload("cnt", "RMSE", ("casual", "registered"), ("instant", "dteday")),
    "machines": Workload("Machine failure", "AP", (), ("UDI", "Product ID")),
    "wine": Workload("quality", "RMSE"),
    "flights": Workload("late", "AUC", (), ("tailnum", "time_hour")),
}


def write_sites(case: str, seed: int, directory: Path) -> list[str]:
    """Write SITE.csv and SITE.test.csv, and return the sites, largest first."""
    name, _, limit = case.partition("-")
    path = provided(f"tables/{name}.csv.gz")
    rows = pd.read_csv(path, dtype=str, keep_default_na=False)
    rows = rows[rows[TABLES[name].label] != "NA"].drop(columns=list(TABLES[name].leaks))
    rows = rows.drop_duplicates()
    sites = rows.pop("site")
    is_test = np.random.default_rng(seed).random(len(rows)) < 1 / 4
    for site in sites.unique():
        training = rows[~is_test & (sites == site)]
        if limit:
            training = training.sample(int(limit), random_state=seed).sort_index()
        training.to_csv(directory / f"{site}.csv", index=False)
        rows[is_test & (sites == site)].to_csv(directory / f"{site}.test.csv", index=False)
    return list(sites.value_counts().index)


def read_rows(workload: Workload, *paths: Path) -> tuple[Any, Any]:
    rows = pd.concat(pd.read_csv(path, skipinitialspace=True) for path in paths)
    labels = rows.pop(workload.label)
    rows = rows.drop(columns=list(workload.hidden_from_baselines))
    rows = rows.astype(dict.fromkeys(rows.select_dtypes(exclude="number"), "category"))
    return rows, (labels if workload.is_regression else labels == labels.max()).to_numpy(float)


def fit_baseline(workload: Workload, *paths: Path, is_linear: bool = False) -> Any:
    """Return a function from rows to values, or to the probabilities of the second class."""
    if is_linear:
        encoder = compose.make_column_transformer(
            (preprocessing.StandardScaler(), compose.make_column_selector(dtype_include="number")),
            remainder=preprocessing.OneHotEncoder(handle_unknown="ignore", sparse_output=False),
        )
        logistic = linear_model.LogisticRegression(max_iter=300)
        last = linear_model.RidgeCV() if workload.is_regression else logistic
        model = pipeline.make_pipeline(encoder, last)
    elif workload.is_regression:
        model = ensemble.HistGradientBoostingRegressor(random_state=0)
    else:
        model = ensemble.HistGradientBoostingClassifier(random_state=0)
    model.fit(*read_rows(workload, *paths))
    return model.predict if workload.is_regression else lambda rows: model.predict_proba(rows)[:, 1]


def predict(model: Path, test: Path, *, shared: bool = False) -> Any:
    result = p2pnode.predict_table(model, test, shared=shared)
    return np.array(result.probabilities)[:, 1] if result.classes else np.array(result.predictions)


def is_worse(workload: Workload, ours: Any, theirs: Any, labels: Any) -> bool:
    """Return whether the paired squared error or log loss is significantly higher."""
    errors = np.abs(np.stack([ours, theirs]) - labels)
    losses = errors**2 if workload.is_regression else -np.log((1 - errors).clip(1e-7))
    excess = losses[0] - losses[1]
    return bool(excess.mean() > Z * excess.std() / len(excess) ** 0.5)


def score(workload: Workload, sites: list[str], directory: Path) -> dict[str, Any]:
    pooled = fit_baseline(workload, *(directory / f"{site}.csv" for site in sites))
    by_site: dict[str, list[float]] = {name: [] for name in MODELS}
    worse = dict.fromkeys(("boosting", "alone"), 0)
    sizes = []
    for site in sites:
        own, test, model = (directory / f"{site}{end}" for end in (".csv", ".test.csv", "-model"))
        rows, labels = read_rows(workload, test)
        outputs = {
            "linear": fit_baseline(workload, own, is_linear=True)(rows),
            "boosting": fit_baseline(workload, own)(rows),
            "alone": predict(model / "alone", test),
            "shared": predict(model, test, shared=True),
            "together": predict(model, test),
            "boosting pooled": pooled(rows),
        }
        sizes.append(len(labels))
        for name, values in outputs.items():
            by_site[name].append(round(float(METRICS[workload.metric](labels, values)), 4))
        for name in worse:
            worse[name] += is_worse(workload, outputs["together"], outputs[name], labels)
    means = {name: round(fmean(values, sizes), 4) for name, values in by_site.items()}
    return means | {"worse": worse, "by_site": by_site}


def run(case: str, seed: int, directory: Path) -> dict[str, Any]:
    """Run a case in an empty directory, and return its figures."""
    workload = TABLES[case.partition("-")[0]]
    sites = write_sites(case, seed, directory)
    cpu_before = cpu_seconds()
    documents = train_together(
        {site: directory / f"{site}.csv" for site in sites},
        directory,
        creator_flags=["--label", workload.label, *["--task=regression"] * workload.is_regression],
        flags=["--seed", str(seed)],
    )
    costs = {
        "cpu_s_per_site": round((cpu_seconds() - cpu_before) / len(sites)),
        # Of any process so far, so it is an upper bound. A site's node adds about 130 MB.
        "peak_mb": round(resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss * 1024 / 1e6),
        "rounds": documents[sites[0]]["rounds"],
        "verdicts": [document["comparison"]["verdict"] for document in documents.values()],
    }
    return costs | score(workload, sites, directory)


def _measurement(case: str, *, seeds: Sequence[int], minutes: float) -> Measurement:
    measure = partial(in_directory, run, case)
    return Measurement(name=f"tables/{case}", run=measure, seeds=seeds, minutes=minutes)


MEASUREMENTS = [
    *(_measurement(name, seeds=[1], minutes=4) for name in TABLES),
    *(_measurement(f"{name}-{FEW_ROWS}", seeds=[1, 2, 3], minutes=1.1) for name in TABLES),
]


def table(results: Mapping[str, Runs]) -> str:
    """Return each model's score. The gain over training alone is paired."""
    rows = []
    for case, runs in results.items():
        digits = 3 if runs[0]["together"] < 1 else 1
        worse = [sum(each["worse"][name] for each in runs) for name in ("boosting", "alone")]
        row = [
            f"{case}, {TABLES[case.partition('-')[0]].metric}",
            *(cell(runs, name, digits) for name in MODELS),
            format_mean((each["together"] - each["alone"] for each in runs), digits=digits),
            f"{worse[0]}, {worse[1]} of {sum(len(each['verdicts']) for each in runs)}",
        ]
        rows.append(row)
    header = ["table", *MODELS, "together − alone", "sites worse than boosting, alone"]
    return markdown(header, rows)
