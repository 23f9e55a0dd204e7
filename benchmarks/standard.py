"""Is p2pnode as good as FedAvg on a published benchmark, and with a thousand devices?"""

from collections.abc import Mapping
from functools import partial

from benchmarks.common.jobs import Measurement
from benchmarks.common.records import Record, Runs, cell, markdown
from benchmarks.common.simulation import simulate
from p2pnode.simulations.scenarios.loading import read_file

METHODS = {"p2pnode": "", "FedAvg": "fedavg"}


def measure(scenario: str, keys: Record, seed: int) -> Record:
    """Return each method's traffic, and the accuracy of its worst node."""
    figures = {}
    for method, baseline in METHODS.items():
        arms = {method: keys | {"baseline": baseline}}
        runs = simulate(scenario=scenario, arms=arms, seed=seed)
        end = runs[method].series[-1]
        figures[f"{method}, %"] = round(100 * end.accuracy_min, 2)
        figures[f"{method}, MB in all"] = round(end.bytes / 1e6, 1)
    return figures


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
