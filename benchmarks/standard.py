"""Is p2pnode as good as FedAvg on a published benchmark, and with a thousand devices?"""

from collections.abc import Mapping
from functools import partial

from benchmarks import ROOT
from benchmarks.common.jobs import Measurement
from benchmarks.common.records import Record, Runs, cell, markdown
from benchmarks.common.simulation import cached_baseline, simulate
from p2pnode.simulations.scenarios.loading import read_file

SCENARIOS = ROOT / "simulations" / "scenarios"
METHODS = {"p2pnode": "", "FedAvg": "fedavg"}


def measure(scenario: str, keys: Record, seed: int) -> Record:
    """Return each method's traffic, and the accuracy of its worst node."""
    figures: Record = {}
    for method, baseline in METHODS.items():
        run = partial(_run, scenario, keys | {"baseline": baseline}, seed)
        end = cached_baseline(run, SCENARIOS / f"{scenario}.toml") if baseline else run()
        figures |= {f"{method}, {unit}": value for unit, value in end.items()}
    return figures


def _run(scenario: str, keys: Record, seed: int) -> Record:
    end = simulate(scenario=scenario, arms={"only": keys}, seed=seed)["only"].series[-1]
    return {"%": round(100 * end.accuracy_min, 2), "MB in all": round(end.bytes / 1e6, 1)}


MEASUREMENTS = [
    Measurement(name="standard/fleet", run=partial(measure, "fleet", {}), seeds=[1], minutes=12),
    *(
        Measurement(
            name=f"standard/niid-{arm.lower().replace(' ', '-')}",
            run=partial(measure, "niid_bench", keys),
            seeds=[41],
            minutes=10.5,
        )
        for arm, keys in read_file("niid_bench").arms.items()
    ),
]


def table(results: Mapping[str, Runs]) -> str:
    """Return both methods' accuracy and traffic."""
    columns = [f"{method}, {unit}" for unit in ("%", "MB in all") for method in METHODS]
    rows = [
        [f"`{name}`", *(cell(runs, column) for column in columns)] for name, runs in results.items()
    ]
    return markdown(["scenario", *columns], rows)
