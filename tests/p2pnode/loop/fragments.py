"""Loops whose model is large enough to be published in fragments."""

from contextlib import ExitStack
from copy import deepcopy
from pathlib import Path

import torch
from torch import Tensor, nn

from p2pnode.protocols.sparse import model as sparse_model
from p2pnode.protocols.sparse.code import SLICE
from p2pnode.protocols.sparse.sync_interval import count_fragments
from p2pnode.protocols.wire.identity import author_of
from tests.support.learners import sparse_model_of
from tests.support.sparse_loop import Loop

SLICES = 11


class Member(Loop):
    """A loop whose weights follow a noisy path toward a target that all members share."""

    def __init__(
        self,
        author: int,
        directory: Path,
        stack: ExitStack,
        dtype: torch.dtype = torch.float32,
        device: str = "cpu",
    ) -> None:
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(301, 333), nn.Conv2d(33, 251, 3), nn.Linear(7, 5))
        model.to(dtype, memory_format=torch.channels_last)  # type: ignore[call-overload]
        self.targets = [
            value.detach() + 0.1 * torch.randn(value.shape) for value in model.parameters()
        ]
        model.to(device)
        self.targets = [target.to(device) for target in self.targets]
        super().__init__(author, 0.0, directory, stack, model=model)
        self.restore()
        self.sparse = self.learner.model
        assert self.sparse.code.slices == SLICES
        assert self.sparse.code.parameters % SLICE
        self.rate = 0.02
        self._generator = torch.Generator().manual_seed(author)
        # Drawing new noise would take most of a step's time, so each step takes a random stretch.
        self._noise = 0.05 * torch.randn(2 * SLICES * SLICE, generator=self._generator).to(device)

    @torch.no_grad()
    def step(self) -> None:
        for value, target in zip(self.model.parameters(), self.targets, strict=True):
            start = int(torch.randint(SLICES * SLICE, (), generator=self._generator))
            noise = self._noise[start : start + value.numel()].view(value.shape)
            value += (self.rate * (target + noise - value)).to(value.dtype)
        self.loop.step(self.distance(self.weights))

    @property
    def weights(self) -> Tensor:
        return torch.cat([value.detach().float().flatten() for value in self.model.parameters()])

    def distance(self, weights: Tensor) -> float:
        return float(weights.dist(torch.cat([target.flatten() for target in self.targets])))

    def largest_published_change(self) -> float:
        observer = sparse_model_of(deepcopy(self.model).float(), self.log)
        observer.add(*self.entries)
        return float(observer.sums.values.abs().max()) * sparse_model.UNIT


def make_pair(
    directory: Path, stack: ExitStack, dtype: torch.dtype = torch.float32, device: str = "cpu"
) -> tuple[Member, Member]:
    ann = Member(1, directory, stack, dtype, device)
    bob = Member(2, directory, stack, dtype)
    ann.peers = (author_of(bob.log),)
    bob.peers = (author_of(ann.log),)
    return ann, bob


def train(ann: Loop, bob: Loop, *, rounds: int) -> None:
    """Let the members publish their fragments in turns."""
    for _ in range(rounds * count_fragments(ann.learner.model.code.parameters, plan=0)):
        ann.part(bob)
        bob.part(ann)
