"""Watch the optimizers of a model, and add a control variate to their gradients.

After the step would be too late: each member's Adam scales its gradients differently, so steps that
cancel do not mean that gradients cancel. For the same reason, the variate is converted into a
gradient with one number per tensor. That number is known for SGD, RMSprop and Adam's family, and
measured for any other optimizer. Only parameters with far smaller gradients than their tensor's get
less, because an adaptive optimizer would turn their correction into far too long steps.

The hook runs after clipping, accumulation and the noise of a privacy budget, and rarely needs a
result from a GPU. Under FSDP, each rank corrects its own shards. Source: `protocols.sparse.drift`.

L-BFGS infers the curvature from the gradients before and after its own step. The hook restarts it
if the parameters have also moved otherwise, as by the peers' updates.
"""

import math
from collections import defaultdict
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from numbers import Real
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch.optim import LBFGS, SGD, Adam, AdamW, NAdam, Optimizer, RAdam, RMSprop

from p2pnode.learning.checks import check_optimizer
from p2pnode.learning.hooks.games import GameDetector
from p2pnode.learning.hooks.rates import RateReader, scheduled_base
from p2pnode.learning.hooks.scale_meter import ScaleMeter
from p2pnode.learning.hooks.step_hook import StepArguments, StepHook, on_gradients
from p2pnode.learning.running_statistics import GradientClipper, is_frozen
from p2pnode.protocols.encoding.tensors import (
    State,
    is_sharded,
    local_part,
    parameters_of,
    state_of,
    whole,
)

KNOWN_OPTIMIZERS = (SGD, RMSprop, Adam, AdamW, NAdam, RAdam)
UNCORRECTED_OPTIMIZERS = (LBFGS,)  # Its line search needs the true gradient.
KNOWN_SHARE_MIN = 0.9  # Of the parameters, for `knows_optimizers`.
# A scheduler's base rate counts as the peak once the rate has reached this fraction of it. Some
# schedules have a base of 1, and never come near it.
BASE_RATE_FRACTION_MIN = 0.005
# A step of L-BFGS with fewer iterations finds too little curvature by itself.
RESTART_ITERATIONS_MIN = 5
# A correction moves no parameter by more than this multiple of its drift. More makes the weights of
# dead units oscillate, and less costs accuracy on skewed labels.
AMPLIFICATION_MAX = 3.0
NORMS_MAX = 30  # Only these first steps count toward the steadiness, or long rounds would lack it.
# After this many steps in a row without the hook, the loop replays a CUDA graph or a compiled step.
# A `GradScaler` skips far fewer.
UNSEEN_STEPS_MAX = 64

_Group = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Correction:
    """What to cancel in each step of a round.

    Attributes:
        drift: How far a step at the highest learning rate drifts, in the shape of this
            process's part of each parameter.
        scales: Caches the gradient per step of each parameter for the round.
        means: Likewise for the mean divisor of a sharded parameter, which takes a collective call.
    """

    drift: State = field(default_factory=dict)
    scales: dict[str, Tensor] = field(default_factory=dict)
    means: dict[str, Tensor] = field(default_factory=dict)


class OptimizerHook(StepHook):
    """Acts on the parameters `names` of `model`, whichever optimizers train them.

    Attributes:
        parameters: Those parameters, by name.
        corrected: The parameters that have had a gradient which can be corrected.
        warm_up_rate: The highest learning rate so far, up to its base rate.
    """

    def __init__(self, model: nn.Module, names: Collection[str]) -> None:
        self.correction = Correction()
        self.corrected: set[str] = set()
        self.warm_up_rate = 0.0
        self._model = model
        self._names = frozenset(state_of(model, names))  # Tied weights have only one name here.
        self._peak_rates: dict[str, float] = {}  # Of the parameters that can be corrected.
        self._has_missed_start = False  # Of the schedule, and so perhaps its peak.
        self._has_batch_statistics = False
        self._clippers: dict[str, GradientClipper] = defaultdict(GradientClipper)
        self._norms_of_steps: dict[str, list[Tensor]] = defaultdict(list)
        self._current: int | None = None  # The id of the optimizer that is in a step.
        self._last_steppers: dict[str, int] = {}  # By parameter, the last to begin a step.
        # The parameters that a wrapper passes on to another optimizer, which corrects them.
        self._delegated = WeakKeyDictionary[Optimizer, set[str]]()
        self._meters = WeakKeyDictionary[Optimizer, dict[str, ScaleMeter]]()
        self._games = GameDetector()
        self._rates = RateReader()
        self._unseen_steps = 0
        self._is_replayed = False
        self._after_lbfgs: State = {}  # The parameters after their last step of L-BFGS.
        self.follow_model()

    def correct(self, correction: Correction) -> None:
        """Apply this correction from the next step on. Any thread may call this."""
        self.correction = correction

    def begin_at(self, step: int) -> None:
        """Record the number of steps so far. Only a call before the first step has an effect."""
        self._has_missed_start |= step > 0 and not self._peak_rates

    def count_loop_step(self) -> None:
        """Record that a loop has taken a step, whether or not the hook has seen it."""
        self._unseen_steps += 1
        if self._unseen_steps > UNSEEN_STEPS_MAX:
            self._is_replayed = True
            self._peak_rates.clear()
            self.corrected.clear()

    def follow_model(self) -> None:
        """Find the parameters again, because a move or a cast may have replaced them."""
        parameters = parameters_of(self._model).items()
        self.parameters = {name: value for name, value in parameters if name in self._names}
        self._names_by_id = {id(value): name for name, value in self.parameters.items()}
        layers = self._model.modules()
        self._norms = [each for each in layers if isinstance(each, nn.modules.batchnorm._BatchNorm)]

    @property
    def is_game(self) -> bool:
        """True once optimizers have taken turns, each with a loss of its own, as in a GAN."""
        return self._games.is_game

    @property
    def knows_optimizers(self) -> bool:
        """True if nearly all gradients can be corrected, as far as the steps so far show."""
        sizes = {name: value.numel() for name, value in self.parameters.items()}
        known = sum(size for name, size in sizes.items() if name in self._peak_rates)
        return known >= KNOWN_SHARE_MIN * sum(sizes.values())

    @property
    def can_correct(self) -> bool:
        """True if a correction would help.

        With batch statistics it does harm: the mean of the members' losses is not the pooled loss.
        """
        return self.knows_optimizers and not self._has_batch_statistics

    def gradient_scale(self) -> float:
        """Return the mean gradient that moves a parameter by 1 in a step at the highest rate.

        The result is 0 if no step has been corrected in this round. This waits for the GPU once.
        """
        totals = []
        size = 0
        for name, scale in list(self.correction.scales.items()):
            if peak_rate := self._peak_rates.get(name):
                totals.append(scale * (self.parameters[name].numel() / peak_rate))
                size += self.parameters[name].numel()
        if not size:
            return 0.0
        scale = torch.stack([total.to(totals[0].device) for total in totals]).sum() / size
        return float(scale.nan_to_num(posinf=0.0))

    def take_steadiness(self) -> float:
        """Return mean(|g|)^2 / mean(|g|^2) over the corrected steps since the last call, or NaN.

        That is about the fraction of the steps that had a notable gradient g. The steadiest
        optimizer counts. This waits for the GPU once for each.
        """
        recorded = self._norms_of_steps.values()
        series = [torch.stack([each.to(norms[0].device) for each in norms]) for norms in recorded]
        self._norms_of_steps.clear()
        values = (float(norms.mean().square() / norms.square().mean()) for norms in series)
        return max(filter(math.isfinite, values), default=math.nan)

    def before_step(
        self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> StepArguments | None:
        """Correct the gradients, or return the step's arguments with a closure that does so."""
        self._unseen_steps = 0
        # A subclass that calls its parent's step runs the hooks twice.
        if self._current == id(optimizer) or not any(self._trained_by(optimizer)):
            return None
        check_optimizer(optimizer)
        self._rates.count_step()
        self._current = id(optimizer)
        self._last_steppers |= {name: id(optimizer) for name, _, _ in self._trained_by(optimizer)}
        self._follow_warm_up(optimizer)
        if _can_restart(optimizer) and self._have_moved(optimizer):
            optimizer.state.clear()
        return on_gradients(lambda: self._on_gradients(optimizer), args, kwargs)

    def after_step(self, optimizer: Optimizer) -> None:
        """Record that a step has ended."""
        if not isinstance(optimizer, KNOWN_OPTIMIZERS):
            self._end_measured_step(optimizer)
        if self._current != id(optimizer):  # Also for a wrapper whose inner optimizer has stepped.
            return
        self._current = None
        if not _has_scale(optimizer):  # It may have replaced an optimizer that has one.
            for name, _, _ in self._trained_by(optimizer):
                self._peak_rates.pop(name, None)
                self.corrected.discard(name)
        if _can_restart(optimizer):
            for name, parameter, _ in self._trained_by(optimizer):
                self._after_lbfgs[name] = parameter.detach().clone()

    def _end_measured_step(self, optimizer: Optimizer) -> None:
        meters = self._meters.get(optimizer, {})
        for name, _, _ in self._trained_by(optimizer):
            if self._last_steppers.get(name) not in (None, id(optimizer)):
                self._delegated.setdefault(optimizer, set()).add(name)
            elif name in meters:
                meters[name].after_step()

    def _follow_warm_up(self, optimizer: Optimizer) -> None:
        read = self._rates.read
        for group in optimizer.param_groups:
            base = read(scheduled_base(group)) or read(optimizer.defaults.get("lr"))
            self.warm_up_rate = max(self.warm_up_rate, min(base, read(group.get("lr"))))

    def _have_moved(self, optimizer: Optimizer) -> bool:
        """A step that the hook has not seen counts as a move."""
        last = self._after_lbfgs
        return not all(
            name in last and torch.equal(parameter, last[name].to(parameter))
            for name, parameter, _ in self._trained_by(optimizer)
        )

    def _trained_by(self, optimizer: Optimizer) -> Iterator[tuple[str, Tensor, _Group]]:
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                if (name := self._names_by_id.get(id(parameter))) is not None:
                    yield name, parameter, group

    def _on_gradients(self, optimizer: Optimizer) -> None:
        trained = list(self._trained_by(optimizer))
        self._games.record_step([name for name, _, _ in trained], self.parameters)
        self._has_batch_statistics = any(
            layer.training or layer.running_mean is None for layer in self._norms
        )
        # A `GradScaler` leaves the unscaling to a fused optimizer.
        loss_scale = getattr(optimizer, "grad_scale", None)
        if not isinstance(optimizer, LBFGS):  # Its line search needs the true gradient.
            self._measure_and_clip(trained, loss_scale)
        is_known = isinstance(optimizer, KNOWN_OPTIMIZERS)
        if self._is_replayed or not (is_known or _has_scale(optimizer)):
            return
        if not is_known:  # It may not use gradients at all.
            delegated = self._delegated.get(optimizer, ())
            trained = [
                (name, parameter, group)
                for name, parameter, group in trained
                if parameter.grad is not None and name not in delegated
            ]
        correction = self.correction
        for name, parameter, group in trained:
            gradient = parameter.grad
            is_sparse = gradient is not None and gradient.is_sparse
            if is_sparse or (is_sharded(parameter) and not is_known):
                continue
            peak_rate = self._update_peak_rate(name, optimizer, group)
            if gradient is None or not peak_rate:
                continue
            self.corrected.add(name)
            if name not in correction.drift:
                continue
            meter = None if is_known else self._meter_of(optimizer, name, parameter)
            if meter.is_ready if meter else _has_state(optimizer, parameter):
                if name not in correction.scales:
                    correction.scales[name] = (
                        meter.scale if meter else _gradient_per_step(optimizer, group, parameter)
                    )
                scale = correction.scales[name].to(gradient.device)
                scale = scale if loss_scale is None else scale * loss_scale.to(gradient.device)
                drift = correction.drift[name].to(gradient.device)
                correction.drift[name] = drift  # One upload per round, if the model has moved.
                state = optimizer.state.get(parameter)
                scale = scale * _relative_scales(state, group, correction, name)
                sign = -1 if group.get("maximize") else 1
                local_part(gradient.detach()).addcmul_(drift, scale, value=sign / peak_rate)
            if meter:
                meter.before_step(gradient, self._rates.read(group["lr"]), loss_scale)

    def _meter_of(self, optimizer: Optimizer, name: str, parameter: Tensor) -> ScaleMeter:
        meters = self._meters.setdefault(optimizer, {})
        if name not in meters or not meters[name].fits(parameter):
            meters[name] = ScaleMeter(parameter)
        return meters[name]

    def _measure_and_clip(
        self, trained: list[tuple[str, Tensor, _Group]], loss_scale: Tensor | None
    ) -> None:
        """Record the gradients' norm if it is needed, and clip them once BatchNorm is frozen."""
        is_whole = not any(is_sharded(parameter) for _, parameter, _ in trained)
        clips = any(map(is_frozen, self._norms))
        needs_clipper = is_whole and (clips or self._has_batch_statistics)
        if not (needs_clipper or self.correction.drift):
            return
        gradients = [
            local_part(gradient.detach())
            for _, parameter, _ in trained
            if (gradient := parameter.grad) is not None and not gradient.is_sparse
        ]
        if not gradients:
            return
        norm = nn.utils.get_total_norm(gradients).float()
        norm = norm if loss_scale is None else norm / loss_scale.to(norm.device).squeeze()
        first_name = trained[0][0]  # It stands for the optimizer.
        if needs_clipper:
            self._clippers[first_name].on_gradients(gradients, norm, clips=clips)
        if self.correction.drift and len(self._norms_of_steps[first_name]) < NORMS_MAX:
            self._norms_of_steps[first_name].append(norm)

    def _update_peak_rate(self, name: str, optimizer: Optimizer, group: _Group) -> float:
        """A scheduler's base rate is also known in a warm-up, or after a restart."""
        rate = self._rates.read(group["lr"])
        base = self._rates.read(scheduled_base(group))
        if not base and self._has_missed_start and name not in self._peak_rates:
            base = self._constructed_rate(optimizer)
        if rate >= BASE_RATE_FRACTION_MIN * base:
            rate = max(rate, base)
        self._peak_rates[name] = max(self._peak_rates.get(name, 0.0), rate)
        return self._peak_rates[name]

    def _constructed_rate(self, optimizer: Optimizer) -> float:
        """Return the `lr` that an optimizer was made with, or 0 if its groups have their own."""
        rates = {self._rates.read(group.get("lr")) for group in optimizer.param_groups}
        return self._rates.read(optimizer.defaults.get("lr")) if len(rates) == 1 else 0.0


def _has_scale(optimizer: Optimizer) -> bool:
    rates = (group.get("lr") for group in optimizer.param_groups)
    has_rates = all(isinstance(rate, Real | Tensor) for rate in rates)
    return has_rates and not isinstance(optimizer, UNCORRECTED_OPTIMIZERS)


def _has_state(optimizer: Optimizer, parameter: Tensor) -> bool:
    """An adaptive optimizer has no scale before its first step."""
    return isinstance(optimizer, SGD) or bool(optimizer.state.get(parameter))


def _can_restart(optimizer: Optimizer) -> bool:
    is_lbfgs = isinstance(optimizer, LBFGS)
    return is_lbfgs and optimizer.param_groups[0]["max_iter"] >= RESTART_ITERATIONS_MIN


def _relative_scales(
    state: object, group: _Group, correction: Correction, name: str
) -> Tensor | float:
    """Return the factor on each parameter's correction that keeps it to `AMPLIFICATION_MAX`."""
    if not (isinstance(state, dict) and isinstance(group.get("eps"), Real)):
        return 1.0
    drift = correction.drift[name]
    all_moments: Any = state.get("exp_avg_sq", state.get("square_avg"))
    moments = local_part(all_moments)
    if type(moments) is not type(drift):
        return 1.0  # There are none, or they are quantized.
    if (moments.shape, moments.device) != (drift.shape, drift.device):
        return 1.0  # They are factored, or offloaded.
    divisors: Tensor = moments.float().sqrt().add_(group["eps"])
    if is_sharded(all_moments) and name not in correction.means:
        correction.means[name] = _mean_root(all_moments) + group["eps"]
    mean = correction.means[name] if is_sharded(all_moments) else divisors.mean()
    return divisors.mul_(AMPLIFICATION_MAX / mean).nan_to_num_().clamp_(max=1)


def _gradient_per_step(optimizer: Optimizer, group: _Group, parameter: Tensor) -> Tensor:
    """Return the constant gradient that lowers a parameter by the learning rate in each step.

    The result has shape (). It is 0 if the optimizer's state is unknown or has overflowed. For a
    sharded parameter, this is a collective call.
    """
    state = optimizer.state.get(parameter, {})
    scale: Tensor
    if isinstance(optimizer, SGD):
        scale = torch.ones((), dtype=torch.float32, device=parameter.device)
        if group["momentum"] and group["dampening"] < 1:
            scale /= 1 - group["dampening"]
    elif "square_avg" in state:
        scale = _mean_root(state["square_avg"]) + group["eps"]
    elif "exp_avg_sq" in state:
        # The step is still 0 if a `GradScaler` has skipped all steps.
        steps = torch.as_tensor(state["step"]).clamp(min=1)
        bias = (1 - group["betas"][1] ** steps) ** 0.5
        scale = _mean_root(state["exp_avg_sq"]) / bias + group["eps"]
    else:
        scale = torch.zeros((), dtype=torch.float32, device=parameter.device)
    return scale.nan_to_num(posinf=0.0) * float(1 - group.get("momentum", 0.0))


def _mean_root(moments: Tensor) -> Tensor:
    if is_sharded(moments):  # The mean of unequal shards would gather them.
        return whole(moments.sqrt().sum(dtype=torch.float32)) / moments.numel()
    return moments.sqrt().mean(dtype=torch.float32)
