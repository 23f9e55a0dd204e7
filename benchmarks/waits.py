"""How long a run takes, beside the limit that its links set.

    python -m benchmarks measure waits

The guide's loop runs in virtual time, on skewed Fashion-MNIST. A small model trains, but its
updates travel as those of a large one would. Encoding them takes no time here.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import cycle, islice

from benchmarks.common.jobs import Measurement
from benchmarks.common.network import BYTES_PER_MBIT
from benchmarks.common.records import Record, Runs, cell, markdown
from benchmarks.workloads import report, sites
from benchmarks.workloads.launcher import Launch
from benchmarks.workloads.lists.long_runs import IMAGES
from benchmarks.workloads.workload import RESNET18_PARAMETERS, Links, Workload
from p2pnode.protocols.sparse.code import SparseCode

VALIDATION_SHARE = 0.05  # Of an epoch.
SLOWNESS = (1.0, 0.93, 0.87, 0.8)
HOME = Links(mbit=[20], parameters=RESNET18_PARAMETERS)


def _workload(
    title: str,
    *,
    links: Links,
    members: int,
    epochs: int,
    epoch_steps: int,
    step_s: float,
    minutes: float,
    stop_at: float = 1.0,
    seeds: Sequence[int] = (1,),
) -> Workload:
    images = 40 * members * epoch_steps  # For batches of about 32, and the validation.
    return Workload(
        title=title if stop_at == 1 else f"{title}; the first {stop_at:.0%}",
        script="best_epoch",
        recipe=replace(IMAGES, epochs=epochs, epoch_steps=epoch_steps),
        sites=partial(sites.skewed_images, count=max(6000, images), members=members),
        step_s=step_s,
        validation_s=VALIDATION_SHARE * epoch_steps * step_s,
        stop_at=stop_at,
        slowness=SLOWNESS,
        links=links,
        seeds=seeds,
        minutes=minutes,
    )


_homes = partial(_workload, links=HOME, members=4, epochs=10, epoch_steps=150, step_s=0.015)
_small = partial(
    _workload,
    links=Links(round_trip_s=0.06, parameters=100_000),
    epochs=100,
    epoch_steps=10,
    step_s=0.05,
)

WORKLOADS = {
    "hospitals": _workload(
        "4 hospitals, 30 M parameters, 100 Mbit/s, epochs of 2 s",
        links=Links(mbit=[100], round_trip_s=0.03, parameters=30_000_000),
        members=4,
        epochs=100,
        epoch_steps=20,
        step_s=0.1,
        stop_at=0.2,
        minutes=0.5,
    ),
    "homes": _homes("4 homes, 11 M, 20 Mbit/s, 1,500 steps of 15 ms", seeds=(1, 2, 3), minutes=0.9),
    "eight": _homes("8 homes", members=8, minutes=3),
    "unequal": _homes(
        "4 homes with 100, 50, 20 and 5 Mbit/s",
        links=replace(HOME, mbit=(100, 50, 20, 5)),
        minutes=0.9,
    ),
    "eight-unequal": _homes(
        "8 homes, one of them with 5 Mbit/s",
        members=8,
        links=replace(HOME, mbit=(*[20] * 7, 5)),
        stop_at=0.3,
        minutes=1.1,
    ),
    "eight-relayed": _homes(
        "8 homes, one of them behind a relay with 20 Mbit/s",
        members=8,
        links=replace(HOME, relay_mbit=20),
        stop_at=0.3,
        minutes=1.1,
    ),
    "small": _small(
        "4 members, 0.1 M, 60 ms, epochs of 0.5 s", members=4, stop_at=0.2, minutes=0.3
    ),
    "sixteen": _small("16 members, otherwise the same", members=16, stop_at=0.1, minutes=1.5),
}


def measure(workload: Workload, seed: int) -> Record:
    """Return the figures of `Launch.run`, and the limit as a multiple of the bare loop."""
    launch = Launch(workload, seed)
    figures = launch.run()
    published_bytes = figures["updates"] * SparseCode(workload.links.parameters).update_bytes
    link_s = least_seconds(workload.links, len(launch.sites.training), published_bytes)
    limit = max(1.0, link_s / figures["own_s"])
    over_limit = figures["total_ratio"] / limit
    return {"title": workload.title, **figures, "limit": limit, "over_limit": over_limit}


def least_seconds(links: Links, members: int, published_bytes: float) -> float:
    """Return the time in which any protocol could bring each member's bytes to all others.

    Each member must send its own bytes once, and all uplinks together must send all copies. A relay
    must pass on all that its client publishes and receives.
    """
    rates = [mbit * BYTES_PER_MBIT for mbit in islice(cycle(links.mbit), members)]
    seconds_per_byte = [1 / min(rates), members * (members - 1) / sum(rates)]
    if links.relay_mbit:
        seconds_per_byte.append(members / (links.relay_mbit * BYTES_PER_MBIT))
    return published_bytes * max(seconds_per_byte)


def table(results: Mapping[str, Runs]) -> str:
    """Return the times as multiples of the slowest member's bare loop."""
    columns = {
        "limit, ×": ("limit", 2),
        "time, ×": ("total_ratio", 2),
        "time over the limit": ("over_limit", 2),
        "updates of a member": ("updates", 0),
        "worst file": ("worst_file", 1),
    }
    rows = [
        [
            f"`{name}`: {runs[0]['title']}",
            *(cell(runs, figure, digits) for figure, digits in columns.values()),
            "; ".join(report.incidents(runs)),
        ]
        for name, runs in results.items()
    ]
    return markdown(["workload", *columns, "remarks"], rows)


MEASUREMENTS = [
    Measurement(
        name=f"waits/{name}",
        run=partial(measure, workload),
        seeds=workload.seeds,
        minutes=workload.minutes,
    )
    for name, workload in WORKLOADS.items()
]
