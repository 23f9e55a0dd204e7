"""Local steps of DP-SGD: samples drawn independently, each one's gradient clipped, and Gaussian
noise added to their sum.

Owns the guarantee that one sample moves a step's gradient by at most `clip`. So the loss is
computed for each sample alone, and a sample at fault counts as zero. Opacus' ghost clipping handles
whole batches if a first test finds its gradients right; else samples go through the model one by
one. Must never draw samples or noise from a seed: peers know the swarm's seeds, and torch's have 32
bits.

Sources: Abadi et al. 2016, arXiv 1607.00133; ghost clipping, Li et al. 2021, arXiv 2110.05679.
"""

from __future__ import annotations

import logging
import math
import os
import random
import threading
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.nn.modules.dropout import _DropoutNd

from p2pnode.config.privacy import coarse
from p2pnode.errors import ConfigError
from p2pnode.protocols.api.jobs import NOISE_UNIT, RATE_UNIT, AccountPrivacy, PrivacySpent
from p2pnode.tasks.balanced import BalancedCrossEntropy
from p2pnode.tasks.evaluation import autocast
from p2pnode.tasks.running_statistics import remember
from p2pnode.tasks.samples import FAULTS_MAX, Samples, call_model, map_tensors
from p2pnode.tasks.task import Task
from p2pnode.tasks.user_errors import failure_location
from p2pnode.training.local_steps import LocalSteps
from p2pnode.training.privacy.budget import Budget
from p2pnode.training.validation import STATELESS
from p2pnode.training.watchdog import Heartbeat

# Standard deviation that the noise of all steps adds to a weight (measured:
# docs/figures/privacy.md).
DRIFT = 0.1
# of the first test; the last is the relative error of norms and sum
TESTED_SAMPLES = 8
DISTURBANCE = 0.02
TOLERANCE = 0.001


def uniform(count: int) -> Tensor:
    """Return `count` float64 between 0 and 1, both excluded, from the system's secure generator."""
    return torch.from_numpy(
        ((np.frombuffer(os.urandom(8 * count), np.uint64) >> 12) + 0.5) * 2.0**-52
    )


def _trained(model: nn.Module) -> list[nn.Parameter]:
    return [value for value in model.parameters() if value.requires_grad]


def _uses_each_once(loss: Tensor) -> bool:
    """Return True if no parameter enters `loss` twice.

    Opacus sees only its use in its own layer.
    """
    seen = set[Any]()
    waiting = [loss.grad_fn]
    while waiting:
        for step, _ in waiting.pop().next_functions:  # type: ignore[union-attr]
            if step in seen and hasattr(step, "variable"):
                return False
            if step is not None and step not in seen:
                seen.add(step)
                waiting.append(step)
    return True


def _buffers_of(model: nn.Module) -> Callable[[], list[str]]:
    """Copy all buffers. Return a function that restores them, and names those that had changed."""
    kept = [
        (layer, f"{path}.{name}".lstrip("."), name, value.clone())
        for path, layer in model.named_modules()
        for name, value in layer.named_buffers(recurse=False)
    ]

    def restore() -> list[str]:
        changed = [one for one in kept if not torch.equal(getattr(one[0], one[2]), one[3])]
        for layer, _, name, value in changed:
            setattr(layer, name, value.clone())
        return [path for _, path, _, _ in changed]

    return restore


def check_private(task: Task, *, uses_gradients: bool = True) -> None:
    """Raise ConfigError for scalars, and for layers that mix samples or keep their statistics.

    It names the replacement.
    """
    if task.reward or not uses_gradients:
        raise ConfigError(
            "scalars can't be private, since no sample's gradient is computed; take a loss and "
            "sparse updates."
        )
    model = task.model.train()
    trained = _trained(task.model)
    # Trials and `export --for-me` make steps without noise.
    if task.optimizer(trained) is task.optimizer(trained):
        raise ConfigError(
            "a private task needs a new optimizer at each call; give a function that makes it of "
            "the parameters."
        )
    wrong = [
        f"'{name}' ({type(layer).__name__})"
        for name, layer in model.named_modules()
        if layer.training
        and (isinstance(layer, _BatchNorm) or getattr(layer, "track_running_stats", False))
    ]
    if name := next(
        (name for name, layer in model.named_modules() if getattr(layer, "max_norm", None)), None
    ):
        raise ConfigError(
            f"'{name}' can't be private, since samples change its weights directly; leave its "
            "max_norm out."
        )
    if wrong:
        more = f" and {len(wrong) - 3} more" if len(wrong) > 3 else ""
        raise ConfigError(
            f"{', '.join(wrong[:3])}{more} can't be private, since they use statistics of several "
            "samples; take GroupNorm in their place, as "
            "opacus.validators.ModuleValidator.fix(model) does."
        )


class PrivateSteps(LocalSteps):
    """Local steps within `budget`. `in_batches`: Opacus clips whole batches.

    Call `check_private` first. Raises ConfigError for a task that can't be private.
    """

    def __init__(
        self,
        task: Task,
        samples: Samples,
        budget: Budget,
        interrupt: threading.Event,
        heartbeat: Heartbeat,
    ) -> None:
        # By the shares of classes one sample changes the gradients of all.
        if isinstance(task.loss, BalancedCrossEntropy):
            task = replace(task, loss=nn.functional.cross_entropy)
        super().__init__(task, task.model, samples, np.random.default_rng(0), interrupt, heartbeat)
        self.budget = budget
        self.last_loss = 0.0
        self._trained = _trained(self.model)
        self._hooks: Any = None
        self._written = set[str]()  # buffers that samples have changed, which was undone
        if self.optimizer and self._wants_closure:
            raise ConfigError(
                f"{type(self.optimizer).__name__} can't be private, since it needs a batch twice; "
                "take SGD or Adam."
            )
        if not (budget.history or budget.noise_for(self.rate)):
            private = budget.private
            raise ConfigError(
                f"no noise keeps {private.steps} steps within epsilon {private.epsilon:g}; give "
                "fewer steps."
            )
        self.in_batches = self._test_batches()

    @property
    def rate(self) -> int:
        """Probability of each sample to be in the next batch, in the units of `NoisySteps`."""
        size = self.budget.private.batch_size or self.task.batch_size * self.task.accumulate
        return min(RATE_UNIT, -(-RATE_UNIT * size // coarse(len(self.samples))))

    def spent(self, asked: AccountPrivacy | None = None) -> PrivacySpent:
        """Return the state of the budget, which is durable then. Raises DiskError."""
        return self.budget.spent(asked, self.rate)

    def lr_factor(self) -> float:
        """Return the factor for the learning rates by which the noise of all steps adds up to
        `DRIFT`; 1 at most.
        """
        private = self.budget.private
        rate = self.rate
        group = self.optimizer.param_groups[0]
        if private.lr_factor:
            return private.lr_factor
        noise = (
            self.budget.noise_for(rate)
            / NOISE_UNIT
            * private.clip
            / (rate / RATE_UNIT * coarse(len(self.samples)))
        )
        # Adam normalises.
        moved = (
            float(self._base_rates[0])
            * (1 if "eps" in group else noise)
            / (1 - group.get("momentum", 0))
        )
        schedule = self.task.schedule or (lambda age: 1.0)
        squares = np.mean([schedule(int(age)) ** 2 for age in np.linspace(0, private.steps, 100)])
        return min(1.0, DRIFT / max(1e-12, float(moved) * math.sqrt(private.steps * squares)))

    def learn(self, steps: int, age: int) -> float:
        """Make `steps` steps, or as many as the budget has left.

        Return their mean loss. Raises DiskError.
        """
        self.budget.save()  # with a full disk no further step is spent
        rate = self.rate
        losses = list[float]()
        factor = self.lr_factor()
        self.model.train()
        # Of dropout and augmentation: draws shift with each sample.
        for reseed in (torch.seed, np.random.seed, random.seed):
            reseed()
        with self._hooked(self.in_batches):
            while (
                len(losses) < steps
                and (noise := self.budget.noise_for(rate))
                and not (losses and self.interrupt.is_set())
            ):
                self.budget.spend(rate, noise)
                self.set_rates(age + len(losses), factor)
                losses.append(self._noisy_step(rate / RATE_UNIT, noise / NOISE_UNIT))
                self.steps += 1
        self.budget.save()
        self.optimizer.zero_grad()
        # A NaN would take the round back, and so tell of the data.
        known = list(filter(math.isfinite, losses))
        self.last_loss = sum(known) / len(known) if known else self.last_loss
        return self.last_loss

    def _noisy_step(self, rate: float, noise: float) -> float:
        """Make one step; return its mean loss, NaN without a sample."""
        count = len(self.samples)
        size = 2 * self.task.batch_size
        drawn = (uniform(count) < rate).nonzero().flatten().tolist()
        total = [torch.zeros_like(value, dtype=torch.float32) for value in self._trained]
        losses = list[float]()
        for first in range(0, len(drawn), size):
            losses += self._add(drawn[first : first + size], total)
        for value, summed in zip(self._trained, total, strict=True):
            gaussian = (
                torch.special.ndtri(uniform(value.numel()))
                .view(value.shape)
                .mul_(noise * self.budget.private.clip)
            )
            value.grad = gaussian.add_(summed.cpu()).div_(rate * coarse(count)).to(value)
        if self.task.clip_norm is not None:
            nn.utils.clip_grad_norm_(self._trained, self.task.clip_norm)
        self.optimizer.step()
        self._heartbeat.beat()
        return sum(losses) / len(losses) if losses else math.nan

    def _add(self, indices: Sequence[int], total: list[Tensor]) -> list[float]:
        """Add the samples' clipped gradients to `total`, as one batch if possible.

        Return their losses.
        """
        if self.in_batches:
            try:
                return self._add_batch(indices, total)[0]
            except Exception:  # a sample at fault, or too little memory
                self._forget_batch()
        return self._add_each(indices, total)[0]

    def _add_each(
        self, indices: Sequence[int], total: list[Tensor]
    ) -> tuple[list[float], list[float]]:
        """Add each sample's clipped gradient to `total`, one by one.

        Return the losses and the norms before clipping.
        """
        losses = []
        norms = []
        restore = _buffers_of(self.model)
        for index in indices:
            try:
                inputs, targets, _ = self.samples.take([index])
                with autocast(self.task, self.samples.device):
                    loss = self.task.loss(call_model(self.model, inputs), targets)
                gradients = self._gradients(loss)
                norm = float(nn.utils.get_total_norm(gradients))
                why = (
                    ""
                    if math.isfinite(norm + loss.item())
                    else "has a loss or a gradient that isn't finite"
                )
            except Exception as error:
                why = f"failed {failure_location(error)}"
            self._written.update(restore())
            if not why:
                torch._foreach_add_(
                    total, gradients, alpha=min(1.0, self.budget.private.clip / (norm + 1e-6))
                )
                losses.append(loss.item())
                norms.append(norm)
            elif len(self.samples.unreadable) < FAULTS_MAX:
                self.samples.unreadable.setdefault(index, why)
            self._heartbeat.beat()
        return losses, norms

    def _add_batch(
        self, indices: Sequence[int], total: list[Tensor]
    ) -> tuple[list[float], list[float]]:
        """Do as `_add_each` in two backward passes. Raises any error, with `total` unchanged."""
        inputs, targets, size = self.samples.take(indices)
        self._hooks.enable_hooks()
        restore = _buffers_of(self.model)
        try:
            losses = self._losses(call_model(self.model, inputs), targets, size)
        finally:
            changed = restore()
        if changed or not _uses_each_once(losses):
            raise ValueError("Opacus can't do this batch")
        losses.sum().backward(retain_graph=True)  # type: ignore[no-untyped-call]
        self._hooks.disable_hooks()
        norms = self._hooks.get_norm_sample()
        gradients = self._gradients((losses * self._hooks.get_clipping_coef()).sum())
        if size != len(indices) or not bool(
            (nn.utils.get_total_norm(gradients) + norms.sum() + losses.sum()).isfinite()
        ):
            raise ValueError("a sample is at fault")
        torch._foreach_add_(total, gradients)
        self._heartbeat.beat()
        return losses.tolist(), norms.tolist()

    def _losses(self, outputs: Any, targets: Any, size: int) -> Tensor:
        """Return the loss of each sample alone, (size,): the mean of a batch may weigh one sample
        by the others.
        """
        loss = self.task.loss
        if (getattr(loss, "__module__", None) or "").startswith(STATELESS):
            with suppress(RuntimeError, TypeError, ValueError):
                each: Tensor = torch.func.vmap(lambda one, target: loss(one[None], target[None]))(
                    outputs, targets
                )
                return each.reshape(size)
        parts = (
            map_tensors((outputs, targets), lambda value, at=at: value[at : at + 1])  # type: ignore[misc]
            for at in range(size)
        )
        return torch.stack([loss(*part).reshape(()) for part in parts])

    def _gradients(self, loss: Tensor) -> list[Tensor]:
        found = torch.autograd.grad(loss, self._trained, materialize_grads=True)
        return [one.to_dense().float() for one in found]

    @contextmanager
    def _hooked(self, wanted: bool) -> Iterator[None]:
        """Have Opacus' hooks on the model in this context, switched off.

        Copies and other steps must not meet them.
        """
        if not wanted:
            yield
            return
        # Else importing Opacus sets up this program's logging.
        logging.root.addHandler(quiet := logging.NullHandler())
        from opacus.grad_sample import GradSampleHooksFastGradientClipping as Hooks

        logging.root.removeHandler(quiet)
        self._hooks = Hooks(
            self.model, loss_reduction="sum", strict=False, max_grad_norm=self.budget.private.clip
        )
        try:
            with warnings.catch_warnings():
                warnings.filterwarnings("ignore", "Full backward hook is firing")
                self._forget_batch()
                yield
        finally:
            self._forget_batch()
            self._hooks.cleanup()
            self._hooks = None

    def _forget_batch(self) -> None:
        """Remove what Opacus has kept of a batch that failed half-way."""
        if self._hooks is not None:
            self._hooks.disable_hooks()
            for layer in self.model.modules():
                for name in ("activations", "max_batch_len"):
                    vars(layer).pop(name, None)
            for value in self._trained:
                vars(value).pop("_current_grad_sample", None)
                vars(value).update(_forward_counter=0, grad_sample=None, _norm_sample=None)

    def _test_batches(self) -> bool:
        """Return True if Opacus finds the gradients that samples have alone.

        Raises ConfigError if they change the model.

        The weights are disturbed meanwhile, since a layer that begins at zero hides faults.
        """
        indices = np.unique(
            np.linspace(0, len(self.samples) - 1, TESTED_SAMPLES, dtype=int)
        ).tolist()
        alone, together = (
            [torch.zeros_like(one, dtype=torch.float32) for one in self._trained] for _ in range(2)
        )
        with ExitStack() as undo, torch.random.fork_rng([]):
            for last in (
                self.model.train,
                self.optimizer.zero_grad,
                remember(one.data for one in self._trained),
            ):
                undo.callback(last)
            for layer in self.model.modules():
                layer.training &= not isinstance(layer, _DropoutNd)
            for one in self._trained:
                one.data.add_(torch.randn_like(one), alpha=DISTURBANCE)
            sums = {
                name: float(value.detach().double().sum())
                for name, value in self.model.named_parameters()
            }
            norms = self._add_each(indices, alone)[1]
            if not norms:
                raise ConfigError(
                    "private training needs the loss of each sample alone, but "
                    f"{self.samples.trouble}; correct it."
                )
            moved = [
                name
                for name, value in self.model.named_parameters()
                if float(value.detach().double().sum()) != sums[name]
            ]
            if written := [*self._written, *moved]:
                raise ConfigError(
                    f"'{min(written)}' can't be private, since the forward pass changes it; learn "
                    "it by gradients."
                )
            if (
                self.task.collate
                or self.task.precision
                or any(one.dtype != torch.float32 for one in self._trained)
            ):
                # Padding follows the other samples; norms in half precision are too rough.
                return False
            with suppress(Exception), self._hooked(True):  # Opacus can't do every model
                found = self._add_batch(
                    [at for at in indices if at not in self.samples.unreadable], together
                )[1]
                error = nn.utils.get_total_norm(
                    torch._foreach_sub(alone, together)
                ) / nn.utils.get_total_norm(alone)
                return (
                    len(norms) > 1
                    and np.allclose(found, norms, TOLERANCE, 1e-6)
                    and float(error) < TOLERANCE
                )
        return False
