"""The workloads, by table. To add one, extend a list; `measure` and `release` then find it."""

from functools import partial

from benchmarks.common.jobs import Measurement
from benchmarks.workloads import launcher
from benchmarks.workloads.lists import epochs, equal_steps, harm, long_runs, short, studies

LISTS = {
    "epochs": epochs.WORKLOADS,
    "short": short.WORKLOADS,
    "equal_steps": equal_steps.WORKLOADS,
    "harm": harm.HONEST,
    "mistakes": harm.MISTAKES,
    "studies": studies.WORKLOADS,
    "long_runs": long_runs.WORKLOADS,
}
CROSS_CHECKED = {"cnn": 1.5, "resnet": 2.5, "few-steps": 0.7}  # Of `epochs`, with their minutes.

MEASUREMENTS = [
    Measurement(
        name=f"{table}/{name}",
        run=partial(launcher.measure, workload),
        seeds=workload.seeds,
        minutes=workload.minutes,
        is_timed=workload.needs_processes,
    )
    for table, workloads in LISTS.items()
    for name, workload in workloads.items()
]
MEASUREMENTS += [
    Measurement(
        name=f"real/{name}",
        run=partial(launcher.cross_check, epochs.WORKLOADS[name]),
        minutes=minutes,
        is_timed=True,
    )
    for name, minutes in CROSS_CHECKED.items()
]
