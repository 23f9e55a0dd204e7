"""Builds the tables in members.md: the cost of more members, and when `sparse` is not cheapest.

Run from the root, with Fashion-MNIST in P2PNODE_DATA or an internet connection (about ten minutes
on one core):

    python -m benchmarks.figures.members               # run what members.json lacks
    python -m benchmarks.figures.members cores adding  # also repeat the runs with these prefixes

Writes members.json beside itself. The name of a run is a function of this file and its arguments.
Times are CPU time.
"""

from __future__ import annotations

import gc
import json
import sys
import time
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from statistics import mean, stdev
from types import FunctionType, ModuleType
from typing import Any
from unittest.mock import patch

import numpy as np
import torch

from benchmarks.untrained import ledger_modes, random_entry, untrained_swarm
from p2pnode.protocols.api.effects import TrainLocally
from p2pnode.protocols.api.events import Frame
from p2pnode.protocols.core.core import Core
from p2pnode.protocols.ledger.density import swarm_density
from p2pnode.protocols.ledger.equivocation import sign_update
from p2pnode.protocols.ledger.messages import BatchesKind, SignedBatches
from p2pnode.protocols.ledger.mode import LedgerMode
from p2pnode.protocols.sparse.code import REFERENCE_DENSITY, SparseCode, UpdateHeader
from p2pnode.protocols.sparse.model import SparseModel
from p2pnode.protocols.sparse.pace import steps_per_round
from p2pnode.protocols.wire.codec import encode
from p2pnode.protocols.wire.entries import EntryRange, SignedBatch
from p2pnode.protocols.wire.identity import Identity, log_id, verify
from p2pnode.simulations.environment.blobs import BlobCache
from p2pnode.simulations.environment.network import SimulatedNetwork
from p2pnode.simulations.environment.signatures import Signatures, SimulatedIdentity
from p2pnode.simulations.scenarios.loading import load
from p2pnode.simulations.simulation import Simulation

PATH = Path(__file__).with_suffix(".json")
STEP_S = 0.1
GOOD = 0.75  # mean test accuracy of all nodes at which a run ends
COMMON = ("target_accuracy=0", f"step_s={STEP_S}", "checkpoint_every_s=0")
TASK = (
    "task=fashion-mnist",
    "hidden=[126]",
    "alpha=0.3",
    "lr=0.01",
    "momentum=0.9",
    "batch_size=16",
    "test_samples=500",
)
Run = dict[str, Any]


def simulation_of(mode: str, nodes: int, *changes: str, seed: int = 1) -> Simulation:
    """Return a swarm with the daemon's defaults."""
    steps = [] if mode == "sparse" else ["local_steps=20"]
    return Simulation(
        load("gossip", [*COMMON, f"mode={mode}", f"nodes={nodes}", *steps, *changes], seed)
    )


def learning(mode: str, members: int, seed: int) -> Run:
    """Train 100,180 parameters until the mean accuracy is `GOOD`.

    Return rows of seconds, bytes per node, and accuracy.
    """
    every = 2 if members < 50 else 4
    simulation = simulation_of(mode, members, *TASK, f"evaluate_s={every}", seed=seed)
    for until in range(every, 101, every):
        simulation.world.run(until + 0.001)
        if simulation.series[-1].accuracy_mean >= GOOD:
            break
    rows = [
        [point.t, round(point.bytes / members), round(point.accuracy_mean, 4)]
        for point in simulation.series
    ]
    return {"series": rows, "violations": simulation.checks.violation_messages}


def traffic(mode: str, members: int, start_s: int, end_s: int) -> Run:
    """Count what a node sends in a swarm with a tiny model: whole models, and other bytes."""
    simulation = simulation_of(
        mode, members, *TASK, "hidden=[8]", "test_samples=10", "evaluate_s=1000"
    )
    simulation.world.run(start_s)
    sent = Counter[bool]()
    send = SimulatedNetwork.send

    def counted(
        network: SimulatedNetwork, source: Any, peer: Any, data: bytes, *, bulk: bool = False
    ) -> None:
        sent[bulk] += len(data)
        send(network, source, peer, data, bulk=bulk)

    steps = -sum(node.steps_done for node in simulation.swarm.alive)
    with patch.object(SimulatedNetwork, "send", counted):
        simulation.world.run(end_s)
    steps += sum(node.steps_done for node in simulation.swarm.alive)
    found = {
        "models": sent[True] / len(simulation.learners.blob(0)),
        "other": sent[False],
        "steps": steps,
    }
    # Per node and second.
    return {key: round(value / members / (end_s - start_s), 5) for key, value in found.items()}


# --- sparse, without training ---


def add_guests(simulation: Simulation, code: SparseCode, guests: int, round_s: float) -> None:
    """Add authors without a core. Once per round, a node gets their update as if from a peer."""
    world = simulation.world
    checks = simulation.checks
    density = swarm_density(code, guests + len(simulation.nodes))
    entry = random_entry(code, header=UpdateHeader(density=density))
    batch_entries = code.batch_entries(density)
    offsets = range(0, code.slices, batch_entries)
    counts = [min(batch_entries, code.slices - offset) for offset in offsets]
    payloads = [code.pack(count * entry) for count in counts]

    def publish(key: Identity, host: int, number: int) -> None:
        node = simulation.nodes[host]
        unsigned = [
            SignedBatch(log_id(key.peer, 0), number * code.slices + offset, count, payload, b"")
            for offset, count, payload in zip(offsets, counts, payloads, strict=True)
        ]
        mode = node.core.mode(LedgerMode)
        assert mode is not None
        for batch in sign_update(key, checks.scope, unsigned):
            frame = encode(SignedBatches((batch,), BatchesKind.PUSH))
            node.handle(Frame(next(iter(mode.peer_states)), frame))
        world.after(round_s, partial(publish, key, host, number + 1))

    for guest in range(guests):
        key = SimulatedIdentity(world.secret("guest", guest), checks.signatures)
        world.after(
            1 + round_s * guest / guests, partial(publish, key, guest % len(simulation.nodes), 0)
        )


def size_of(core: Core) -> int:
    """Return the bytes of all objects that a core refers to, without those of the simulator."""
    seen = set[int]()
    waiting = list[object]([core])
    total = 0
    while waiting:
        current = waiting.pop()
        if id(current) not in seen and not isinstance(
            current, type | ModuleType | FunctionType | BlobCache | Signatures
        ):
            seen.add(id(current))
            total += sys.getsizeof(current)
            waiting += gc.get_referents(current)
    return total


def cores(parameters: int, members: int, nodes: int, start_s: int, end_s: int) -> Run:
    """Measure the cores of a sparse swarm.

    Members beyond `nodes` are guests. Figures are means over nodes.
    """
    code = SparseCode(parameters)
    handle = Core.handle
    spent = [0.0]
    steps = steps_per_round(code, members, 1 << 20)

    def timed(core: Core, *arguments: Any) -> Any:
        began = time.process_time()
        effects = handle(core, *arguments)
        spent[0] += time.process_time() - began
        return effects

    def round_steps(job: TrainLocally) -> int:
        return steps_per_round(code, job.authors, job.first)

    settings = [*COMMON, f"nodes={nodes}"]
    with (
        patch.object(Core, "handle", timed),
        untrained_swarm(code, round_steps, settings) as simulation,
    ):
        simulation.world.run(simulation.scenario.start_s)
        modes = ledger_modes(simulation)
        add_guests(simulation, code, members - nodes, steps * STEP_S)
        totals = []
        for until in (start_s, end_s):
            simulation.world.run(until)
            totals.append(
                np.array(
                    [simulation.network.bytes, spent[0], sum(mode.ledger.entries for mode in modes)]
                )
                / nodes
            )
    sent, core_s, entries = totals[1] - totals[0]
    updates = entries / code.slices
    tables = mean(
        size_of(simulation.nodes[index].core) - modes[index].ledger.memory_bytes
        for index in range(3)
    )
    return {
        "round_steps": steps,
        "updates_per_step": round(updates * STEP_S / (end_s - start_s), 3),
        "bytes_per_update": round(sent / updates),
        "core_ms_per_update": round(1000 * core_s / updates, 3),
        "held": round(mean(mode.ledger.memory_bytes for mode in modes)),
        "tables": round(tables),
        "above_cut": round(mean(mode.ledger.uncompacted_entries for mode in modes) / code.slices),
        "violations": simulation.checks.violation_messages,
    }


def adding(parameters: int, members: int) -> Run:
    """Time a real model: applying a round of all entries, verifying them, and one local round."""
    key = Identity(bytes(32))
    model = SparseModel(torch.nn.Linear(parameters // 1000, 1000, bias=False), log_id(key.peer, 0))
    code = model.code
    header = UpdateHeader(density=swarm_density(code, members))
    rounds = [
        b"".join(random_entry(code, 100 * seed + index, header) for index in range(code.slices))
        for seed in range(3)
    ]
    payload = code.pack(random_entry(code))
    signature = key.sign(b"", payload)

    def ms(job: Callable[[int], object], times: int) -> float:
        job(0)
        began = time.process_time()
        for number in range(1, times + 1):
            job(number)
        return 1000 * (time.process_time() - began) / times

    add = ms(
        lambda member: model.add(EntryRange(log_id(key.peer, member + 1), 0, rounds[member % 3])),
        members,
    )
    return {
        "add_ms": round(add, 4),
        "verify_ms": round(ms(lambda _: verify(key.peer, b"", payload, signature), 200), 4),
    }


# --- tables ---

FUNCTIONS: dict[str, Callable[..., Run]] = {
    function.__name__: function for function in (learning, traffic, cores, adding)
}
SMALL = 100_000
LARGE = 10_000_000
MEMBERS = (10, 100, 1000)
SIZES = (10, 30, 60, 100)
CORES = {
    (SMALL, 10): "cores 100000 10 10 20 80",
    (SMALL, 100): "cores 100000 100 6 45 85",
    (SMALL, 1000): "cores 100000 1000 6 205 245",
    (LARGE, 10): "cores 10000000 10 10 10 25",
}
TRAFFIC = ("traffic models 10 45 65", "traffic modest 10 30 90", "traffic modest 100 60 120")
SEEDS = {
    ("models", 10): 3,
    **{(mode, members): 3 for mode in ("sparse", "modest") for members in SIZES},
    ("sparse", 100): 1,
}
NAMES = (
    *CORES.values(),
    *TRAFFIC,
    *(f"adding {parameters} {members}" for parameters in (SMALL, LARGE) for members in MEMBERS),
    *(
        f"learning {mode} {members} {seed + 1}"
        for (mode, members), seeds in SEEDS.items()
        for seed in range(seeds)
    ),
)


def per_update(runs: dict[str, Run], parameters: int, members: int) -> tuple[float, float, float]:
    """Return bytes sent, bytes held and the core's milliseconds for an update.

    Missing runs are extrapolated from ten members, using the small model's growth in time.
    """
    if name := CORES.get((parameters, members)):
        run = runs[name]
        nodes = int(name.split()[3])
        # No node sends a guest's first copy.
        sent = run["bytes_per_update"] * (nodes / (nodes - 1) if nodes < members else 1)
        return sent, run["held"] / run["above_cut"], run["core_ms_per_update"]
    sent, held, core_ms = per_update(runs, parameters, 10)
    rise_ms = per_update(runs, SMALL, members)[2] - per_update(runs, SMALL, 10)[2]
    batches = SparseCode(parameters).update_batches(REFERENCE_DENSITY)
    return sent, held, core_ms + batches * rise_ms


def per_step(runs: dict[str, Run], parameters: int, members: int) -> tuple[float, float]:
    """Return bytes sent per local step in `models` and `modest` mode.

    This assumes one byte per parameter, and linear growth with the number of members.
    """
    models, few, many = (
        (runs[name]["models"] * parameters + runs[name]["other"]) / runs[name]["steps"]
        for name in TRAFFIC
    )
    return models, few + (many - few) * (members - 10) / 90


def cost_row(runs: dict[str, Run], parameters: int, members: int) -> str:
    """Return a line of the table of costs; † marks extrapolated figures."""
    added = runs[f"adding {parameters} {members}"]
    steps = runs[CORES.get((parameters, members)) or CORES[SMALL, members]]["round_steps"]
    mark = "" if (parameters, members) in CORES else "†"
    sent, held, core_ms = per_update(runs, parameters, members)
    ms = core_ms + added["add_ms"] + added["verify_ms"]
    member = [sent / 1000, held / 1000, ms]
    step = [sent / 1000 * members / steps, ms * members / steps]
    cells = [f"{cost:,.{0 if cost >= 10 else 1}f}{mark}" for cost in (*member, *step)]
    cells += [f"{cost / 1000:,.0f}†" for cost in per_step(runs, parameters, members)]
    return f"| {parameters / 1e6:g} M | {members:,} | {steps:,} | {' | '.join(cells)} |"


def to_good(runs: dict[str, Run], mode: str, members: int) -> str:
    """Return MB per node and seconds until the accuracy is `GOOD`, with standard errors."""
    series = [
        runs[f"learning {mode} {members} {seed + 1}"]["series"]
        for seed in range(SEEDS.get((mode, members), 0))
    ]
    ends = [next((row for row in rows if row[2] >= GOOD), None) for rows in series]
    if not ends or None in ends:
        return "not reached" if ends else ""

    def told(values: list[float], digits: int) -> str:
        error = f" ± {stdev(values) / len(values) ** 0.5:.{digits}f}" if len(values) > 1 else ""
        return f"{mean(values):.{digits}f}{error}"

    return (
        f"{told([row[1] / 1e6 for row in ends if row], 2)} MB, "
        f"{told([row[0] for row in ends if row], 0)} s"
    )


def main(again: Sequence[str]) -> None:
    """Do the runs that are missing or match a prefix in `again`, and print all tables."""
    runs: dict[str, Run] = json.loads(PATH.read_text("utf-8")) if PATH.exists() else {}
    for name in (name for name in NAMES if name not in runs or name.startswith(tuple(again))):
        (kind, *arguments) = name.split()
        began = time.process_time()
        runs[name] = FUNCTIONS[kind](
            *(int(argument) if argument.isdigit() else argument for argument in arguments)
        )
        runs[name]["cpu_s"] = round(time.process_time() - began, 1)
        PATH.write_text(
            "{\n"
            + ",\n".join(f'"{key}": {json.dumps(runs[key])}' for key in sorted(runs))
            + "\n}\n",
            "utf-8",
        )
    print(
        *(
            cost_row(runs, parameters, members)
            for parameters in (SMALL, LARGE)
            for members in MEMBERS
        ),
        "",
        sep="\n",
    )
    for members in SIZES:
        cells = [to_good(runs, mode, members) for mode in ("sparse", "modest", "models")]
        print(f"| {members} | {' | '.join(cells)} |")


if __name__ == "__main__":
    main(sys.argv[1:])
