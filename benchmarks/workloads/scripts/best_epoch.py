"""The guide's loop, which validates after each epoch, and saves the best."""

import math
from functools import partial
from pathlib import Path

import torch
from torch import nn

from benchmarks.workloads.member import Member

SAVED = "best.pt"


def train(model: nn.Module, member: Member) -> None:
    """Train from step 0. After a restart, only a better epoch replaces the saved one."""
    recipe = member.recipe
    validation = member.validation
    assert validation is not None, "this script needs sites with validation data"
    assert not member.start.resume_at, "this script has no checkpoint to resume from"
    loader = recipe.loader(member.training, seed=member.seed)
    train_step = recipe.make_train_step(model, plan=member.plan)
    path = member.directory / SAVED
    with member.join(model, steps=member.plan) as swarm:
        has_best = path.exists() and swarm.is_resumed
        best = torch.load(path, weights_only=True)["score"] if has_best else -math.inf
        mean = member.clock.timed(swarm.mean)
        for _ in range(round(member.start.stop_at * recipe.epochs)):
            model.train()
            for batch in member.clock.timed_epoch(swarm.epoch(loader)):
                member.step(swarm, partial(train_step, batch))
            member.clock.end_validation()
            score = mean(recipe.validate(model, validation), weight=len(validation[0]))
            if score > best:
                best = score
                torch.save({"model": model.state_dict(), "score": score}, path)
        member.close(swarm)


def load(model: nn.Module, path: Path) -> None:
    """Load the file that `train` has saved."""
    model.load_state_dict(torch.load(path, weights_only=True)["model"])
