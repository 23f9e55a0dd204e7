"""Privacy budget of a training loop that Opacus has made private: counts the steps of its
optimizer.

Owns the search for Opacus' optimizer and accountant. Must never call a loop private whose steps it
can't count.
"""

from __future__ import annotations

import gc
import inspect
import math
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.optim.optimizer import register_optimizer_step_post_hook

from p2pnode.config.privacy import EPSILON_MAX, Private
from p2pnode.errors import ConfigError
from p2pnode.protocols.api.jobs import (
    NOISE_UNIT,
    RATE_UNIT,
    AccountPrivacy,
    NoisySteps,
    PrivacySpent,
    StepHistory,
    compact_history,
    count_steps,
    merge_histories,
)
from p2pnode.training.messages import TrainerSettings
from p2pnode.training.privacy.budget import CHECKPOINT_KEY, Budget, open_budget

# a record holds 256 noises: after the first 16 they are rounded down to powers of 1.03
EXACT_MAX = 16
NOISE_GRID = 1.03
UNCOUNTED = "this loop's epsilon can't be counted"
NO_OPACUS = (
    "private is set, but Opacus doesn't train all of this model; call its "
    "PrivacyEngine.make_private before join."
)


class StepCounter:
    """Step hook of an Opacus optimizer, around `hook`, which tells `accountant`.

    `history`: all steps of the optimizer.
    """

    def __init__(self, hook: Any, accountant: Any) -> None:
        self._hook = hook
        self._accountant = accountant
        self._start = 0
        self.history: StepHistory = ()
        self.is_due = False  # a noisy gradient waits for its step
        for noise, rate, steps in accountant.history:
            self.count(noise, rate, steps)

    def __call__(self, optimizer: Any) -> None:
        self._hook(optimizer)
        noise, rate, _ = self._accountant.history[-1]
        self.count(noise, rate)
        self.is_due = True

    def count(self, noise: float, rate: float, steps: int = 1) -> None:
        """Count steps, with the rate rounded up and the noise down."""
        if len(self.history) >= EXACT_MAX and noise > 0:
            noise = NOISE_GRID ** math.floor(math.log(noise, NOISE_GRID))
        made = NoisySteps(
            min(RATE_UNIT, math.ceil(rate * RATE_UNIT)),
            math.floor(noise * NOISE_UNIT + 1e-6),
            steps,
            self._start,
        )
        self.history = compact_history((*self.history, made), 0)

    def begin(self, budget: Budget, notify: Callable[[str], None]) -> None:
        """Name the steps after the start of `budget`, unless an earlier `join` has named them."""
        self.is_due = False
        if not self._start:
            self._start = budget.start
            self.history = tuple(replace(one, start=budget.start) for one in self.history)
            if self.history and budget.history:
                notify(
                    f"Opacus' accountant has {count_steps(self.history):,} steps from before join, "
                    "which count twice if they are of this node's last run; next time load no "
                    "checkpoint of Opacus, since join restores the model"
                )


def _living(*kinds: type) -> list[Any]:
    """Return all objects of these classes and their subclasses."""
    every = list(kinds)
    for kind in every:
        every += kind.__subclasses__()
    return [one for one in gc.get_referrers(*every) if type(one) in every]


def find_step_counter(model: nn.Module, notify: Callable[[str], None]) -> StepCounter | None:
    """Return the counter of the Opacus optimizer that trains all of `model`; None without one.

    Raises ConfigError.
    """
    if "opacus" not in sys.modules:
        return None
    from opacus.optimizers import DPOptimizer
    from opacus.utils.uniform_sampler import (
        DistributedUniformWithReplacementSampler,
        UniformWithReplacementSampler,
    )

    gc.collect()  # optimizers of a notebook's earlier cells
    trained = {id(value) for value in model.parameters() if value.requires_grad}
    if not (found := [one for one in _living(DPOptimizer) if trained <= set(map(id, one.params))]):
        return None
    samplers = _living(UniformWithReplacementSampler, DistributedUniformWithReplacementSampler)
    hooks = (
        getattr(hook, "__self__", None)
        for layer in model.modules()
        for hook in layer._forward_hooks.values()
    )
    if (
        len(found) > 1
        or not samplers
        or any(getattr(one, "grad_accumulation_allowed", False) for one in hooks)
    ):
        raise ConfigError(
            f"{UNCOUNTED}; call make_private once, leave its poisson_sampling on, and train with "
            "its loader."
        )
    [optimizer] = found
    if not isinstance(hook := optimizer.step_hook, StepCounter):
        accountant = (
            inspect.getclosurevars(hook).nonlocals.get("self") if inspect.isfunction(hook) else None
        )
        if not hasattr(accountant, "history"):
            raise ConfigError(
                f"{UNCOUNTED}; take the optimizer of PrivacyEngine.make_private as it is."
            )
        optimizer.step_hook = hook = StepCounter(hook, accountant)
    if not optimizer.secure_mode:
        torch.seed()
        for owner, device in (
            (optimizer, optimizer.params[0].device),
            *((one, "cpu") for one in samplers),
        ):
            # Of their own, which a later `manual_seed` doesn't reach.
            owner.generator = torch.Generator(device)
            owner.generator.seed()
        notify(
            "gave torch and Opacus random seeds: peers who know a script's seed can subtract its "
            "noise"
        )
    return hook


class LoopBudget:
    """Budget of a loop whose steps `counter` counts, if any.

    `budget`: None unless it is private. Raises ConfigError.
    """

    def __init__(
        self,
        counter: StepCounter | None,
        model: nn.Module,
        settings: TrainerSettings,
        directory: Path,
        *,
        notify: Callable[[str], None],
        was_private: bool | None = None,
    ) -> None:
        if was_private not in (None, counter is not None):
            raise ConfigError(
                "one loop of this node is private, and another isn't; take a new data directory."
            )
        if counter is None and settings.private is not None:
            raise ConfigError(NO_OPACUS)
        self._counter = counter
        self._model = model
        self._notify = notify
        self._is_over = False
        self.budget = open_budget(
            (settings.private or Private(EPSILON_MAX)) if counter else None, directory, settings
        )
        self._hook = register_optimizer_step_post_hook(self._check_step) if counter else None
        if counter is not None and self.budget is not None:
            counter.begin(self.budget, notify)

    def _check_step(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        """Count a step of the model that Opacus didn't make as a step without noise."""
        ours = {id(value) for value in self._model.parameters()}
        counter = self._counter
        if counter and any(
            id(value) in ours for group in optimizer.param_groups for value in group["params"]
        ):
            if not counter.is_due:
                if all(one.noise for one in counter.history):
                    self._notify(
                        "an optimizer has made a step without Opacus, so the model isn't private; "
                        "use that of make_private"
                    )
                counter.count(0, 1)
            counter.is_due = False

    def checkpoint(self) -> dict[str, Any]:
        """Save all steps so far, and return them as a part of a checkpoint's state.

        Raises DiskError.
        """
        self.spent()
        return {} if self.budget is None else {CHECKPOINT_KEY: self.budget.rows}

    def close(self) -> None:
        """Stop watching optimizers."""
        if self._hook is not None:
            self._hook.remove()

    def spent(self, asked: AccountPrivacy | None = None) -> PrivacySpent | None:
        """Save all steps so far, and return the state of the budget.

        Call it after the model was copied. Raises DiskError.
        """
        if self.budget is None or self._counter is None:
            return None
        self.budget.history = merge_histories(self.budget.history, self._counter.history)
        spent = self.budget.spent(asked)
        if spent.is_over and not self._is_over:
            self._notify(
                f"the privacy budget of epsilon {spent.epsilon_max:g} is spent; peers get no "
                "later step, and theirs still come in"
            )
        self._is_over = spent.is_over
        return spent

    def allows(self) -> bool:
        """Return True if peers may get the model that was just copied. Raises DiskError."""
        spent = self.spent()
        return spent is None or not spent.is_over
