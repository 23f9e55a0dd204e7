"""Loops that minimize different quadratics, so that they drift apart."""

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.optim import SGD, Adam, Optimizer

from p2pnode.protocols.sparse.code import SLICE
from p2pnode.protocols.sparse.sync_interval import FRAGMENTS_MAX
from p2pnode.protocols.wire.identity import author_of
from tests.p2pnode.loop import fragments
from tests.support.sparse_loop import Loop, treat_models_as_large

ROUNDS = 60
PLAIN_SGD = partial(SGD, lr=0.3)
ADAM = partial(Adam, lr=0.003)


class Member(Loop):
    """Minimizes a quadratic with its own curvature and optimum."""

    def __init__(
        self, author: int, directory: Path, stack: ExitStack, model: nn.Module, optimizer: Optimizer
    ) -> None:
        super().__init__(author, 0.0, directory, stack, model=model)
        stack.callback(self.loop.end)
        self.restore()
        torch.manual_seed(author)
        weight = self.model.weight
        self.curvature = (0.1 + torch.rand(weight.shape)).to(weight.device)
        self.optimum = 0.1 * torch.randn(weight.shape).to(weight.device)
        self._optimizer = optimizer

    def allow(self, **changes: Any) -> None:
        """In 30 steps, it would reach its own optimum, and the correction would hardly help."""
        super().allow(round_steps=10, **changes)

    def step(self) -> None:
        weight = self.model.weight
        weight.grad = (self.curvature * (weight.detach() - self.optimum)).to(weight.dtype)
        self._optimizer.step()
        self.loop.step(1.0)


class Pair:
    """Two members with different optima."""

    def __init__(
        self,
        directory: Path,
        stack: ExitStack,
        optimizer: Callable[..., Optimizer] = PLAIN_SGD,
        *,
        is_large: bool = False,
        **placement: Any,
    ) -> None:
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        if is_large:
            treat_models_as_large(patch)
        members = []
        for author in (1, 2):
            size = FRAGMENTS_MAX * SLICE - 7 if is_large else 512
            model = nn.Linear(size, 1, bias=False, **placement)
            nn.init.zeros_(model.weight)
            members.append(Member(author, directory, stack, model, optimizer(model.parameters())))
        self.ann, self.bob = members
        self.ann.peers = (author_of(self.bob.log),)
        self.bob.peers = (author_of(self.ann.log),)

    def train(self, rounds: int) -> None:
        fragments.train(self.ann, self.bob, rounds=rounds)

    def train_until_corrected(self) -> None:
        for _ in range(ROUNDS):
            self.train(1)
            if all(each.loop.optimizers.correction.drift for each in (self.ann, self.bob)):
                return
        pytest.fail("the correction has not begun")

    def finish(self) -> None:
        self.bob.loop.end()
        self.ann.finish(self.bob)
        self.bob.finish(self.ann)

    def error(self) -> float:
        """Return the distance from the pooled optimum. The mean of both optima has 1."""
        ann, bob = self.ann, self.bob
        pooled = ann.optimum.lerp(bob.optimum, bob.curvature / (ann.curvature + bob.curvature))
        return float(pooled.dist(ann.shared) / pooled.dist((ann.optimum + bob.optimum) / 2))
