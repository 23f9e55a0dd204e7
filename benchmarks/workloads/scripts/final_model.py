"""A planned loop without validation, which saves the model that `close` leaves."""

from pathlib import Path

from safetensors.torch import load_file, save_file
from torch import nn

from benchmarks.workloads.member import Member
from p2pnode import Swarm

SAVED = "model.safetensors"


def train(model: nn.Module, member: Member) -> None:
    """Train, and save the final model."""
    with member.join(model, steps=member.plan) as swarm:
        take_steps(swarm, member)
        member.close(swarm)
    save_file(model.state_dict(), member.directory / SAVED)


def take_steps(swarm: Swarm, member: Member) -> None:
    """Train from `swarm.steps` on, with a new optimizer."""
    losses = member.recipe.steps(swarm.model, member.training, seed=member.seed, first=swarm.steps)
    for _ in range(swarm.steps, round(member.start.stop_at * member.plan)):
        member.step(swarm, lambda: next(losses))


def load(model: nn.Module, path: Path) -> None:
    """Load the file that `train` has saved."""
    model.load_state_dict(load_file(path))
