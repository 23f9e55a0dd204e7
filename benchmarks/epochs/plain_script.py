"""A member's script with a training loop of its own."""

from __future__ import annotations

from itertools import islice

from torch import nn

import p2pnode
from benchmarks.epochs.member import Member


def train(model: nn.Module, member: Member) -> None:
    """Train `model`, which then holds what `close` has left in it."""
    workload = member.workload
    timed = member.clock.timed
    plan = workload.plan(member.training)
    # With full batches, all plans are equal.
    samples = None if workload.batch_size else len(member.training[0])
    with timed(p2pnode.join)(model, steps=plan, samples=samples, **member.arguments) as swarm:
        step = timed(swarm.step)
        for loss in islice(workload.steps(model, member.training), round(member.stops_at * plan)):
            step(loss)
        timed(swarm.close)()
