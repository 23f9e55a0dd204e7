"""Replace a loop's gradient by the members' mean, just before each optimizer step.

The node decides for whom a step waits; see `protocols.rounds.planned.gradients`. The mean is
clipped, and not each part: clipping the parts would mute the member that the model serves worst.
"""

import math
import time
from collections.abc import Callable, Mapping, Sequence
from statistics import median
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from p2pnode.config.config import Config
from p2pnode.config.units import format_size
from p2pnode.errors import ConfigError, ErrorCode, with_hints
from p2pnode.ipc.calls import ShareGradient
from p2pnode.learning.gradients import GradientCode
from p2pnode.learning.hooks.step_hook import StepArguments, StepHook, on_gradients, trains_any
from p2pnode.loop.host.model import LoopModel
from p2pnode.loop.link.node_process import NodeProcess
from p2pnode.loop.link.planned import PlannedRun
from p2pnode.loop.watches.change_watch import compute_checksums
from p2pnode.notices import notify
from p2pnode.protocols.api.effects import GradientsGathered
from p2pnode.protocols.api.gradients import StepKind
from p2pnode.status.holdup import format_duration

GRADIENT_BYTES_MAX = 50_000_000  # Those of ten members then fit into one frame of `ipc`.
# Weights that change in this many steps in a row, without an optimizer's step, stem from no load.
UNSEEN_STEPS_MAX = 2
EMPTY_STEPS_MAX = 20  # In a row. A `GradScaler` skips up to 16 until it has found its scale.
TIMED_STEPS = 5
SLOWDOWN_MAX = 2.0
DELAY_S_MIN = 30.0  # A run that loses less time to the exchange needs no note.
# A script that clips has this many of its first gradients at one norm, within the tolerance.
WATCHED_STEPS = 30
CLIPPED_STEPS_MIN = 3
CLIPPED_TOLERANCE = 1e-5

WITHOUT_HINT = "leave out share_gradients at all sites"
CLIPS_EARLY = with_hints(
    "warning: the script clips its own gradient before it is shared, which can cost much accuracy",
    "remove that, and pass the norm to join() as max_grad_norm, which clips the members' mean",
)
IS_CAPPED = with_hints(
    "today's data cap is nearly used up, so this member trains without shared gradients",
    "raise data_cap, and start the script again",
)
HAS_NO_GRADIENT = with_hints(
    "this member's gradients keep being missing or not finite, so its data don't count",
    "check its data and its loss",
)
HAS_MISSED_STEPS = with_hints(
    "the other members have gone on without this member's gradients, so it skips steps",
    "unless it was cut off, give all sites equally long epochs, and the same calls of mean()",
)


def refuse(reason: str, *hints: str) -> ConfigError:
    """Return the error for a script that can't share gradients."""
    return ConfigError(
        f"share_gradients=True {reason}",
        *hints,
        WITHOUT_HINT,
        code=ErrorCode.CONFLICTING_SETTINGS,
        subject="share_gradients",
    )


def make_code(loop: LoopModel, *, is_private: bool) -> GradientCode:
    """Return the layout of a loop's gradients. Raises `ConfigError` if it can't share them."""
    if loop.ranks is not None:
        raise refuse("does not support DDP or FSDP", "train in one process, with accumulation")
    if is_private:
        raise refuse("does not support a privacy budget", "let only members without one take part")
    shapes = {name: value.shape for name, value in loop.parameters.live().items()}
    code = GradientCode(shapes)
    if code.size > GRADIENT_BYTES_MAX:
        raise refuse(
            f"supports compressed gradients of {format_size(GRADIENT_BYTES_MAX)}, but this model's "
            f"take {format_size(code.size)}",
            "train an adapter such as LoRA, or freeze some layers",
        )
    return code


def check_members(members: int, settings: Config) -> None:
    """Raise `ConfigError` if that many members can't all be linked."""
    if not settings.bounds.is_mesh(members):
        raise refuse(
            f"supports {settings.bounds.peers_max + 1} members with the limits "
            f"'{settings.limits}', but this run would have {members}",
            "use fewer members, counting those that only evaluate",
        )


class GradientHook(StepHook):
    """Shares one gradient for each call of `Swarm.step`, until `close`.

    It must be installed before the hooks that read the gradient.

    Attributes:
        has_shared_weights: Returns True while the script has borrowed the shared model.
    """

    def __init__(
        self,
        loop: LoopModel,
        planned: PlannedRun,
        node: NodeProcess,
        *,
        code: GradientCode,
        max_grad_norm: float | None,
    ) -> None:
        self.has_shared_weights: Callable[[], bool] = lambda: False
        self._loop = loop
        self._planned = planned
        self._node = node
        self._code = code
        self._max_grad_norm = max_grad_norm
        self._current: int | None = None  # The id of the optimizer that is in a step.
        self._has_shared = False  # Since the last `Swarm.step`.
        self._checksums: list[float] = []  # Of the weights, if the last step was skipped.
        self._unseen_steps = 0
        self._norms: list[float] | None = []  # None once they are judged.
        self._attempt = object()  # Identifies the latest call of `before_step`.
        self._empty_steps = 0
        self._was_level = False  # Whether a step has been shared since this start.
        self._timing = _Timing(plan=planned.plan, size=code.size)
        self._hooks = self.install()
        loop.on_given_up = code.forget_errors

    def close(self) -> None:
        """Leave the optimizer alone."""
        self._hooks.close()

    # The optimizer's step

    def before_step(
        self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> StepArguments | None:
        """Share the gradient, or return the step's arguments with a closure that does so."""
        is_training = not (self._loop.is_evaluating or self.has_shared_weights())
        if not (is_training and trains_any(optimizer, set(map(id, self._parameters().values())))):
            return None
        # A subclass or a wrapper may take another step within its own.
        if self._current is not None and self._has_shared:
            return None
        self._current = self._current or id(optimizer)
        attempt = self._attempt = object()

        def share() -> None:
            if attempt is self._attempt:  # Otherwise such a step has wrapped the closure again.
                self._share(optimizer)

        return on_gradients(share, args, kwargs)

    def after_step(self, optimizer: Optimizer) -> None:
        """Record that a step has ended."""
        if self._current == id(optimizer):
            self._current = None

    def _parameters(self) -> Mapping[str, Tensor]:
        return self._loop.optimizers.parameters

    @torch.no_grad()
    def _share(self, optimizer: Optimizer) -> None:
        if self._has_shared:
            raise refuse(
                "needs exactly one gradient for each swarm.step(), but this script has a second",
                "use one optimizer, which calls its closure at most once, unlike L-BFGS or SAM",
                "if you do, call swarm.step() after every optimizer.step()",
            )
        self._has_shared = True
        trained = [value for group in optimizer.param_groups for value in group["params"]]
        ids = set(map(id, trained))
        shared = {name: value for name, value in self._parameters().items() if id(value) in ids}
        own = {name: value.grad for name, value in shared.items() if value.grad is not None}
        if any(gradient.is_sparse for gradient in own.values()):
            raise refuse("does not support sparse gradients", "use sparse=False in embeddings")
        # A `GradScaler` leaves the unscaling to a fused optimizer.
        stated_scale = getattr(optimizer, "grad_scale", None)
        loss_scale = 1.0 if stated_scale is None else float(stated_scale)
        self._watch_for_clipping(trained, loss_scale)

        device = self._loop.parameters.device
        data = self._code.encode(own, device, loss_scale=loss_scale) if own else b""
        result = self._exchange(data)
        if result.kind in (StepKind.SHARED, StepKind.MISSED):
            mean = self._code.mean(result.gradients, device, loss_scale=loss_scale)
            for name, parameter in shared.items():
                _set_gradient(parameter, mean.get(name))
        if self._max_grad_norm is not None:
            # Local layers are clipped apart, or members would take different steps.
            shared_ids = set(map(id, shared.values()))
            local = [value for value in trained if id(value) not in shared_ids]
            for part in filter(None, (list(shared.values()), local)):
                nn.utils.clip_grad_norm_(part, self._max_grad_norm * loss_scale)

    def _exchange(self, data: bytes) -> GradientsGathered:
        step = self._loop.steps
        call = ShareGradient(step=step, data=data, compute_ms=self._timing.compute_ms())
        result = self._planned.gather(self._node, call)
        self._timing.record(step, result)
        if result.kind is StepKind.SHARED:
            self._was_level = True
            self._empty_steps = 0 if result.has_own else self._empty_steps + 1
        else:
            self._code.forget_errors()
        if self._empty_steps >= min(EMPTY_STEPS_MAX, self._planned.plan):
            self._planned.warn_once(HAS_NO_GRADIENT)
        if result.kind is StepKind.MISSED and self._was_level:
            self._planned.warn_once(HAS_MISSED_STEPS)
        if result.kind is StepKind.CAPPED:
            self._planned.warn_once(IS_CAPPED)
        return result

    def _watch_for_clipping(self, trained: Sequence[Tensor], loss_scale: float) -> None:
        if (norms := self._norms) is None:
            return
        gradients = [value.grad for value in trained if value.grad is not None]
        norm = float(nn.utils.get_total_norm(gradients)) / loss_scale
        if 0 < norm < math.inf:
            norms.append(norm)
        at_largest = sum(
            math.isclose(each, max(norms), rel_tol=CLIPPED_TOLERANCE) for each in norms
        )
        if at_largest >= CLIPPED_STEPS_MIN:
            notify(CLIPS_EARLY)
        if at_largest >= CLIPPED_STEPS_MIN or len(norms) >= WATCHED_STEPS:
            self._norms = None

    # `Swarm.step`

    def before_round(self) -> None:
        """Take part in a step that the optimizer has skipped, as after a `GradScaler`'s overflow.

        Raises:
            ConfigError: Something else than the optimizer's step trains the model.
        """
        self._current = None
        if self._has_shared:
            self._unseen_steps = 0
            return
        has_changed = bool(self._checksums) and self._checksums != self._compute_checksums()
        self._unseen_steps = self._unseen_steps + 1 if has_changed else 0
        if self._unseen_steps >= UNSEEN_STEPS_MAX:
            raise refuse(
                "can't see the steps that train this model",
                "use a torch.optim.Optimizer on the model's own parameters",
                "if the optimizer's step is compiled, run it without that",
            )
        self._exchange(b"")

    def after_round(self) -> None:
        """Prepare for the next step."""
        self._checksums = [] if self._has_shared else self._compute_checksums()
        self._has_shared = False

    def _compute_checksums(self) -> list[float]:
        return compute_checksums(self._parameters().values())


def _set_gradient(parameter: Tensor, gradient: Tensor | None) -> None:
    """A fused optimizer needs the parameter's own layout."""
    if gradient is None:
        parameter.grad = None
    elif parameter.grad is None:
        parameter.grad = torch.empty_like(parameter).copy_(gradient)
    else:
        parameter.grad.copy_(gradient)


class _Timing:
    """Notes early on if the exchange takes most of the time."""

    def __init__(self, *, plan: int, size: int) -> None:
        self._plan = plan
        self._size = size
        self._returned_at = time.monotonic()  # From the last exchange.
        self._step_times: list[float] = []
        self._compute_times: list[float] = []  # Of the slowest member.

    def compute_ms(self) -> int:
        return round(1000 * (time.monotonic() - self._returned_at))

    def record(self, step: int, result: GradientsGathered) -> None:
        began_at = self._returned_at
        self._returned_at = time.monotonic()
        if len(result.gradients) < 2 or len(self._step_times) >= TIMED_STEPS:
            return
        self._step_times.append(self._returned_at - began_at)
        self._compute_times.append(max(each.compute_ms for each in result.gradients) / 1000)
        if len(self._step_times) < TIMED_STEPS:
            return
        step_s = median(self._step_times)
        compute_s = median(self._compute_times)
        steps = max(0, self._plan - step)
        if step_s > SLOWDOWN_MAX * compute_s and steps * (step_s - compute_s) >= DELAY_S_MIN:
            line = (
                f"sharing gradients makes a step take {step_s:.2g} s instead of {compute_s:.2g} s, "
                f"so the run ends in about {format_duration(steps * step_s)}"
            )
            less = f"train fewer parameters: a step sends {self._size / 1e6:.2g} MB to each member"
            notify(line, less, "accumulate more batches in each step", WITHOUT_HINT)
