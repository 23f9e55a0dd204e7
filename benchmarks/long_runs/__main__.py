"""Do short and long plans beat FedAvg if updates take as long as ResNet-18's at 20 Mbit/s?

    python -m benchmarks long_runs [skewed batchnorm text] [--steps 300 1500 10000] [--save]

Scripts and their nodes run in virtual time, in which a step takes 15 ms and encoding takes nothing.
The models are small, and their updates are slowed down. FedAvg uploads as many bytes in float16,
and its server momentum is chosen on the test data. The exit status is 1 if it wins, or a run fails.
"""

from __future__ import annotations

import argparse
import json
import math
import sys
import tempfile
import time
from collections import deque
from functools import partial
from itertools import product
from pathlib import Path
from statistics import fmean
from unittest.mock import patch

import torch
from safetensors.torch import load, save_file

import p2pnode
from benchmarks import RESULTS, store
from benchmarks.epochs.baselines import SERVER_MOMENTA, average_in_rounds
from benchmarks.long_runs.workloads import BATCH_SIZE, WORKLOADS, Workload
from p2pnode.protocols.replication.messages import BATCH_OVERHEAD_BYTES
from p2pnode.protocols.sparse import code, sync_interval
from tests.virtual.lab import Lab, Machine, run_lab

STEP_S = 0.015
PARAMETERS = 11_200_000
UPDATE_BYTES = code.SparseCode(PARAMETERS).update_bytes
FLOAT16_BYTES = 2 * PARAMETERS
MODEL_FILE = "model.safetensors"


def script(workload: Workload, machine: Machine) -> store.Record:
    """Train as a member, save the model, and return the run's length."""
    model = workload.model()
    plan = workload.plans[machine.index]
    members = len(workload.plans)
    with p2pnode.join(model, steps=plan, min_members=members, **machine.join_arguments) as swarm:
        started = time.monotonic()
        for loss in workload.steps(model, workload.shards[machine.index], plan):
            time.sleep(STEP_S)
            swarm.step(loss)
        updates = swarm.status().ledger.own_steps / sync_interval.FRAGMENTS_MAX
    save_file(model.state_dict(), machine.directory / MODEL_FILE)
    return {"seconds": time.monotonic() - started, "updates": updates}


def together(workload: Workload, *, mbit: float) -> store.Record:
    """Return the figures of the swarm. Raises `RuntimeError` if a member fails."""
    model = workload.model()
    parameters = sum(value.numel() for value in model.parameters())

    async def scenario(lab: Lab) -> None:
        overhead = sync_interval.FRAGMENTS_MAX * (BATCH_OVERHEAD_BYTES + code.HEADER_BYTES)
        update_bytes = code.SparseCode(parameters).update_bytes + overhead
        for machine in await lab.start(partial(script, workload), members=len(workload.plans)):
            machine.uplink.bytes_per_s = mbit * 1e6 / 8
            machine.uplink.update_factor = UPDATE_BYTES / update_bytes
        await lab.finish()

    with (
        tempfile.TemporaryDirectory() as directory,
        # A small model gets the five fragments of a large one, of one entry each.
        patch.object(code, "SLICE", math.ceil(parameters / sync_interval.FRAGMENTS_MAX)),
        patch.object(sync_interval, "FRAGMENT_PARAMETERS_MIN", 1),
    ):
        machines = run_lab(scenario, Path(directory), seed=workload.seed).machines
        for machine in machines:
            if machine.latest.error is not None:
                raise RuntimeError(f"{machine.name} has failed") from machine.latest.error
        files = {(machine.directory / MODEL_FILE).read_bytes() for machine in machines}
    scores = []
    for file in files:
        model.load_state_dict(load(file))
        scores.append(workload.score(model))
    starts = [machine.latest for machine in machines]
    lines = [line for start in starts for line in start.printed if "invitation" not in line]
    return {
        "worst_file": (min if workload.is_higher_better else max)(scores),
        "models": len(files),
        "updates": fmean(start.result["updates"] for start in starts),
        "sent_mb": fmean(machine.uplink.sent_bytes for machine in machines) / 1e6,
        "time_ratio": max(each.result["seconds"] for each in starts) / STEP_S / max(workload.plans),
        "warnings": sum("warning" in line for line in lines),
    }


def baselines(workload: Workload, *, sent_mb: float) -> store.Record:
    """Return the scores without p2pnode. Pooled training takes all members' batches in one step."""
    shards = workload.shards
    plans = workload.plans
    rounds = math.ceil(1e6 * sent_mb / FLOAT16_BYTES)
    best = max if workload.is_higher_better else min

    def alone(shard: torch.Tensor, plan: int, batch_size: int = BATCH_SIZE) -> float:
        model = workload.model()
        deque(workload.steps(model, shard, plan, batch_size=batch_size), maxlen=0)
        return workload.score(model)

    def fedavg(momentum: float) -> float:
        members = [workload.model() for _ in shards]
        loops = list(map(workload.steps, members, shards, plans))
        sizes = list(map(len, shards))
        average_in_rounds(members, loops, plans, sizes, rounds=rounds, momentum=momentum)
        return workload.score(members[0])

    return {
        "best_alone": best(map(alone, shards, plans)),
        "fedavg": best(map(fedavg, SERVER_MOMENTA)),
        "fedavg_rounds": rounds,
        "pooled": alone(torch.cat(shards), max(plans), BATCH_SIZE * sum(plans) // max(plans)),
    }


def main() -> int:
    """Run the command line, and return its exit status."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks long_runs", description=__doc__)
    parser.add_argument("workloads", nargs="*", default=list(WORKLOADS))
    parser.add_argument("--steps", type=int, nargs="+", default=[300, 1500, 10_000])
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    parser.add_argument("--members", type=int, default=4)
    parser.add_argument("--mbit", type=float, default=20.0, help="each member's upload")
    parser.add_argument("--no-baselines", action="store_true")
    parser.add_argument("--save", action="store_true", help="add the runs to the stored results")
    arguments = parser.parse_args()
    if not set(arguments.workloads) <= WORKLOADS.keys():
        parser.error(f"unknown workload; expected one of: {', '.join(WORKLOADS)}")
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    has_lost = False
    for name, steps, seed in product(arguments.workloads, arguments.steps, arguments.seeds):
        case = {
            "workload": name,
            "steps": steps,
            "members": arguments.members,
            "mbit": arguments.mbit,
        }
        workload = WORKLOADS[name](members=arguments.members, steps=steps, seed=seed)
        figures = together(workload, mbit=arguments.mbit)
        if not arguments.no_baselines:
            figures |= baselines(workload, sent_mb=figures["sent_mb"])
            has_lost |= (figures["worst_file"] < figures["fedavg"]) == workload.is_higher_better
        has_lost |= figures["models"] > 1
        record = case | {"seed": seed} | {key: round(value, 3) for key, value in figures.items()}
        print(json.dumps(record), flush=True)
        if arguments.save:
            store.add(RESULTS / "long_runs.jsonl", record, case=list(case))
    return int(has_lost)


if __name__ == "__main__":
    sys.exit(main())
