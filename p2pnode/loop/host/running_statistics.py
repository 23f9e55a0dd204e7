"""Recompute the running statistics of a training loop's model, such as BatchNorm's.

Running statistics are valid only for the weights that produced them, and peers never receive them.
With the loop's own statistics, the shared model of a young CNN reached 54% instead of 74%.

Unlike a task's model (`tasks/running_statistics.py`), a loop's model is still the user's, and may
be part of a distributed job. So the whole model runs in evaluation mode, and only the calls of
torch's normalization functions are changed. No layer's momentum is touched, and `SyncBatchNorm`
does not wait for other ranks.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.nn.modules.batchnorm import _NormBase
from torch.overrides import TorchFunctionMode

from p2pnode.errors import first_line
from p2pnode.loop.host.random_state import keeping_random_state
from p2pnode.loop.host.recent_inputs import RecentInputs, RecordedCall, unwrapped
from p2pnode.notices import notify
from p2pnode.protocols.encoding import tensors
from p2pnode.protocols.encoding.tensors import State
from p2pnode.protocols.spsa.parameters import keeping_memory
from p2pnode.tasks.samples import map_tensors

# A trained layer counts as frozen after this many steps in evaluation mode. Fewer may be due to an
# evaluation, or to the turns of a GAN. Not tuned.
FROZEN_STEPS = 8
# The argument that makes each function use the statistics of its input.
_USES_INPUT_STATISTICS: dict[Callable[..., Any], str] = {
    functional.batch_norm: "training",
    functional.instance_norm: "use_input_stats",
}
_NO_INPUTS = "no training inputs of its normalization layers have been recorded"
_NEEDS_ALL_RANKS = "its forward pass needs all ranks"


class BatchStatistics(TorchFunctionMode):
    """Makes `layers` normalize with each batch's statistics, as in training, in this thread.

    The layers must be in evaluation mode. Their buffers do not change.

    Attributes:
        measured: The values that the batches gave for each buffer, by the buffer's `id`.
    """

    def __init__(self, layers: Iterable[nn.Module]) -> None:
        super().__init__()
        self.measured: dict[int, list[Tensor]] = defaultdict(list)
        self._means = {id(layer.running_mean) for layer in layers}

    def __torch_function__(
        self, function: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        if (getattr(function, "__module__", None) or "").startswith("torch.distributed"):
            raise RuntimeError(_NEEDS_ALL_RANKS)  # The other ranks would never join this call.
        if function not in _USES_INPUT_STATISTICS:
            return function(*args, **kwargs)
        arguments = dict(zip(("input", "running_mean", "running_var"), args, strict=False)) | kwargs
        if id(arguments["running_mean"]) not in self._means:
            return function(*args, **kwargs)

        buffers = {name: arguments[name] for name in ("running_mean", "running_var")}
        fresh = {name: torch.zeros_like(buffer) for name, buffer in buffers.items()}
        settings = {_USES_INPUT_STATISTICS[function]: True, "momentum": 1.0}
        outputs = function(**(arguments | fresh | settings))
        for name, buffer in buffers.items():
            self.measured[id(buffer)].append(fresh[name])
        return outputs


class RunningStatistics:
    """Measures the running statistics of `model` on its recent training inputs.

    Only the loop's thread may use it, and never inside a forward pass. It makes no collective call.

    Args:
        model: The model that the loop trains.

    Attributes:
        inputs: The recent training inputs.
    """

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._layers = _layers_with_statistics(model)
        self._needs_all_ranks = bool(self._layers) and _needs_all_ranks(model)
        self.inputs = RecentInputs(model, [] if self._needs_all_ranks else self._layers)
        self._trained = {layer for layer in self._layers if layer.training}
        self._steps = 0
        self._trained_at: dict[nn.Module, int] = {}  # The last step in training mode.
        self._has_notified = False

    def after_step(self) -> None:
        """Note which layers the loop trains. The others are frozen, and keep their statistics."""
        self._trained = {layer for layer in self._layers if layer.training}
        self._steps += 1
        self._trained_at |= dict.fromkeys(self._trained, self._steps)
        self.inputs.after_step()

    def live(self) -> State:
        """Return the means and variances themselves, not copies, by name."""
        ids = {id(value) for layer in self._layers for value in _statistics_of(layer)}
        return {
            name: value
            for name, value in tensors.buffers_of(self._model).items()
            if id(value) in ids
        }

    def measure(self) -> State:
        """Return the statistics that the model's current weights have. The model is unchanged.

        Statistics that cannot be measured are left out, which is reported once.
        """
        self.inputs.remove_hooks()
        calls = self._calls_to_replay()
        if any(map(_is_scripted_batch_norm, self._model.modules())):
            self._notify("it is scripted")
        covered = {layer for call in calls for layer in call.module.modules()}
        if not self._trained <= covered:
            self._notify(_NEEDS_ALL_RANKS if self._needs_all_ranks else _NO_INPUTS)
        if not calls:
            return {}

        measured: dict[int, list[Tensor]] = defaultdict(list)
        failure = "no batch gave finite values"
        with _isolated(self._model):
            for call in calls:
                try:
                    for buffer_id, values in _replay(call).items():
                        measured[buffer_id] += values
                except Exception as error:  # The other batches may still be usable.
                    failure = f"{type(error).__name__}: {first_line(error)}"
        if not measured:
            self._notify(failure)
        return {
            name: torch.stack(measured[id(buffer)]).float().mean(0).to(buffer.dtype)
            for name, buffer in self.live().items()
            if id(buffer) in measured
        }

    def using_batch_statistics(self, twin: nn.Module) -> AbstractContextManager[object]:
        """Return a context in which `twin`, a copy of the model, normalizes as training does."""
        pairs = zip(_layers_with_statistics(twin), self._layers, strict=False)
        layers = [layer for layer, original in pairs if original in self._trained]
        return BatchStatistics(layers) if layers else nullcontext()

    def _calls_to_replay(self) -> list[RecordedCall]:
        """Return the recorded calls, without the layers that the loop has frozen since."""
        frozen = {
            layer for layer, step in self._trained_at.items() if self._steps - step >= FROZEN_STEPS
        }
        calls = (
            replace(call, training=tuple(layer for layer in call.training if layer not in frozen))
            for call in self.inputs.calls
        )
        return [call for call in calls if call.training]

    def _notify(self, reason: str) -> None:
        if not self._has_notified:
            self._has_notified = True
            notify(
                f"could not recompute the shared model's running statistics ({reason}), so it "
                "keeps your loop's; run torch.optim.swa_utils.update_bn before you evaluate it"
            )


def _layers_with_statistics(model: nn.Module) -> list[_NormBase]:
    return [
        layer
        for layer in model.modules()
        if isinstance(layer, _NormBase) and layer.running_mean is not None
    ]


def _is_scripted_batch_norm(module: nn.Module) -> bool:
    is_scripted = isinstance(module, torch.jit.ScriptModule)
    return is_scripted and module.training and "running_mean" in module._buffers


def _statistics_of(layer: _NormBase) -> tuple[Tensor | None, Tensor | None]:
    return layer.running_mean, layer.running_var


def _needs_all_ranks(model: nn.Module) -> bool:
    return any(
        isinstance(module, nn.parallel.DistributedDataParallel)
        or type(module).__module__.startswith("torch.distributed.fsdp")
        for module in unwrapped(model).modules()
    )


def _replay(call: RecordedCall) -> dict[int, list[Tensor]]:
    """Repeat a forward pass. Return `BatchStatistics.measured`, or nothing if it is not finite."""
    module = unwrapped(call.module)
    device = next(call.training[0].buffers()).device
    # A parallel wrapper would have moved the inputs.
    moves_inputs = any(isinstance(part, tensors.WRAPPERS) for part in call.module.modules())
    # A forward pass may change its inputs in place.
    args, kwargs = map_tensors(
        call.inputs, lambda value: value.to(device if moves_inputs else value.device, copy=True)
    )
    autocast = torch.autocast(
        device.type, call.autocast, enabled=call.autocast is not None, cache_enabled=False
    )
    statistics = BatchStatistics(call.training)
    with autocast, statistics:
        module(*args, **kwargs)
    values = [value for batch in statistics.measured.values() for value in batch]
    return statistics.measured if values and torch.cat(values).isfinite().all() else {}


@contextmanager
def _isolated(model: nn.Module) -> Iterator[None]:
    """Run `model` uncompiled in evaluation mode, then restore its flags and the random state."""
    flags = [(module, module.training) for module in model.modules()]
    try:
        for module, _ in flags:
            module.training = False  # Not `eval()`, in which some layers rewrite their weights.
        with keeping_random_state(model), keeping_memory(model), torch.no_grad(), _uncompiled():
            yield
    finally:
        for module, was_training in flags:
            module.training = was_training


def _uncompiled() -> AbstractContextManager[object]:
    """Keep compiled parts of a model from being compiled again. This needs torch 2.6."""
    set_stance = getattr(torch.compiler, "set_stance", None)
    return nullcontext() if set_stance is None else set_stance("force_eager")
