"""A member's script with a custom loop, in the form of the README. It saves its best epoch."""

from __future__ import annotations

import math
from pathlib import Path

import torch
from torch import nn

import p2pnode
from benchmarks.epochs.member import Member

BEST_FILE = "best.pt"


def train(model: nn.Module, member: Member) -> None:
    """Train `model`, which then holds what `close` has left in it."""
    workload = member.workload
    validation = member.validation
    assert validation is not None
    timed = member.clock.timed
    loader = workload.loader(member.training)
    train_step = workload.make_train_step(model, epoch_steps=len(loader))
    plan = workload.plan(member.training)
    # With full batches, all plans are equal.
    samples = None if workload.batch_size else len(member.training[0])
    best = -math.inf
    with timed(p2pnode.join)(model, steps=plan, samples=samples, **member.arguments) as swarm:
        step = timed(swarm.step)
        mean = timed(swarm.mean)
        for _ in range(round(member.stops_at * workload.epochs)):
            model.train()
            for batch in member.clock.timed_epoch(swarm.epoch(loader)):
                step(train_step(batch))
            score = mean(workload.validate(model, validation), weight=len(validation[0]))
            if score > best:
                best = score
                torch.save(model.state_dict(), member.directory / BEST_FILE)
        timed(swarm.close)()


def load(model: nn.Module, directory: Path) -> None:
    """Load the file that `train` has saved."""
    model.load_state_dict(torch.load(directory / BEST_FILE, weights_only=True))
