"""DP-SGD for tasks, by Opacus: sample a batch, clip each sample's gradient, and add noise.

One sample moves a step's gradient by at most `clip`. To guarantee that, the loss is computed for
each sample separately, and a faulty sample contributes zero without affecting the others. A task is
refused unless a trial shows that Opacus finds its per-sample gradients.

Source: Abadi et al. 2016, arXiv 1607.00133.
"""

import math
import random
import threading
import warnings
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from p2pnode.config.privacy import Private, coarse, parse_private
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.ipc.watchdog import Heartbeat
from p2pnode.learning.forward import call_model, map_tensors, remember
from p2pnode.learning.privacy.budget import Budget, import_opacus
from p2pnode.learning.privacy.layers import FIX_LAYERS, check_private_layers
from p2pnode.learning.privacy.randomness import unpredictable_generator
from p2pnode.protocols.api.jobs import PrivacySpent
from p2pnode.protocols.spsa.parameters import keeping_memory
from p2pnode.tasks.balanced import without_balancing
from p2pnode.tasks.buffer import buffer_of
from p2pnode.tasks.combined_optimizer import combined, parts_of
from p2pnode.tasks.evaluation import trained_parameters
from p2pnode.tasks.samples import Batch, SampleError, Samples
from p2pnode.tasks.task import Task
from p2pnode.tasks.training.local_data import UnrestrictedData
from p2pnode.tasks.training.local_steps import LocalSteps
from p2pnode.tasks.training.validation import is_stateless
from p2pnode.user_code.errors import failure_location

# Standard deviation that the noise of all steps adds to a weight. This is within about three
# points of the best accuracy for most tasks and budgets.
DRIFT = 0.1

# The trial of Opacus.
TRIAL_SAMPLES = 8
PERTURBATION = 0.02  # Standard deviation of the perturbation of the weights.
MISSED_MAX = 0.01  # Relative error of Opacus' gradient. A GPU's TF32 alone causes about 0.001.
MIXED_MAX = 0.001  # Relative change of a sample's gradient when other samples are replaced.


def resolve_private(
    task: Task, private: Private | None = None, *, uses_gradients: bool = True
) -> Private | None:
    """Return `private`, or else the task's own privacy budget, if it has one.

    Raises:
        ConfigError: There is a budget, but DP-SGD cannot protect the samples of `task`.
    """
    private = private or parse_private(task.private)
    if private is None:
        return None
    if buffer_of(task) is not None:
        raise _unsupported(
            "private",
            "a privacy budget requires a fixed data set, but a SampleBuffer changes",
            "train on fixed data",
            "remove the private setting",
        )
    if task.reward or not uses_gradients:
        raise _unsupported(
            "mode",
            "scalars mode can't be private, because it computes no per-sample gradients",
            "use a loss and sparse mode",
        )
    trained = trained_parameters(task.model)
    # Trials take steps without noise, which must not remain in the optimizer's state.
    first, second = (parts_of(combined(task.optimizer(trained))) for _ in range(2))
    if not set(first).isdisjoint(second):
        raise _unsupported(
            "optimizer",
            "a private task needs a new optimizer at each call",
            "pass a function that creates it from the parameters",
        )
    _check_layers(task.model.train())
    return private


def make_steps(
    data: UnrestrictedData,
    budget: Budget | None,
    rng: np.random.Generator,
    interrupt: threading.Event,
    heartbeat: Heartbeat,
) -> LocalSteps:
    """Return DP-SGD steps within `budget`, or ordinary steps if it is None."""
    if budget is None:
        return LocalSteps(data.task, data.train, rng, interrupt, heartbeat)
    # Peers know the seeds of `rng` and of the shard.
    data.shard.rng.bit_generator.state = np.random.default_rng().bit_generator.state
    return DpSgdSteps(data.task, data.train, budget, interrupt, heartbeat)


class DpSgdSteps(LocalSteps):
    """Takes DP-SGD steps within a privacy budget. The task must have passed `resolve_private`.

    Attributes:
        last_loss: The mean loss of the last round that had one, for the node's owner. It is not
            covered by the budget, so `end_round` gives the learner 0 instead.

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
        super().__init__(task, samples, np.random.default_rng(0), interrupt, heartbeat)
        self.budget = budget
        self.last_loss = 0.0
        self._trained = trained_parameters(self.model)
        # The size of a sampled batch varies. `collate` may pad a sample according to the others.
        self._samples_per_pass = 1 if task.collate else 2 * task.batch_size
        if self.optimizer and self._wants_closure:
            raise _unsupported(
                "optimizer",
                f"{type(self.optimizer).__name__} can't be private, since it evaluates each batch "
                "more than once",
                "use SGD or Adam",
            )
        if not (budget.history or self.noise):
            private = budget.private
            raise ConfigError(
                f"no noise level keeps {private.steps} steps within epsilon {private.epsilon:g}",
                "use fewer steps",
                code=ErrorCode.CONFLICTING_SETTINGS,
                subject="private.steps",
            )
        self._try_opacus()

    @property
    def rate(self) -> float:
        """The probability of each sample to be in the next batch.

        Peers can estimate it from the noise, so it depends only on the coarse number of samples.
        """
        size = self.budget.private.batch_size or self.task.batch_size * self.task.accumulate
        return min(1.0, size / coarse(len(self.samples)))

    @property
    def noise(self) -> float:
        """The noise multiplier of the next step, or 0 if the budget is spent."""
        return self.budget.noise_for(self.rate)

    @property
    def is_exhausted(self) -> bool:
        return not self.noise

    def spent(self) -> PrivacySpent:
        """Save the budget and return its state. Raises DiskError."""
        return self.budget.spent(is_over=self.is_exhausted)

    def lr_factor(self) -> float:
        """Return the learning-rate factor, at most 1, that makes all noise add up to `DRIFT`."""
        private = self.budget.private
        group = self.optimizer.param_groups[0]
        if private.lr_factor:
            return private.lr_factor
        noise_std = self.noise * private.clip / (self.rate * coarse(len(self.samples)))
        if "eps" in group:
            noise_std = 1.0  # Adam normalizes the gradient, including its noise.
        moved = float(self._base_rates[0]) * noise_std / (1 - group.get("momentum", 0))
        schedule = self.task.schedule or (lambda age: 1.0)
        squares = np.mean([schedule(int(age)) ** 2 for age in np.linspace(0, private.steps, 100)])
        return min(1.0, DRIFT / max(1e-12, float(moved) * math.sqrt(private.steps * squares)))

    def advance(self, steps: int, age: int) -> None:
        """Take `steps` steps, or as many as the budget has left.

        Raises:
            DiskError: The budget could not be saved.
        """
        from opacus.utils.uniform_sampler import UniformWithReplacementSampler

        self.budget.save()  # With a full disk, fail before another step is spent.
        rate = self.rate
        noise = self.budget.noise_for(rate)
        factor = self.lr_factor()
        sampler = UniformWithReplacementSampler(
            num_samples=len(self.samples),
            sample_rate=rate,
            steps=steps,
            generator=unpredictable_generator(torch.device("cpu")),
        )
        opacus = self._make_dp_optimizer(noise)
        self.model.train()
        # Reseed dropout and augmentation, whose draws would otherwise shift with each sample.
        for reseed in (torch.seed, np.random.seed, random.seed):
            reseed()

        losses = list[float]()
        for index, batch in enumerate(sampler):
            if not self.budget.noise_for(rate):
                break
            self.budget.history[noise, rate] += 1
            self.set_rates(age + index, factor)
            losses += self._noisy_step(opacus, batch, rate * coarse(sampler.num_samples))
            self.steps += 1
            if self.interrupt.is_set():
                break
        self.budget.save()
        self.model.zero_grad()
        if losses:
            self.last_loss = sum(losses) / len(losses)

    def end_round(self) -> float:
        return 0.0

    def _make_dp_optimizer(self, noise: float) -> Any:
        """Return what clips and adds noise. The task's optimizer takes the step afterwards."""
        from opacus.optimizers import DPOptimizer

        return DPOptimizer(
            torch.optim.SGD(self._trained),  # All of them, so that none keeps a raw gradient.
            noise_multiplier=noise,
            max_grad_norm=self.budget.private.clip,
            expected_batch_size=None,
            loss_reduction="sum",
            generator=unpredictable_generator(self.samples.device),
            secure_mode=True,
        )

    def _noisy_step(self, opacus: Any, indices: list[int], expected_size: float) -> list[float]:
        """Take one step, even if the batch is empty. Return the losses of its samples."""
        for value in self._trained:
            vars(value)["summed_grad"] = torch.zeros_like(value)
        losses = list[float]()
        for first in range(0, len(indices), self._samples_per_pass):
            losses += self._accumulate(opacus, indices[first : first + self._samples_per_pass])
        opacus.add_noise()
        for value in self._trained:
            del vars(value)["summed_grad"]
            assert value.grad is not None
            value.grad /= expected_size
        if self.task.clip_norm is not None:
            nn.utils.clip_grad_norm_(self._trained, self.task.clip_norm)
        self.optimizer.step()
        self._heartbeat.beat()
        return losses

    def _accumulate(self, opacus: Any, indices: Sequence[int]) -> list[float]:
        """Add the clipped gradients of the usable samples to the sum, and return their losses."""
        self._heartbeat.beat()
        with _opacus_hooks(self.model):
            try:
                losses = self._backward_per_sample(self._take(indices))
            except Exception as error:  # A sample is faulty, or memory ran out.
                fault = _describe_fault(error)
            else:
                opacus.clip_and_accumulate()
                return losses
        # Skipping the whole batch would let one sample remove the gradients of all others.
        if half := len(indices) // 2:
            losses = self._accumulate(opacus, indices[:half])
            return losses + self._accumulate(opacus, indices[half:])
        self.samples.record_unreadable(indices[0], fault)
        return []

    def _take(self, indices: Sequence[int]) -> Batch:
        batch = self.samples.take(indices)
        if batch.size != len(indices):  # Which samples have an unusual shape depends on the others.
            raise SampleError("some samples were left out")
        return batch

    def _backward_per_sample(self, batch: Batch) -> list[float]:
        """Set each trained parameter's `grad_sample`, inside `_opacus_hooks`. Return the losses."""
        self.model.zero_grad()
        with _constant_buffers(self.model):
            losses = self._losses(call_model(self.model, batch.inputs), batch)
        losses.sum().backward()  # type: ignore[no-untyped-call]
        for value in self._trained:
            if vars(value)["grad_sample"] is None:  # These samples don't use the parameter.
                vars(value)["grad_sample"] = value.new_zeros(batch.size, *value.shape)
        gradients = self._sample_gradients()
        if any(len(gradient) != batch.size for gradient in gradients):
            raise _UnusableBatchError("reaches a layer whose first dimension isn't the batch")
        if not math.isfinite(nn.utils.get_total_norm([*gradients, losses.detach()])):
            raise _UnusableBatchError("has a loss or a gradient that isn't finite")
        return losses.tolist()

    def _sample_gradients(self) -> list[Tensor]:
        return [vars(value)["grad_sample"] for value in self._trained]

    def _losses(self, outputs: Any, batch: Batch) -> Tensor:
        """Return each sample's own loss. A batch's mean could weight one sample by the others."""
        loss = self.task.loss
        if batch.size == 1:  # The targets of a `collate` function may have any form.
            return loss(outputs, batch.targets).reshape(1)
        if is_stateless(loss):
            vectorized = torch.func.vmap(lambda output, target: loss(output[None], target[None]))
            with suppress(RuntimeError, TypeError, ValueError):
                return vectorized(outputs, batch.targets).reshape(batch.size)
        pair = (outputs, batch.targets)
        parts = (_select(pair, slice(index, index + 1)) for index in range(batch.size))
        return torch.stack([loss(*part).reshape(()) for part in parts])

    # The trial

    def _try_opacus(self) -> None:
        """Raise ConfigError unless Opacus finds each sample's own gradient."""
        count = len(self.samples)
        indices = np.unique(np.linspace(0, count - 1, TRIAL_SAMPLES, dtype=int)).tolist()
        with ExitStack() as undo, torch.random.fork_rng([]):
            undo.callback(self.model.zero_grad)
            undo.callback(remember(value.data for value in self._trained))
            undo.enter_context(keeping_memory(self.model))
            self.model.train()
            for value in self._trained:  # A layer that starts at zero would hide faults.
                value.data.add_(torch.randn_like(value), alpha=PERTURBATION)
            checksums = _checksums(self.model)

            faults = {index: self._try_batch([index]) for index in indices}
            usable = [index for index in indices if not faults[index]]
            if not usable:
                raise _refusal(f"sample {indices[0]} {faults[indices[0]]}")
            if self._samples_per_pass > 1 and (fault := self._try_batch(usable)):
                raise _refusal(f"a batch {fault}")
            if len(usable) == 1:  # Nothing has shown that samples don't affect each other.
                self._samples_per_pass = 1
            for name, checksum in _checksums(self.model).items():
                if checksum != checksums[name]:
                    raise _refusal(f"the forward pass changes '{name}'")

    def _try_batch(self, indices: Sequence[int]) -> str:
        """Return what is wrong with Opacus' gradients for these samples, or else nothing."""
        self._heartbeat.beat()
        try:
            batch = self._take(indices)
            gradients = self._seeded_gradients(batch)
            self._check_complete(gradients)
            if half := batch.size // 2:
                # Replacing the other samples must not change the gradients of the first half.
                order = [index % half for index in range(batch.size)]
                again = self._seeded_gradients(_select(batch, order))
                first_half = slice(half)
                if _differ(_select(again, first_half), _select(gradients, first_half), MIXED_MAX):
                    raise _UnusableBatchError("mixes information between its samples")
        except Exception as error:
            return _describe_fault(error)
        return ""

    def _seeded_gradients(self, batch: Batch) -> list[Tensor]:
        """Return the per-sample gradients, with the same dropout at each call."""
        for seed in (torch.manual_seed, np.random.seed, random.seed):
            seed(0)
        with _opacus_hooks(self.model):
            self._backward_per_sample(batch)
            return self._sample_gradients()

    def _check_complete(self, gradients: list[Tensor]) -> None:
        """Compare the sum of the per-sample gradients with autograd's gradient."""
        # Opacus also trains the padding row of an embedding.
        padded = {
            id(layer.weight)
            for layer in self.model.modules()
            if isinstance(layer, nn.Embedding) and layer.padding_idx is not None
        }
        found = []
        expected = []
        for value, gradient in zip(self._trained, gradients, strict=True):
            if value.grad is not None and id(value) not in padded:
                found.append(gradient.sum(0))
                expected.append(value.grad.to_dense())
        if expected and _differ(found, expected, MISSED_MAX):
            raise _UnusableBatchError("uses a parameter outside of its layer's forward method")


class _UnusableBatchError(Exception):
    """A batch has no valid per-sample gradients. The message continues "sample 7 ..."."""


def _describe_fault(error: Exception) -> str:
    is_explained = isinstance(error, _UnusableBatchError)
    return str(error) if is_explained else f"failed {failure_location(error)}"


def _unsupported(subject: str, message: str, *hints: str) -> ConfigError:
    return ConfigError(message, *hints, code=ErrorCode.PRIVACY_UNSUPPORTED, subject=subject)


def _refusal(reason: str) -> ConfigError:
    return _unsupported(
        "model",
        f"Opacus can't train this task, because {reason}",
        "use layers that have the batch first and no inplace=True, and a model and a loss that "
        "treat each sample separately",
    )


def _check_layers(model: nn.Module) -> None:
    """Raise ConfigError if a layer is known to be unsuitable for DP-SGD."""
    import_opacus()
    from opacus.validators import ModuleValidator

    check_private_layers(model)
    if errors := ModuleValidator.validate(model):
        reason = str(errors[0]).partition(". ")[0]
        raise _unsupported("model", f'Opacus refuses this model ("{reason}")', FIX_LAYERS)
    for name, value in model.named_parameters():
        if value.requires_grad and value.dtype not in (torch.float32, torch.float64):
            raise _unsupported(
                "model",
                f"'{name}' can't be private, since Opacus would clip its gradient in {value.dtype}",
                "keep trained parameters in float32",
            )


@contextmanager
def _opacus_hooks(model: nn.Module) -> Iterator[None]:
    """Attach Opacus' hooks for one batch. No other code may encounter them."""
    from opacus import GradSampleModule

    hooks = GradSampleModule(model, loss_reduction="sum", strict=False)
    try:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "Full backward hook is firing")
            yield
    finally:
        hooks.to_standard_module()
        # After a batch that failed half-way, these would be mixed into the next one.
        for layer in hooks.iterate_submodules(model):
            vars(layer).pop("activations", None)
            vars(layer).pop("max_batch_len", None)


@contextmanager
def _constant_buffers(model: nn.Module) -> Iterator[None]:
    """Undo any change to a buffer, and then raise `_UnusableBatchError`."""
    copies = {name: value.clone() for name, value in model.named_buffers()}
    try:
        yield
    finally:
        changed = [name for name, copy in copies.items() if not model.get_buffer(name).equal(copy)]
        for name in changed:
            layer, _, attribute = name.rpartition(".")
            setattr(model.get_submodule(layer), attribute, copies[name])
    if changed:
        raise _UnusableBatchError(f"changes the buffer '{changed[0]}'")


def _checksums(model: nn.Module) -> dict[str, float]:
    parameters = model.named_parameters()
    return {name: float(value.detach().cpu().double().sum()) for name, value in parameters}


def _select(values: Any, samples: slice | list[int]) -> Any:
    return map_tensors(values, lambda value: value[samples])


def _differ(found: list[Tensor], expected: list[Tensor], tolerance: float) -> bool:
    error = nn.utils.get_total_norm(torch._foreach_sub(found, expected))
    return bool(error > tolerance * nn.utils.get_total_norm(expected))
