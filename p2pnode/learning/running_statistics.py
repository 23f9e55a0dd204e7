"""A model's running statistics, such as BatchNorm's: read them, load the pooled ones, and freeze.

`protocols.records.running_statistics` pools them, and decides when they are frozen. A frozen layer
stays in evaluation mode, whatever the script does with its model. It then no longer damps a step
that overshoots, so gradients are clipped.
"""

from collections.abc import Callable, Collection, Sequence
from functools import partial
from itertools import groupby

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _NormBase

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.learning.files.checkpoint_file import CheckpointFile
from p2pnode.learning.files.packing import Json, Tensors
from p2pnode.protocols.api.jobs import PooledStatistics
from p2pnode.protocols.encoding.streamed import StreamedModel, sources_of
from p2pnode.protocols.encoding.tensors import Model, State, buffers_of
from p2pnode.protocols.records.running_statistics import CHANNELS_MAX

# Relative to the usual norm. Without clipping, a run at a constant rate can diverge.
CLIP_FACTOR = 2.0
USUAL_NORM_STEPS = 10
# The usual norm can rise with the clipped gradients. It is tiny at a member that had fitted its
# own data, and later members or new data need more.
CLIPPED_NORM_STEPS = 50
_CHECKPOINT_KEY = "pooled_statistics"


class RunningStatistics:
    """The running statistics that `model` shares. Only the thread that trains it may change it.

    Args:
        model: The model.
        names: The buffers that members share. Other layers keep their own statistics.

    Attributes:
        names: The names of the means and variances.
        channels: Their number of channels.
        pooled: The shared model's statistics.

    Raises:
        ConfigError: There are too many channels.
    """

    def __init__(self, model: nn.Module, names: Collection[str]) -> None:
        self.pooled = PooledStatistics()
        self._model = model
        self._mean_names = sorted(name for name in _layers_of(model) if name in names)
        self.channels = sum(len(mean) for mean, _ in self._buffers())
        ids = {id(value) for pair in self._buffers() for value in pair}
        self.names = {name for name, value in buffers_of(model).items() if id(value) in ids}
        self._frozen_at = PooledStatistics()
        self._is_measured = False
        self._is_released = False
        self._kept_in_evaluation: set[nn.Module] = set()  # By the script, at the freeze.
        if self.channels > CHANNELS_MAX:
            raise ConfigError(
                f"the model's running statistics have {self.channels:,} channels, but members can "
                f"share {CHANNELS_MAX:,}",
                "pass a function as share that rejects names with 'running_'",
                "use GroupNorm",
                code=ErrorCode.MODEL_EXCEEDS_LIMITS,
                subject="model",
            )

    def receive(self, pooled: PooledStatistics) -> None:
        """Keep new pooled statistics, without changing the model. Any thread may call this."""
        self.pooled = pooled

    @property
    def awaits_freeze(self) -> bool:
        """True if there are shared layers, and steps have not yet used them frozen."""
        return self.channels > 0 and not self._frozen_at.is_frozen

    def pooled_buffers(self) -> State:
        """Return the pooled statistics by name, on the CPU, or nothing if there are none."""
        values = {id(buffer): value for buffer, value in self._unpack(self.pooled)}
        buffers = buffers_of(self._model) if values else {}
        return {name: values[id(each)] for name, each in buffers.items() if id(each) in values}

    def carry_over(self, weights: Model, former: PooledStatistics) -> Model | None:
        """Return weights that compute with `pooled` what `weights` compute with `former`.

        In evaluation mode, a layer is an affine map, so its own weight and bias can make up for
        other statistics. The result is None if a layer doesn't share those.
        """
        before = {id(buffer): value for buffer, value in self._unpack(former)}
        after = {id(buffer): value for buffer, value in self._unpack(self.pooled)}
        if not (before and after):
            return None
        sources = sources_of(weights)
        for name, layer in zip(self._mean_names, self._layers(), strict=True):
            weight, bias = (name.removesuffix("running_mean") + each for each in ("weight", "bias"))
            if weight not in weights or bias not in weights:
                return None
            mean = id(layer.running_mean)
            variance = id(layer.running_var)
            slope = weights[weight].cpu() / (before[variance] + layer.eps).sqrt()
            sources[weight] = slope * (after[variance] + layer.eps).sqrt()
            sources[bias] = weights[bias].cpu() + slope * (after[mean] - before[mean])
        return StreamedModel(sources)

    def save(self, tensors: Tensors) -> dict[str, Json]:
        """Add the pooled values to a checkpoint's tensors, and return its state for them."""
        if values := self.pooled.values:
            tensors[_CHECKPOINT_KEY] = torch.frombuffer(bytearray(values), dtype=torch.uint8)
        return {_CHECKPOINT_KEY: bool(values)}

    def load(self, pooled: PooledStatistics) -> bool:
        """Copy statistics into the model. Return False if there are none."""
        pairs = self._unpack(pooled)
        for buffer, value in pairs:
            buffer.data.copy_(value)  # The script may hold a graph for a backward pass.
        return bool(pairs)

    def follow(self, pooled: PooledStatistics) -> None:
        """Freeze the layers at `pooled`, if it asks for that.

        Call this regularly, because a script may replace layers, and Lightning sets their flags.
        """
        if self._is_released or not pooled.is_frozen:
            return
        if pooled != self._frozen_at:
            self._frozen_at = pooled
            self.load(pooled)
        for layer in self._layers():
            if not is_frozen(layer):
                if self._model.training and not layer.training:
                    self._kept_in_evaluation.add(layer)
                vars(layer).update(_frozen_methods(layer))
            layer.training = False

    def end_round(self) -> bytes:
        """Return what training has measured, as in `PooledStatistics`, or else nothing."""
        if self._frozen_at.is_frozen:
            self.load(self._frozen_at)  # The script may have loaded a checkpoint.
            return b""
        # A round may end while the model is being evaluated.
        self._is_measured |= any(layer.training for layer in self._layers())
        return self.read() if self._is_measured else b""

    def read(self) -> bytes:
        """Return the model's current values, as in `PooledStatistics`."""
        buffers = self._buffers()
        if not buffers or sum(len(mean) for mean, _ in buffers) != self.channels:
            return b""
        device = buffers[0][0].device
        pairs = [torch.stack(pair, dim=1).to(device, torch.float32) for pair in buffers]
        return torch.cat(pairs).cpu().numpy().astype("<f4").tobytes()

    def release(self) -> None:
        """Return the layers to their ordinary behavior and to the mode of the model, for good."""
        self._is_released = True
        self._frozen_at = PooledStatistics()
        for layer in filter(is_frozen, self._model.modules()):
            for name in _frozen_methods(layer):
                delattr(layer, name)
            layer.training = self._model.training and layer not in self._kept_in_evaluation

    def _layers(self) -> list[_NormBase]:
        """They are looked up each time, because a script may replace them, as for DDP."""
        layers = _layers_of(self._model) if self._mean_names else {}
        return [layers[name] for name in self._mean_names if name in layers]

    def _buffers(self) -> list[tuple[Tensor, Tensor]]:
        return [
            (layer.running_mean, layer.running_var)
            for layer in self._layers()
            if layer.running_mean is not None and layer.running_var is not None
        ]

    def _unpack(self, pooled: PooledStatistics) -> list[tuple[Tensor, Tensor]]:
        """Return each buffer with its value, or nothing if the layers have changed."""
        buffers = self._buffers() if pooled.values else []
        sizes = [len(mean) for mean, _ in buffers]
        if not buffers or sum(sizes) != self.channels:
            return []
        values = torch.from_numpy(np.frombuffer(pooled.values, "<f4").astype(np.float32))
        moments = [
            (buffer, column.contiguous())
            for pair, rows in zip(buffers, torch.split(values.view(-1, 2), sizes), strict=True)
            for buffer, column in zip(pair, rows.unbind(1), strict=True)
        ]
        # Members' own counts would keep their files from being the same.
        counters = (layer.num_batches_tracked for layer in self._layers())
        zero = torch.tensor(0, device="cpu")
        return moments + [(each, zero) for each in counters if each is not None]


def saved_statistics(file: CheckpointFile) -> PooledStatistics:
    """Return what `RunningStatistics.save` has saved. A restarted node serves that at first."""
    if not file.state.get(_CHECKPOINT_KEY):
        return PooledStatistics()
    return PooledStatistics(file.tensor(_CHECKPOINT_KEY).numpy().tobytes())


def is_frozen(layer: nn.Module) -> bool:
    """Return True if `RunningStatistics` keeps `layer` in evaluation mode."""
    return getattr(vars(layer).get("train"), "func", None) is _do_nothing


class GradientClipper:
    """Measures the usual norm of an optimizer's gradients, and later keeps them near it."""

    def __init__(self) -> None:
        self._steps = 0
        self._usual = torch.zeros((), device="cpu")
        self._measured = self._usual  # Before any clipping. The usual norm never falls below it.

    def on_gradients(self, gradients: Sequence[Tensor], norm: Tensor, *, clips: bool) -> None:
        """Process the dense gradients of a step. This needs no result from a GPU.

        Args:
            gradients: At least one.
            norm: Their total norm, without the factor of a `GradScaler`.
            clips: If False, or in the first steps after a restart, they are only measured.
        """
        usual = self._usual.to(norm.device)
        if clips and self._steps >= USUAL_NORM_STEPS:
            factor = (CLIP_FACTOR * usual / norm).clamp(max=1.0).where(usual > 0, 1.0)
            for device, group in groupby(gradients, key=lambda gradient: gradient.device):
                torch._foreach_mul_(list(group), factor.to(device))
            mean = usual.lerp(norm * factor, 1 / CLIPPED_NORM_STEPS)
            self._usual = mean.maximum(self._measured.to(norm.device)).where(norm.isfinite(), usual)
        else:
            self._steps += 1
            mean = usual.lerp(norm, 1 / min(self._steps, USUAL_NORM_STEPS))
            self._measured = mean.where(norm.isfinite(), usual)
            self._usual = self._measured


def _frozen_methods(layer: nn.Module) -> dict[str, Callable[..., object]]:
    """Return the methods that a frozen layer replaces. `swa_utils.update_bn` calls two of them."""
    return {
        "train": partial(_do_nothing, layer),
        "reset_running_stats": partial(_do_nothing, layer),
        "__getstate__": partial(_ordinary_state, layer),
    }


def _do_nothing(layer: nn.Module, mode: bool = True) -> nn.Module:
    return layer


def _ordinary_state(layer: nn.Module) -> dict[str, object]:
    """A copy of the model, or a file that holds it, gets the ordinary methods."""
    state = type(layer).__getstate__(layer)  # type: ignore[no-untyped-call]
    replaced = _frozen_methods(layer)
    return {name: value for name, value in state.items() if name not in replaced}


def _layers_of(model: nn.Module) -> dict[str, _NormBase]:
    """Return the layers that have running statistics, by the first name of their mean."""
    layers = {
        id(layer.running_mean): layer
        for layer in model.modules()
        if isinstance(layer, _NormBase) and layer.running_mean is not None
    }
    buffers = buffers_of(model) if layers else {}
    return {name: layers.pop(id(value)) for name, value in buffers.items() if id(value) in layers}
