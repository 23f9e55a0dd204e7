"""The training script of one real member. `methods.py` starts it."""

from __future__ import annotations

import json
import sys
from itertools import islice
from pathlib import Path

import numpy as np
import torch
from torch import nn

import p2pnode
from benchmarks.common.meeting import Meeting
from benchmarks.quick.methods import Run
from benchmarks.quick.recipes import CPU, RECIPES
from p2pnode.tasks.samples import Samples, Shuffled


def train_member(run: Run, meeting: Meeting) -> nn.Module:
    """Train in an ordinary loop, and return the model after leaving the swarm."""
    shard = p2pnode.Shard(meeting.index, run.members, run.seed)
    task = RECIPES[run.recipe].task(shard, run.steps)
    model = task.model
    optimizer = task.optimizer(model.parameters())
    samples = Samples.of(task, "train_data", CPU)
    rng = np.random.default_rng([run.seed, meeting.index])
    order = Shuffled(lambda: len(samples), task.batch_size, rng)

    arguments = meeting.join_arguments()
    with p2pnode.join(model, steps=run.steps, samples=len(samples), **arguments) as swarm:
        meeting.wait_for_all(swarm)
        for indices in islice(order, run.steps):
            batch = samples.take(indices)
            loss = task.loss(model(batch.inputs), batch.targets)
            loss.backward()
            if task.clip_norm is not None:
                nn.utils.clip_grad_norm_(model.parameters(), task.clip_norm)
            optimizer.step()
            optimizer.zero_grad()
            swarm.step(loss)
    return model


def main(directory: str, index: str, run_json: str) -> None:
    """Train, and save the outcome in `directory`."""
    torch.set_num_threads(1)
    run = Run(**json.loads(run_json))
    meeting = Meeting(Path(directory), int(index), run.members)
    meeting.save_outcome(train_member(run, meeting))


if __name__ == "__main__":
    main(*sys.argv[1:])
