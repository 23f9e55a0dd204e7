"""Keep the inputs of some of a training loop's batches, so that a refit can run them again.

A batch is the arguments of the outermost module around the last layer that the script calls, and
the gradient that its logits get. Its labels follow from that; see `refit.objective`. Once the
buffer is full of new batches, capturing pauses for `PAUSE_SAMPLES`, so most steps cost nothing.

The modules are watched through the attribute that `Module.compile` uses. A forward pre-hook would
make `torch.jit.script` fail. Pickles, copies and replicas of the model don't get the attribute.
"""

from collections import deque
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from p2pnode.learning.forward import map_tensors
from p2pnode.learning.refit.objective import Feedback, is_other_loss, is_regression
from p2pnode.learning.refit.observing import (
    LOSS_CHECK_SAMPLES,
    Observation,
    make_feedback,
    on_each_call,
    to_array,
)
from p2pnode.protocols.api.refit import RefitObstacle
from p2pnode.protocols.encoding.tensors import parameters_of, unwrapped

SAMPLES_MAX = 4096
PAUSE_SAMPLES = 3 * SAMPLES_MAX
# The inputs may take a multiple of the model's memory, within these limits.
MODEL_SIZES_MAX = 8
BYTES_MIN = 16 << 20
BYTES_MAX = 256 << 20
FAILED_STEPS_MAX = 20  # Without a batch, from the start.
_CALL = "_compiled_call_impl"
_METHODS = (_CALL, "__getstate__", "_replicate_for_data_parallel")


@dataclass(slots=True, kw_only=True)
class _Batch:
    """One call of `module`. Its tensors are on the CPU, and were on `devices`."""

    module: nn.Module
    arguments: tuple[tuple[Any, ...], dict[str, Any]]
    devices: list[torch.device]
    size: int
    autocast: torch.dtype | None = None
    calls: int = 0  # Of the last layer.
    logits: Tensor | None = None
    gradient: Tensor | None = None

    def on_layer(self, inputs: Tensor, outputs: Tensor) -> None:
        self.calls += 1
        if outputs.dim() == 2 and outputs.requires_grad:
            self.logits = outputs.detach().clone()
            outputs.register_hook(self._on_gradient)  # type: ignore[no-untyped-call]

    def _on_gradient(self, gradient: Tensor | None) -> None:
        if gradient is not None:
            earlier = self.gradient  # A script may call `backward` for each term of its loss.
            self.gradient = gradient.detach() + (0 if earlier is None else earlier)

    @property
    def samples(self) -> int:
        """0 unless the batch is complete."""
        return len(self.gradient) if self.gradient is not None and self.calls == 1 else 0

    def feedback(self) -> Feedback:
        assert self.logits is not None, "it is complete"
        assert self.gradient is not None, "it is complete"
        return make_feedback(self.logits, self.gradient)

    def features(self, layer: nn.Linear) -> list[Tensor]:
        """Call the module again, and return the inputs of each call of the layer."""
        devices = iter(self.devices)
        args, kwargs = map_tensors(self.arguments, lambda kept: kept.to(next(devices), copy=True))
        found: list[Tensor] = []
        dtype = self.autocast
        with (
            torch.autocast(layer.weight.device.type, dtype, enabled=dtype is not None),
            on_each_call(layer, lambda inputs, _: found.append(inputs)),
        ):
            self.module(*args, **kwargs)
        return found


class KeptBatches:
    """The latest batches that were kept of one model, which calls `layer` last.

    Only a module with all `shared` parameters counts, because its inputs can't depend on them.

    Attributes:
        obstacle: Why no batches are kept any longer, if so.
        is_regression: See `RefitSource`.
        step_samples: The number of samples in the latest step that was kept.
    """

    def __init__(self, model: nn.Module, layer: nn.Linear, shared: Collection[str]) -> None:
        self.obstacle = RefitObstacle.NONE
        self.is_regression = False
        self.step_samples = 0
        self._layer = layer
        needed = {id(value) for name, value in parameters_of(model).items() if name in shared}
        modules = unwrapped(model).modules()
        self._around = [each for each in modules if needed <= set(map(id, each.parameters()))]
        model_bytes = sum(value.nbytes for value in model.parameters())
        self._bytes_max = min(BYTES_MAX, max(BYTES_MIN, MODEL_SIZES_MAX * model_bytes))
        self._batches: deque[_Batch] = deque()
        self._samples = 0
        self._bytes = 0
        self._new: list[_Batch] = []  # Of this step.
        self._watched: list[nn.Module] = []
        self._is_on = False
        self._is_in_call = False
        self._has_checked_loss = False
        self._failed_steps = 0
        self._fresh = 0  # The samples since the last pause.
        self._paused_steps = 0  # That are left.

    def after_step(self) -> None:
        """Keep the batches of the step that has ended, and decide whether to watch the next."""
        if self._paused_steps:
            self._paused_steps -= 1
        elif self._is_on:
            try:
                self._keep([batch for batch in self._new if batch.samples])
            except RuntimeError:  # The tensors were inside `vmap`.
                self._give_up(RefitObstacle.NO_INPUTS)
        self._new = []
        if self._paused_steps or self.obstacle is not RefitObstacle.NONE:
            self.pause()
        elif not self._is_on:
            self._is_on = True
            for module in self._around:
                if getattr(module, _CALL) is None:
                    self._watched.append(module)
                    methods = zip(_METHODS, (self._call, _plain_state, _plain_replica), strict=True)
                    vars(module).update({name: partial(each, module) for name, each in methods})

    def pause(self) -> None:
        """Leave the model alone until the next step."""
        for module in self._watched:
            _remove_methods(vars(module))
        self._watched = []
        self._is_on = False

    def observe(self, count: int, *, records: int) -> list[Observation]:
        """Run the latest batches again, with the weights and the mode that the model has now.

        They cover at most one pass over the `records`, if that number is known. An augmented record
        would otherwise count as several.
        """
        if self._layer.weight.device.type != "cpu":
            torch.accelerator.synchronize(self._layer.weight.device)  # For the copies.
        observed = []
        samples = 0
        for batch in reversed(self._batches):
            if samples >= count or 0 < records < samples + batch.samples:
                break
            found = batch.features(self._layer)
            if len(found) != 1 or found[0].shape[:-1] != (batch.samples,):
                self._give_up(RefitObstacle.NO_INPUTS)  # The model differs in evaluation mode.
                return []
            observed.append(Observation(to_array(found[0]), batch.feedback()))
            samples += batch.samples
        return observed

    def _keep(self, batches: Sequence[_Batch]) -> None:
        if not batches:
            self._failed_steps += not self._batches
            if self._failed_steps >= FAILED_STEPS_MAX:
                self._give_up(RefitObstacle.NO_INPUTS)
            return
        self.step_samples = sum(batch.samples for batch in batches)
        self._batches += batches
        self._samples += self.step_samples
        self._fresh += self.step_samples
        self._bytes += sum(batch.size for batch in batches)
        while self._batches and (self._samples > SAMPLES_MAX or self._bytes > self._bytes_max):
            if len(self._batches) == 1 and self._bytes <= self._bytes_max:
                break
            oldest = self._batches.popleft()
            self._samples -= oldest.samples
            self._bytes -= oldest.size
        if self._fresh > self._samples:  # All batches are fresh.
            self._fresh = 0
            self._paused_steps = PAUSE_SAMPLES // self.step_samples
        if self._samples >= LOSS_CHECK_SAMPLES and not self._has_checked_loss:
            self._has_checked_loss = True
            feedback = [batch.feedback() for batch in self._batches]
            if is_other_loss(feedback):
                self.is_regression = is_regression(feedback)
                self._give_up(RefitObstacle.OTHER_LOSS)

    def _give_up(self, obstacle: RefitObstacle) -> None:
        self.obstacle = obstacle
        self._batches = deque()
        self._samples = 0

    def _call(self, module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        call = module._call_impl
        if torch.compiler.is_compiling() or self._is_in_call or not _is_training(self._layer):
            return call(*args, **kwargs)  # type: ignore[no-untyped-call]
        self._is_in_call = True
        try:
            if (batch := self._copy(module, args, kwargs)) is None:
                return call(*args, **kwargs)  # type: ignore[no-untyped-call]
            self._new.append(batch)
            with on_each_call(self._layer, partial(_quietly, batch.on_layer)):
                return call(*args, **kwargs)  # type: ignore[no-untyped-call]
        finally:
            self._is_in_call = False

    def _copy(
        self, module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> _Batch | None:
        tensors: list[Tensor] = []
        room = self._bytes_max - sum(batch.size for batch in self._new)
        with suppress(Exception):  # A tensor may be of any kind, or inside `vmap`.
            if not _collect_inputs((args, kwargs), tensors):
                return None
            if (size := sum(tensor.nbytes for tensor in tensors)) > room:
                return None
            device = self._layer.weight.device.type
            is_cast = torch.is_autocast_enabled(device)
            return _Batch(
                module=module,
                arguments=map_tensors((args, kwargs), _copy_to_cpu),
                devices=[tensor.device for tensor in tensors],
                size=size,
                autocast=torch.get_autocast_dtype(device) if is_cast else None,
            )
        return None


def _remove_methods(attributes: dict[str, Any]) -> dict[str, Any]:
    """Remove what `KeptBatches` has added. `Module.compile` may have replaced the call since."""
    for name in _METHODS:
        if isinstance(attributes.get(name), partial):
            del attributes[name]
    return attributes


def _plain_state(module: nn.Module) -> object:
    state = type(module).__getstate__(module)  # type: ignore[no-untyped-call]
    return _remove_methods(dict(state)) if isinstance(state, dict) else state


def _plain_replica(module: nn.Module) -> nn.Module:
    replica: nn.Module = type(module)._replicate_for_data_parallel(module)  # type: ignore[no-untyped-call]
    _remove_methods(vars(replica))
    return replica


def _is_training(layer: nn.Linear) -> bool:
    """A copy that a CUDA graph has captured would be overwritten by each replay."""
    is_captured = layer.weight.is_cuda and torch.cuda.is_current_stream_capturing()
    return layer.training and torch.is_grad_enabled() and not is_captured


def _collect_inputs(value: object, tensors: list[Tensor]) -> bool:
    """Add the tensors in `value`. Return False if it can't be copied, or depends on parameters."""
    match value:
        case Tensor():
            tensors.append(value)
            return value.grad_fn is None
        case dict():
            return all(_collect_inputs(part, tensors) for part in value.values())
        case tuple() | list():
            return all(_collect_inputs(part, tensors) for part in value)
    return value is None or isinstance(value, int | float | str | bytes)


def _copy_to_cpu(tensor: Tensor) -> Tensor:
    return tensor.detach().to("cpu", copy=True, non_blocking=tensor.is_cuda)


def _quietly(receive: Callable[[Tensor, Tensor], None], inputs: Tensor, outputs: Tensor) -> None:
    with suppress(Exception):
        receive(inputs, outputs)
