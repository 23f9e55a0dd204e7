"""The drawn runs of a release. Nothing was chosen or repaired by looking at them."""

from collections.abc import Mapping
from functools import partial

from benchmarks.common.jobs import Measurement
from benchmarks.common.records import Runs
from benchmarks.grid import arms, report
from benchmarks.grid.runs import draw

NUMBERS = range(7000, 7020)  # Once they have led to a change of the product, take the next ones.

MEASUREMENTS = [
    Measurement(
        name=f"grid/{number}", run=partial(arms.measure, draw(number)), seeds=[number], minutes=3
    )
    for number in NUMBERS
]


def table(results: Mapping[str, Runs]) -> str:
    """Return the summary, and a line for each run."""
    by_number = {int(number): runs for number, runs in results.items()}
    return f"{report.summary_table(by_number)}\n\n{report.runs_table(by_number)}"
