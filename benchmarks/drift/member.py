"""The training script of one real member. `methods.py` starts it."""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path

import p2pnode
from benchmarks.common.meeting import Meeting
from benchmarks.drift.methods import Run, ablation
from benchmarks.drift.workloads import WORKLOADS
from benchmarks.harm.members import local_steps

STEP_SLEEP_S = 0.02  # Imitates a larger model. Otherwise, training would end within a few rounds.


def main(directory: str, index: str, run_json: str) -> None:
    """Train, and save the model that the script holds after leaving in `directory`."""
    run = Run(**json.loads(run_json))
    sites = WORKLOADS[run.workload].sites(run.seed)
    meeting = Meeting(Path(directory), int(index), len(sites))
    local = local_steps(sites[meeting.index], 100 * run.seed + meeting.index)
    sleep_s = STEP_SLEEP_S * WORKLOADS[run.workload].slowest ** (meeting.index / (len(sites) - 1))
    arguments = meeting.join_arguments()
    with ablation(run), p2pnode.join(local.model, samples=len(local.samples), **arguments) as swarm:
        meeting.wait_for_all(swarm)
        for step in range(run.steps):
            time.sleep(sleep_s)
            swarm.step(local.step(step))
    meeting.save_outcome(local.model)


if __name__ == "__main__":
    main(*sys.argv[1:])
