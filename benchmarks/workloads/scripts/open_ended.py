"""A device's loop, which states no plan. It saves the shared model once all devices are idle."""

import math
import time

from safetensors.torch import save_file
from torch import nn

from benchmarks.workloads.member import Member
from benchmarks.workloads.scripts.final_model import SAVED, load, take_steps

__all__ = ["SAVED", "load", "train"]

POLL_S = 0.1
SETTLE_S = 2.0  # For the last updates to arrive.
# After its steps, a site reports these stages as progress beyond 1.
IDLE_PROGRESS = 2.0
SAVED_PROGRESS = 3.0


def train(model: nn.Module, member: Member) -> None:
    """Train, and save before any member leaves, because leaving publishes one more update."""
    with member.join(model, steps=math.inf) as swarm:
        take_steps(swarm, member)
        _wait_for_all(member, IDLE_PROGRESS)
        time.sleep(SETTLE_S)
        with swarm.shared():
            save_file(model.state_dict(), member.directory / SAVED)
        _wait_for_all(member, SAVED_PROGRESS)
        member.close(swarm)


def _wait_for_all(member: Member, progress: float) -> None:
    member.progress[member.index] = progress
    while min(member.progress) < progress:
        time.sleep(POLL_S)
