"""A member's script with a training loop of its own."""

from __future__ import annotations

from torch import nn

import p2pnode
from benchmarks.epochs.member import Member


def train(model: nn.Module, member: Member) -> None:
    """Train `model`, which then holds what `close` has left in it."""
    workload = member.workload
    timed = member.clock.timed
    plan = workload.plan(member.training)
    with timed(p2pnode.join)(model, steps=plan, **member.arguments) as swarm:
        step = timed(swarm.step)
        for loss in workload.steps(model, member.training):
            step(loss)
        timed(swarm.close)()
