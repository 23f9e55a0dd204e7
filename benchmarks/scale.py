"""Fleets of simulated devices with real cores, with and without in-network aggregation.

Each device has 60 images of Fashion-MNIST, and trains as in the scenario `fleet`. All frames count
as traffic. A row whose name ends in `-direct` repeats another, but every member publishes.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from statistics import fmean
from typing import Any

from benchmarks.common.jobs import Measurement
from benchmarks.common.records import Record, Runs, cell, markdown
from benchmarks.whole_models import make_task
from p2pnode.protocols.rounds.status import LedgerStatus
from p2pnode.protocols.sparse.code import SparseCode
from p2pnode.protocols.wire.identity import peer_text
from p2pnode.simulations.faults.plan import FaultPlan
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.simulation import Simulation

SEEDS = (11, 12, 13)
FEW = 8
_FLEET = {
    "task": partial(make_task, rate=0.05),
    "alpha": 0.5,
    "node_samples": 60,
    "step_s": 0.2,
    "local_steps": 10,
    "seconds": 64.0,
    "quiet_s": 2.0,
    "evaluate_s": 1e6,
}
_DIRECT = {"limits": {"aggregation_members_min": 1 << 20}}
_LONG = {"nodes": 64, "seconds": 124.0, "quiet_s": 4.0}
_SETTLING = {"nodes": 128, "seconds": 92.0, "quiet_s": 30.0}  # Whole models need time to end.
_NORM = {"task": partial(make_task, rate=0.05, has_norm=True), "nodes": 64}


def kill_aggregator(simulation: Simulation) -> None:
    """Cut the aggregator's power for good, halfway through the run."""
    swarm = simulation.swarm

    def kill() -> None:
        ledger = swarm.alive[0].core.status(simulation.world.now).of(LedgerStatus)
        if ledger is None or ledger.aggregation is None:
            raise RuntimeError("the fleet has no aggregator")
        indices = {peer_text(node.peer): node.index for node in swarm.alive}
        swarm.stop_node(indices[ledger.aggregation.aggregator], float("inf"), silent=True)

    simulation.world.at(simulation.scenario.seconds / 2, kill)


def grow_and_shrink(plan: FaultPlan) -> None:
    """Leave only a few devices for the first and the last 20 seconds."""
    for node in plan.nodes[FEW:]:
        plan.crash(node, at=0, until=20 + plan.rng.uniform(0, 5))
        plan.crash(node, at=100 - plan.rng.uniform(0, 5))


@dataclass(frozen=True)
class Row:
    """A fleet. `prepare` may schedule a fault that depends on the state of the run."""

    title: str
    keys: Mapping[str, Any]
    minutes: float
    prepare: Callable[[Simulation], None] | None = None

    def direct(self, minutes: float) -> Row:
        """Return the same fleet without aggregation."""
        return Row(f"{self.title}, without aggregation", {**self.keys, **_DIRECT}, minutes)


_SKEWED = Row("128 devices", {"nodes": 128}, 0.7)
_IID = Row("128 devices with IID data", {"nodes": 128, "alpha": 0.0}, 0.7)
_BATCHNORM = Row("64 devices with BatchNorm", _NORM, 1)
_AWAY = Row("a fifth is away at any time", _LONG | {"on_share": 0.8, "heal_s": 15.0}, 0.6)
_GROWTH = Row("8 devices, then 64, then 8", _LONG | {"faults": grow_and_shrink}, 0.5)
ROWS = {
    "32": Row("32 devices", {"nodes": 32}, 0.2),
    "128": _SKEWED,
    "256": Row("256 devices", {"nodes": 256}, 1.5),
    "128-direct": _SKEWED.direct(2.4),
    "128-models": Row("128 devices in `models` mode", _SETTLING | {"mode": "models"}, 1),
    "128-modest": Row("128 devices in `modest` mode", _SETTLING | {"mode": "modest"}, 0.3),
    "iid": _IID,
    "iid-direct": _IID.direct(2.4),
    "status": Row("128 devices that share their status", {"nodes": 128, "share_status": True}, 1),
    "batchnorm": _BATCHNORM,
    "batchnorm-direct": _BATCHNORM.direct(1.5),
    "long": Row("64 devices, for twice as long", _LONG, 0.6),
    "death": Row("their aggregator dies", _LONG, 0.6, kill_aggregator),
    "partition": Row(
        "they are split in halves for 40 s",
        _LONG | {"partition_s": 30.0, "partition_for_s": 40.0},
        0.6,
    ),
    "away": _AWAY,
    "away-direct": _AWAY.direct(2),
    "growth": _GROWTH,
    "growth-direct": _GROWTH.direct(1),
}


def measure(name: str, seed: int) -> Record:
    """Run one of `ROWS`. Accuracies are in percent."""
    row = ROWS[name]
    simulation = Simulation(Scenario(**{**_FLEET, **row.keys, "seed": seed}))
    if row.prepare is not None:
        row.prepare(simulation)
    result = simulation.run()
    if not result.ok:
        raise RuntimeError(result.failures[0])
    end = result.series[-1]
    sent_kb = [node.bytes / 1e3 for node in end.nodes]
    record = {
        "worst": round(100 * end.accuracy_min, 2),
        "mean_kb": round(fmean(sent_kb), 1),
        "busiest_kb": round(max(sent_kb), 1),
    }
    code = simulation.learners.code
    if result.ledger is not None and isinstance(code, SparseCode):
        record |= {"updates": result.ledger.entries // code.slices, "models": result.ledger.states}
    return record


MEASUREMENTS = [
    Measurement(name=f"scale/{name}", run=partial(measure, name), seeds=SEEDS, minutes=row.minutes)
    for name, row in ROWS.items()
]


def table(results: Mapping[str, Runs]) -> str:
    """Return a line for each row."""
    rows = [
        [
            ROWS[name].title,
            cell(runs, "worst"),
            *(cell(runs, figure, 0) for figure in ("mean_kb", "busiest_kb", "updates")),
        ]
        for name, runs in results.items()
    ]
    traffic = ["kB sent by the mean device", "by the busiest"]
    return markdown(["fleet", "worst device, %", *traffic, "updates in the ledger"], rows)
