"""Fills the placeholders in template.txt with tables of results and their commits."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from pathlib import Path
from statistics import fmean

from benchmarks import RESULTS, ROOT, store
from benchmarks.epochs import report as epochs
from benchmarks.faults import studies
from benchmarks.harm import report as harm
from benchmarks.rivals import report as rivals
from benchmarks.rivals.settings import TARGETS
from benchmarks.tables import hospitals, public

PAGE = ROOT / "docs" / "benchmarks.md"
TEMPLATE = Path(__file__).with_name("template.txt")
BENCHMARKS = (
    "epochs",
    "long_runs",
    "open_ended",
    "seconds",
    "rivals",
    "claims",
    "standard",
    "methods",
    "faults",
    "harm",
    "tables_hospitals",
    "tables_public",
)


def render() -> str:
    """Return the text of docs/benchmarks.md."""
    paths = {name: RESULTS / f"{name}.jsonl" for name in BENCHMARKS}
    results = {name: store.read(path) for name, path in paths.items()}
    return TEMPLATE.read_text("utf-8").format(
        origin={name: describe_origin(path) for name, path in paths.items()},
        epochs=epochs.score_table(results["epochs"]),
        epochs_time=epochs.time_table(results["epochs"]),
        long_runs=_long_runs_table(results["long_runs"]),
        open_ended=_open_ended_table(results["open_ended"]),
        seconds=_seconds_table(results["seconds"]),
        race={data: rivals.table(results["rivals"], data) for data in TARGETS},
        claims=_claims_table(results["claims"]),
        standard=_standard_table(results["standard"]),
        faults=_faults_tables(results["faults"]),
        studies=_studies_table(results["faults"]),
        honest=harm.honest_table(results["harm"]),
        mistakes=harm.fault_table(results["harm"]),
        hospitals=hospitals.table(results["tables_hospitals"]),
        tables=public.table(results["tables_public"]),
    )


def describe_origin(path: Path) -> str:
    """Return a sentence with the commits of a results file.

    Raises:
        ValueError: A result does not come from a clean commit.
    """
    origins = [row.origin for row in store.read_rows(path)]
    if not origins:
        return "No results are stored yet."
    for origin in origins:
        if origin.recorded_at or not re.fullmatch("[0-9a-f]+", origin.commit or ""):
            raise ValueError(
                f"{path.name} has a result of uncommitted code ({origin.commit}); remove its "
                "line, and measure it again on a clean commit"
            )
    commits = ", ".join(dict.fromkeys(str(origin.commit) for origin in origins))
    return f"[The results](../benchmarks/results/{path.name}) were measured at {commits}."


def _open_ended_table(results: Sequence[store.Record]) -> str:
    figures = {"first": "first member", "distant": "distant member", "sent_mb": "MB sent by each"}
    rows = []
    for name in sorted({run["name"] for run in results}):
        runs = {run["seed"]: run for run in results if run["name"] == name}.values()
        digits = 3 if name.endswith("text") else 1
        cells = (_mean_and_error([run[key] for run in runs], digits=digits) for key in figures)
        rows.append([f"`{name}`", *cells])
    return _markdown(["case", *figures.values()], rows) if rows else ""


def _long_runs_table(results: Sequence[store.Record]) -> str:
    settings = {"workload": "workload", "members": "members", "mbit": "Mbit/s", "steps": "steps"}
    scores = {
        "best_alone": "best alone",
        "fedavg": "FedAvg",
        "worst_file": "p2pnode",
        "pooled": "pooled",
    }
    figures = scores | {"updates": "updates", "time_ratio": "time, ×"}
    cases = defaultdict[tuple[str | float, ...], dict[int, store.Record]](dict)
    for run in results:
        cases[tuple(run[key] for key in settings)][run["seed"]] = run
    rows = []
    for (workload, *numbers), by_seed in sorted(cases.items()):
        runs = by_seed.values()
        row = [f"`{workload}`", *(f"{number:,g}" for number in numbers)]
        for key in figures:
            values = [run[key] for run in runs if key in run]
            digits = 3 if workload == "text" and key in scores else 1
            row.append(_mean_and_error(values, digits=digits) if values else "")
        rows.append([*row, f"{sum(run['models'] == 1 for run in runs)} of {len(runs)}"])
    header = [*settings.values(), *figures.values(), "runs with one model"]
    return _markdown(header, rows) if rows else ""


def _seconds_table(results: Sequence[store.Record]) -> str:
    runs = {run["seed"]: run for run in results}.values()
    row = [
        _mean_and_error((run["speed-up in steps"] for run in runs), digits=2),
        _mean_and_error((run["speed-up in seconds"] for run in runs), digits=2),
        *(
            _mean_and_error((max(member[key] for member in run["pair"]) for run in runs), digits=0)
            for key in ("seconds", "join and close: s")
        ),
    ]
    header = ["speed-up in steps", "in seconds", "total, s", "of which `join` and `close`"]
    return _markdown(header, [row])


def _claims_table(results: Sequence[store.Record]) -> str:
    arms = defaultdict[tuple[str, str], dict[int, float]](dict)
    for run in results:
        arms[run["paper"], run["arm"]][run["seed"]] = 100 * run["accuracy_mean"]
    rows = [
        [f"`{paper}`", arm, _mean_and_error(by_seed.values(), digits=1)]
        for (paper, arm), by_seed in arms.items()
    ]
    return _markdown(["scenario", "arm", "accuracy, %"], rows)


def _standard_table(results: Sequence[store.Record]) -> str:
    cases = defaultdict[tuple[str, ...], dict[int, store.Record]](dict)
    for run in results:
        cases[f"`{run['scenario']}`", run["arm"], run["method"]][run["seed"]] = run
    rows = []
    for case, by_seed in sorted(cases.items()):
        runs = by_seed.values()
        accuracy = _mean_and_error((run["accuracy"] for run in runs), digits=1)
        costs = (fmean(run[key] for run in runs) for key in ("steps", "sent_mb", "cpu_s"))
        rows.append([*case, str(len(runs)), accuracy, *(f"{each:,.0f}" for each in costs)])
    header = ["scenario", "", "method", "seeds", "accuracy, %", "steps", "MB in all", "CPU s"]
    return _markdown(header, rows) if rows else ""


def _studies_table(results: Sequence[store.Record]) -> str:
    latest = {
        (run["situation"], run["data"], run["seed"]): run
        for run in results
        if run["members"] == "studies"
    }
    rows = []
    for name, situation in studies.SITUATIONS.items():
        runs = [run for run in latest.values() if run["situation"] == name]
        by_data = [
            [run["accuracy"] for run in runs if run["data"] == each] for each in studies.WORKLOADS
        ]
        scores = [_mean_and_error(each, digits=1) if each else "" for each in by_data]
        identical = f"{sum(run['models'] == 1 for run in runs)} of {len(runs)}"
        rows.append([f"`{name}`", situation.__doc__ or "", *scores, identical])
    return _markdown(["situation", "", *studies.WORKLOADS, "runs with identical files"], rows)


def _faults_tables(results: Sequence[store.Record]) -> str:
    scripts = [
        [str(run[key]) for key in ("seed", "accuracy", "without_faults", "models")]
        for run in results
        if run["members"] == "scripts"
    ]
    daemons = [
        [
            *(str(run[key]) for key in ("minutes", "kills", "stalls")),
            *(
                f"{min(run[key])} to {max(run[key])}"
                for key in ("accuracy", "memory_mb", "disk_mb")
            ),
        ]
        for run in results
        if run["members"] == "daemons"
    ]
    tables = (
        _markdown(["scripts: seed", "accuracy, %", "without faults", "final models"], scripts),
        _markdown(
            ["daemons: minutes", "kills", "stalls", "accuracy, %", "memory, MB", "disk, MB"],
            daemons,
        ),
    )
    return "\n\n".join(tables)


def _mean_and_error(values: Iterable[float], *, digits: int) -> str:
    numbers = list(values)
    if len(numbers) == 1:
        return f"{numbers[0]:.{digits}f}"
    return f"{fmean(numbers):.{digits}f} ± {store.standard_error(numbers):.{digits}f}"


def _markdown(header: list[str], rows: list[list[str]]) -> str:
    return "\n".join(f"| {' | '.join(row)} |" for row in (header, ["---"] * len(header), *rows))
