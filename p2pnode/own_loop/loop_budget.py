"""Privacy budget of a training loop that Opacus has made private: counts the steps of its optimizer.

Owns the way to Opacus' optimizer and accountant. Must never call a loop private whose steps it can't count.
"""

from __future__ import annotations

import gc
import inspect
import math
import sys
from collections import Counter
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.optim.optimizer import register_optimizer_step_post_hook

from p2pnode.errors import ConfigError
from p2pnode.own_loop.loop_model import LoopModel, say
from p2pnode.private import EPSILON_MAX, Private
from p2pnode.protocols.api.jobs import NOISE_UNIT, RATE_UNIT, Account, Spent
from p2pnode.training.budget import open_budget
from p2pnode.training.messages import TrainerSettings

NO_NOISE = RATE_UNIT, 0
NO_OPACUS = "private is set, but Opacus doesn't train all of this model; call its PrivacyEngine.make_private before join."


class StepCounter:
    """Step hook of an Opacus optimizer, around `hook`, which tells `accountant`. `counts`: steps by rate and noise."""

    def __init__(self, hook: Any, accountant: Any) -> None:
        self._hook, self._accountant = hook, accountant
        self.counts, self.taken = Counter[tuple[int, int]](), Counter[tuple[int, int]]()  # taken: into a budget
        for noise, rate, steps in accountant.history:
            self._count(noise, rate, steps)

    def __call__(self, optimizer: Any) -> None:
        self._hook(optimizer)
        noise, rate, _ = self._accountant.history[-1]
        self._count(noise, rate, 1)

    def _count(self, noise: float, rate: float, steps: int) -> None:
        self.counts[min(RATE_UNIT, math.ceil(rate * RATE_UNIT)), math.floor(noise * NOISE_UNIT + 1e-6)] += steps


def counter_of(model: nn.Module) -> StepCounter | None:
    """Return the counter of the Opacus optimizer that trains all of `model`; None without one. Raises ConfigError."""
    if (optimizers := sys.modules.get("opacus.optimizers")) is None:
        return None
    trained = {id(value) for value in model.parameters() if value.requires_grad}
    kinds = [optimizers.DPOptimizer]
    for kind in kinds:
        kinds += kind.__subclasses__()
    gc.collect()  # optimizers of a notebook's earlier cells
    found = [one for one in gc.get_referrers(*kinds) if type(one) in kinds and trained <= set(map(id, one.params))]
    if not found:
        return None
    hooks = (getattr(hook, "__self__", None) for layer in model.modules() for hook in layer._forward_hooks.values())
    if len(found) > 1 or any(getattr(one, "grad_accumulation_allowed", False) for one in hooks):
        raise ConfigError("this loop's epsilon can't be counted; call make_private once, and leave its poisson_sampling on.")
    [optimizer] = found
    if not isinstance(hook := optimizer.step_hook, StepCounter):
        accountant = inspect.getclosurevars(hook).nonlocals.get("self") if inspect.isfunction(hook) else None
        if not hasattr(accountant, "history"):
            raise ConfigError("this loop's epsilon can't be counted; take the optimizer of PrivacyEngine.make_private as it is.")
        optimizer.step_hook = hook = StepCounter(hook, accountant)
        if not optimizer.secure_mode:
            torch.seed()
            if optimizer.generator is not None:
                optimizer.generator.seed()
            say("gave torch a random seed: peers who know a script's seed can subtract its noise")
    return hook


class LoopBudget:
    """Budget of a loop whose steps `counter` counts, if any. `budget`: None unless it is private. Raises ConfigError."""

    def __init__(self, counter: StepCounter | None, loop: LoopModel, settings: TrainerSettings, folder: Path) -> None:
        if counter is None and settings.private is not None:
            raise ConfigError(NO_OPACUS)
        self._counter, self._loop, self._is_over = counter, loop, False
        self.budget = open_budget((settings.private or Private(EPSILON_MAX)) if counter else None, folder, settings.resume)
        self._last = -1, counter.counts.total() if counter else 0  # steps of the loop and of Opacus, at the last step
        self._hook = register_optimizer_step_post_hook(self._check_step) if counter else None

    def _check_step(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        """Count a step of the model that Opacus didn't make as a step without noise."""
        ours = {id(value) for value in self._loop.model.parameters()}
        if self._counter and any(id(value) in ours for group in optimizer.param_groups for value in group["params"]):
            counts = self._counter.counts
            if self._loop.steps != self._last[0] and counts.total() == self._last[1]:
                if not counts[NO_NOISE]:
                    say("an optimizer has made a step without Opacus, so the model isn't private; use that of make_private")
                counts[NO_NOISE] += 1
            self._last = self._loop.steps, counts.total()

    def close(self) -> None:
        """Stop watching optimizers."""
        if self._hook is not None:
            self._hook.remove()

    def spent(self, missed: Account | None = None) -> Spent | None:
        """Save all steps so far, and return the state of the budget. Call it after the model was copied. Raises DiskError."""
        if self.budget is None or self._counter is None:
            return None
        counts = Counter(dict(self._counter.counts))
        self.budget.counts += counts - self._counter.taken
        self._counter.taken = counts
        spent = self.budget.spent(missed)
        if spent.is_over and not self._is_over:
            say(
                f"the privacy budget of epsilon {spent.epsilon_max:g} is spent; peers get no later step, and theirs still come in"
            )
        self._is_over = spent.is_over
        return spent

    def allows(self) -> bool:
        """Tell whether peers may get the model that was just copied. Raises DiskError."""
        spent = self.spent()
        return spent is None or not spent.is_over
