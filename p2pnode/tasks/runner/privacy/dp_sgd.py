"""DP-SGD: draw samples independently, clip each one's gradient, and add Gaussian noise to the sum.

One sample moves a step's gradient by at most `clip`. To guarantee that, the loss is computed for
each sample separately, and a faulty sample contributes zero. Opacus' ghost clipping handles whole
batches if an initial test shows that it gets the gradients right. Otherwise samples pass through
the model one at a time.

Samples and noise never come from a seeded generator: peers know the swarm's seeds, and torch's
seeds have only 32 bits. A CPU takes its noise from the operating system, and a GPU from
`device_noise`.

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
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.nn.modules.dropout import _DropoutNd

from p2pnode.config.privacy import coarse
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.ipc.watchdog import Heartbeat
from p2pnode.learning.privacy import device_noise
from p2pnode.learning.privacy.budget import Budget
from p2pnode.protocols.api.jobs import NOISE_UNIT, RATE_UNIT, AccountPrivacy, PrivacySpent
from p2pnode.protocols.spsa.parameters import keeping_memory
from p2pnode.tasks.balanced import without_balancing
from p2pnode.tasks.buffer import buffer_of
from p2pnode.tasks.evaluation import autocast
from p2pnode.tasks.runner.local_steps import LocalSteps
from p2pnode.tasks.runner.validation import is_stateless, per_sample_losses
from p2pnode.tasks.running_statistics import remember
from p2pnode.tasks.samples import FAULTS_MAX, Samples, call_model, map_tensors
from p2pnode.tasks.task import Task
from p2pnode.user_code.errors import failure_location

# Standard deviation that the noise of all steps adds to a weight.
# See benchmarks/reports/privacy.md.
DRIFT = 0.1

# The initial test of Opacus.
TESTED_SAMPLES = 8
PERTURBATION = 0.02  # Standard deviation of the perturbation of the weights.
TOLERANCE = 0.001  # Relative error of the norms and of the sum.


def uniform(count: int) -> Tensor:
    """Return `count` float64 values in (0, 1) from the operating system's secure generator."""
    return torch.from_numpy(
        ((np.frombuffer(os.urandom(8 * count), np.uint64) >> 12) + 0.5) * 2.0**-52
    )


def sampling_rate(batch_size: int, samples: int) -> int:
    """Return each sample's probability to be in a batch, in the units of `NoisySteps`.

    Peers see the rate, so it depends only on the coarse number of samples.
    """
    return min(RATE_UNIT, -(-RATE_UNIT * batch_size // coarse(samples)))


def add_noise(total: list[Tensor], std: float) -> Iterator[Tensor]:
    """Yield a copy of each float32 tensor, with independent Gaussian noise."""
    if total[0].is_cpu:
        for value in total:
            yield (
                torch.special.ndtri(uniform(value.numel())).view(value.shape).mul_(std).add_(value)
            )
        return
    sizes = [value.numel() for value in total]
    noise = device_noise.gaussian(sum(sizes), total[0].device).mul_(std)
    for value, part in zip(total, torch.split(noise, sizes), strict=True):
        yield part.view(value.shape).add_(value)


def _checksum(value: Tensor) -> float:
    return float(value.detach().cpu().double().sum())


def _trained_parameters(model: nn.Module) -> list[nn.Parameter]:
    return [value for value in model.parameters() if value.requires_grad]


def _uses_each_once(loss: Tensor) -> bool:
    """Return True if no parameter enters `loss` twice. Opacus would miss the second use."""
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


def snapshot_buffers(model: nn.Module) -> Callable[[], list[str]]:
    """Copy all buffers. Return a function that restores them and lists those that had changed."""
    copies = [
        (layer, layer_path, name, value.clone())
        for layer_path, layer in model.named_modules()
        for name, value in layer.named_buffers(recurse=False)
    ]

    def restore() -> list[str]:
        changed = [
            (layer, layer_path, name, value)
            for layer, layer_path, name, value in copies
            if not torch.equal(getattr(layer, name), value)
        ]
        for layer, _, name, value in changed:
            setattr(layer, name, value.clone())
        return [f"{layer_path}.{name}".lstrip(".") for _, layer_path, name, _ in changed]

    return restore


def check_private(task: Task, *, uses_gradients: bool = True) -> None:
    """Raise ConfigError if DP-SGD cannot protect the samples of `task`."""
    if buffer_of(task) is not None:
        raise ConfigError(
            "a privacy budget requires a fixed data set, but a SampleBuffer changes; train on "
            "fixed data, or remove the private setting",
            code=ErrorCode.PRIVACY_UNSUPPORTED,
            subject="private",
        )
    if task.reward or not uses_gradients:
        raise ConfigError(
            "scalars mode can't be private, because it computes no per-sample gradients; use a "
            "loss and sparse mode.",
            code=ErrorCode.PRIVACY_UNSUPPORTED,
            subject="mode",
        )
    model = task.model.train()
    trained = _trained_parameters(task.model)
    # Trials make steps without noise.
    if task.optimizer(trained) is task.optimizer(trained):
        raise ConfigError(
            "a private task needs a new optimizer at each call; pass a function that creates it "
            "from the parameters.",
            code=ErrorCode.PRIVACY_UNSUPPORTED,
            subject="optimizer",
        )
    mixing_layers = [
        f"'{name}' ({type(layer).__name__})"
        for name, layer in model.named_modules()
        if layer.training
        and (isinstance(layer, _BatchNorm) or getattr(layer, "track_running_stats", False))
    ]
    renormalized = [
        name for name, layer in model.named_modules() if getattr(layer, "max_norm", None)
    ]
    if renormalized:
        raise ConfigError(
            f"'{renormalized[0]}' can't be private, since samples change its weights directly; "
            "remove its max_norm.",
            code=ErrorCode.PRIVACY_UNSUPPORTED,
            subject="model",
        )
    if mixing_layers:
        more = f" and {len(mixing_layers) - 3} more" if len(mixing_layers) > 3 else ""
        raise ConfigError(
            f"{', '.join(mixing_layers[:3])}{more} can't be private, since they use statistics of "
            "several samples; replace them with GroupNorm, as "
            "opacus.validators.ModuleValidator.fix(model) does.",
            code=ErrorCode.PRIVACY_UNSUPPORTED,
            subject="model",
        )


class DpSgdSteps(LocalSteps):
    """Makes DP-SGD steps within a privacy budget. The task must have passed `check_private`.

    Attributes:
        in_batches: Whether Opacus clips whole batches.
        last_loss: The mean loss of the last round that had one. It is not covered by the budget.

    Raises:
        ConfigError: The task cannot be trained privately.
    """

    def __init__(
        self,
        task: Task,
        samples: Samples,
        budget: Budget,
        interrupt: threading.Event,
        heartbeat: Heartbeat,
    ) -> None:
        # Through the class frequencies, one sample would change the gradients of all others.
        task = without_balancing(task)
        super().__init__(task, task.model, samples, np.random.default_rng(0), interrupt, heartbeat)
        self.budget = budget
        self.last_loss = 0.0
        self._trained_parameters = _trained_parameters(self.model)
        self._hooks: Any = None
        # Buffers that a sample changed. They have been restored.
        self._written_buffers = set[str]()
        if self.optimizer and self._wants_closure:
            raise ConfigError(
                f"{type(self.optimizer).__name__} can't be private, since it evaluates each batch "
                "more than once; use SGD or Adam.",
                code=ErrorCode.PRIVACY_UNSUPPORTED,
                subject="optimizer",
            )
        if not (budget.history or budget.noise_for(self.rate)):
            private = budget.private
            raise ConfigError(
                f"no noise level keeps {private.steps} steps within epsilon {private.epsilon:g}; "
                "use fewer steps.",
                code=ErrorCode.CONFLICTING_SETTINGS,
                subject="private.steps",
            )
        if samples.device.type != "cpu":
            device_noise.check_keystream(samples.device)
        self.in_batches = self._test_batch_clipping()

    @property
    def rate(self) -> int:
        """Probability of each sample to be in the next batch, in the units of `NoisySteps`."""
        size = self.budget.private.batch_size or self.task.batch_size * self.task.accumulate
        return sampling_rate(size, len(self.samples))

    def spent(self, request: AccountPrivacy | None = None) -> PrivacySpent:
        """Save the budget and return its state. Raises DiskError."""
        return self.budget.spent(request, self.rate)

    def lr_factor(self) -> float:
        """Return the learning-rate factor, at most 1, that makes all noise add up to `DRIFT`."""
        private = self.budget.private
        rate = self.rate
        group = self.optimizer.param_groups[0]
        if private.lr_factor:
            return private.lr_factor
        batch_size = rate / RATE_UNIT * coarse(len(self.samples))
        noise_std = self.budget.noise_for(rate) / NOISE_UNIT * private.clip / batch_size
        if "eps" in group:
            noise_std = 1.0  # Adam normalizes the gradient, including its noise.
        moved = float(self._base_rates[0]) * noise_std / (1 - group.get("momentum", 0))
        schedule = self.task.schedule or (lambda age: 1.0)
        squares = np.mean([schedule(int(age)) ** 2 for age in np.linspace(0, private.steps, 100)])
        return min(1.0, DRIFT / max(1e-12, float(moved) * math.sqrt(private.steps * squares)))

    def advance(self, steps: int, age: int) -> None:
        """Make `steps` steps, or as many as the budget has left.

        Raises:
            DiskError: The budget could not be saved.
        """
        self.budget.save()  # With a full disk, fail before another step is spent.
        rate = self.rate
        losses = list[float]()
        factor = self.lr_factor()
        self.model.train()
        # Reseed dropout and augmentation, whose draws would otherwise shift with each sample.
        for reseed in (torch.seed, np.random.seed, random.seed):
            reseed()
        with self._opacus_hooks(self.in_batches):
            while len(losses) < steps:
                noise = self.budget.noise_for(rate)
                if not noise or (losses and self.interrupt.is_set()):
                    break
                self.budget.spend(rate, noise)
                self.set_rates(age + len(losses), factor)
                losses.append(self._noisy_step(rate / RATE_UNIT, noise / NOISE_UNIT))
                self.steps += 1
        self.budget.save()
        self.optimizer.zero_grad()
        # A NaN would roll the round back, which would reveal something about the data.
        finite_losses = list(filter(math.isfinite, losses))
        if finite_losses:
            self.last_loss = sum(finite_losses) / len(finite_losses)

    def end_round(self) -> float:
        return self.last_loss

    def _noisy_step(self, rate: float, noise: float) -> float:
        """Make one step; return its mean loss, NaN without a sample."""
        count = len(self.samples)
        size = 2 * self.task.batch_size
        drawn = (uniform(count) < rate).nonzero().flatten().tolist()
        total = [torch.zeros_like(value, dtype=torch.float32) for value in self._trained_parameters]
        losses = list[float]()
        for first in range(0, len(drawn), size):
            losses += self._add(drawn[first : first + size], total)
        noisy = add_noise(total, noise * self.budget.private.clip)
        for value, summed in zip(self._trained_parameters, noisy, strict=True):
            value.grad = summed.div_(rate * coarse(count)).to(value)
        if self.task.clip_norm is not None:
            nn.utils.clip_grad_norm_(self._trained_parameters, self.task.clip_norm)
        self.optimizer.step()
        self._heartbeat.beat()
        return sum(losses) / len(losses) if losses else math.nan

    def _add(self, indices: Sequence[int], total: list[Tensor]) -> list[float]:
        """Add the samples' clipped gradients to `total`, and return their losses."""
        if self.in_batches:
            try:
                return self._add_batch(indices, total)[0]
            except Exception:  # A sample is faulty, or memory ran out.
                self._clear_opacus_state()
        return self._add_each(indices, total)[0]

    def _add_each(
        self, indices: Sequence[int], total: list[Tensor]
    ) -> tuple[list[float], list[float]]:
        """Like `_add`, one sample at a time. Also returns the norms before clipping."""
        losses = []
        norms = []
        device = self.samples.device
        restore = snapshot_buffers(self.model)
        for index in indices:
            try:
                inputs, targets, _ = self.samples.take([index])
                with autocast(self.task, device):
                    loss = self.task.loss(call_model(self.model, inputs), targets)
                gradients = self._gradients(loss)
                value, norm = float(loss.detach()), float(nn.utils.get_total_norm(gradients))
                is_finite = math.isfinite(norm + value)
                fault = "" if is_finite else "has a loss or a gradient that isn't finite"
            except Exception as error:
                fault = f"failed {failure_location(error)}"
            self._written_buffers.update(restore())
            if not fault:
                torch._foreach_add_(
                    total, gradients, alpha=min(1.0, self.budget.private.clip / (norm + 1e-6))
                )
                losses.append(value)
                norms.append(norm)
            elif len(self.samples.unreadable) < FAULTS_MAX:
                self.samples.unreadable.setdefault(index, fault)
            self._heartbeat.beat()
        return losses, norms

    def _add_batch(
        self, indices: Sequence[int], total: list[Tensor]
    ) -> tuple[list[float], list[float]]:
        """Like `_add_each`, in two backward passes. If this raises, `total` is unchanged."""
        inputs, targets, size = self.samples.take(indices)
        self._hooks.enable_hooks()
        restore = snapshot_buffers(self.model)
        try:
            losses = self._losses(call_model(self.model, inputs), targets, size)
        finally:
            changed = restore()
        if changed or not _uses_each_once(losses):
            raise ValueError("Opacus can't process this batch")
        losses.sum().backward(retain_graph=True)  # type: ignore[no-untyped-call]
        self._hooks.disable_hooks()
        norms = self._hooks.get_norm_sample()
        gradients = self._gradients((losses * self._hooks.get_clipping_coef()).sum())
        checksum = float(nn.utils.get_total_norm(gradients) + norms.sum() + losses.sum())
        if size != len(indices) or not math.isfinite(checksum):
            raise ValueError("a sample is invalid")
        torch._foreach_add_(total, gradients)
        self._heartbeat.beat()
        return losses.tolist(), norms.tolist()

    def _losses(self, outputs: Any, targets: Any, size: int) -> Tensor:
        """Return each sample's own loss. A batch's mean could weight one sample by the others."""
        loss = self.task.loss
        if is_stateless(loss):
            with suppress(RuntimeError, TypeError, ValueError):
                return per_sample_losses(loss, outputs, targets).reshape(size)
        parts = (
            map_tensors((outputs, targets), lambda value, at=at: value[at : at + 1])  # type: ignore[misc]
            for at in range(size)
        )
        return torch.stack([loss(*part).reshape(()) for part in parts])

    def _gradients(self, loss: Tensor) -> list[Tensor]:
        found = torch.autograd.grad(loss, self._trained_parameters, materialize_grads=True)
        return [gradient.to_dense().float() for gradient in found]

    @contextmanager
    def _opacus_hooks(self, enabled: bool) -> Iterator[None]:
        """Attach Opacus' hooks, disabled, for the duration. No other code may encounter them."""
        if not enabled:
            yield
            return
        # Without a handler, importing Opacus would configure this program's logging.
        quiet = logging.NullHandler()
        logging.root.addHandler(quiet)
        from opacus.grad_sample import GradSampleHooksFastGradientClipping as Hooks

        logging.root.removeHandler(quiet)
        self._hooks = Hooks(
            self.model, loss_reduction="sum", strict=False, max_grad_norm=self.budget.private.clip
        )
        try:
            with warnings.catch_warnings():
                warnings.filterwarnings("ignore", "Full backward hook is firing")
                self._clear_opacus_state()
                yield
        finally:
            self._clear_opacus_state()
            self._hooks.cleanup()
            self._hooks = None

    def _clear_opacus_state(self) -> None:
        """Remove what Opacus has kept of a batch that failed half-way."""
        if self._hooks is not None:
            self._hooks.disable_hooks()
            for layer in self.model.modules():
                for name in ("activations", "max_batch_len"):
                    vars(layer).pop(name, None)
            for value in self._trained_parameters:
                vars(value).pop("_current_grad_sample", None)
                vars(value).update(_forward_counter=0, grad_sample=None, _norm_sample=None)

    def _test_batch_clipping(self) -> bool:
        """Return True if Opacus finds the same gradients as single samples give.

        The weights are perturbed during the test, because a layer that starts at zero hides faults.

        Raises:
            ConfigError: No sample has a loss of its own, or the forward pass changes the model.
        """
        indices = np.unique(
            np.linspace(0, len(self.samples) - 1, TESTED_SAMPLES, dtype=int)
        ).tolist()
        alone, together = (
            [torch.zeros_like(value, dtype=torch.float32) for value in self._trained_parameters]
            for _ in range(2)
        )
        with ExitStack() as undo, torch.random.fork_rng([]):
            for cleanup in (
                self.model.train,
                self.optimizer.zero_grad,
                remember(value.data for value in self._trained_parameters),
            ):
                undo.callback(cleanup)
            undo.enter_context(keeping_memory(self.model))
            for layer in self.model.modules():
                layer.training &= not isinstance(layer, _DropoutNd)
            for value in self._trained_parameters:
                value.data.add_(torch.randn_like(value), alpha=PERTURBATION)
            sums = {name: _checksum(value) for name, value in self.model.named_parameters()}
            norms = self._add_each(indices, alone)[1]
            if not norms:
                raise ConfigError(
                    f"private training needs per-sample losses, but {self.samples.trouble}; fix "
                    "the task.",
                    code=ErrorCode.PRIVACY_UNSUPPORTED,
                    subject="loss",
                )
            moved = [
                name
                for name, value in self.model.named_parameters()
                if _checksum(value) != sums[name]
            ]
            if written := [*self._written_buffers, *moved]:
                raise ConfigError(
                    f"'{min(written)}' can't be private, since the forward pass changes it; "
                    "update it only through gradients.",
                    code=ErrorCode.PRIVACY_UNSUPPORTED,
                    subject="model",
                )
            if (
                self.task.collate
                or self.task.precision
                or any(value.dtype != torch.float32 for value in self._trained_parameters)
            ):
                # Padding depends on the other samples, and half-precision norms are too coarse.
                return False
            # Opacus does not support every model.
            with suppress(Exception), self._opacus_hooks(True):
                found = self._add_batch(
                    [index for index in indices if index not in self.samples.unreadable], together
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
