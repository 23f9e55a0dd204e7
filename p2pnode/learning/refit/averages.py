"""Find the moving averages that training changes outside the optimizer, and pool them.

These are buffers such as a running mean or a codebook, and frozen parameters such as an average of
the weights. No update covers them, so the first exchange of a refit takes their mean.

A buffer counts if a step changes most of it, and only a little. That leaves out a queue and a copy
of the last batch, which hold single samples. Counters are left out too.
"""

import zlib
from collections.abc import Collection
from dataclasses import replace

import numpy as np
import torch
from torch import Tensor, nn

from p2pnode.learning.hooks.step_hook import StepHook
from p2pnode.learning.refit.observing import to_array
from p2pnode.protocols.api.refit import AVERAGES, LAYER_VALUES_MAX, FittedLayer
from p2pnode.protocols.encoding.frozen import FrozenWatch, sample_of
from p2pnode.protocols.encoding.tensors import FLOATS, State, buffers_of, named_tensors
from p2pnode.protocols.refit.sums import Floats, Sums

VALUES_MAX = LAYER_VALUES_MAX // 2  # The result also holds a layer.
CHANGED_FRACTION_MIN = 0.5
# Relative to the values. A new batch changes them by about 1, and a momentum of 0.1 by up to 0.45.
CHANGE_MAX = 0.6
SETTLING_STEPS = 8  # An average changes as fast as a queue while it leaves its initial value.
_MARK = "+"  # Before `FittedLayer.weight`, if the values end with averages.


class Averages(StepHook):
    """The moving averages of one model.

    Args:
        model: The model.
        buffer_names: The shared buffers, without the running statistics.
        has_local_layers: If True, frozen parameters stay local, because they may follow those.

    Attributes:
        names: The averages so far, in order. There are none if they are too large.
    """

    def __init__(
        self, model: nn.Module, buffer_names: Collection[str], *, has_local_layers: bool
    ) -> None:
        buffers = buffers_of(model)
        self._model = model
        self._frozen: FrozenWatch | None = None  # From the first step on. A start loads some.
        self._pools_frozen = not has_local_layers
        self._buffer_names = [
            name
            for name, _ in named_tensors(model)
            if name in buffer_names and name in buffers and buffers[name].dtype in FLOATS
        ]
        self._candidates = sorted([*self._buffer_names, *FrozenWatch(model).names])
        self._steps = 0
        self._samples = State()
        self._is_average: dict[str, bool] = {}  # For each tensor that has changed.
        self._changed_by_one_step: set[str] = set()
        self.names: list[str] = []

    @property
    def is_settled(self) -> bool:
        """True once `unpooled` is worth reporting."""
        return self._steps >= SETTLING_STEPS

    @property
    def unpooled(self) -> set[str]:
        """The tensors that training changes, but that stay with each member."""
        return self._is_average.keys() - self.names

    def after_step(self, optimizer: torch.optim.Optimizer | None = None) -> None:
        """Look only before and after steps 2, 4, 8 and so on, because that waits for a GPU."""
        self._steps += 1
        if not self._candidates or 1 not in (
            self._steps.bit_count(),
            (self._steps + 1).bit_count(),
        ):
            return
        self._frozen = self._frozen or FrozenWatch(self._model)
        self._is_average |= dict.fromkeys(self._frozen.changed(), self._pools_frozen)
        buffers = buffers_of(self._model)
        before = self._samples
        self._samples = {
            name: sample_of(buffers[name]).nan_to_num(0.0, 0.0, 0.0)
            for name in self._buffer_names
            if name in buffers
        }
        for name, now in self._samples.items():
            # A cast to another precision is no change.
            if name in before and not torch.equal(now, before[name].to(now.dtype)):
                self._judge(name, before[name].float(), now.float())
        names = sorted(name for name, is_average in self._is_average.items() if is_average)
        live = self._live()
        self.names = names if sum(live[name].numel() for name in names) <= VALUES_MAX else []

    def _judge(self, name: str, before: Tensor, now: Tensor) -> None:
        """Several steps count only for a buffer that single steps don't change."""
        if self._steps.bit_count() == 1:
            self._changed_by_one_step.add(name)
        elif name in self._changed_by_one_step:
            return
        if before.shape != now.shape or torch.equal(now, now.round()):
            self._is_average[name] = False
            return
        is_dense = (now != before).sum() >= CHANGED_FRACTION_MIN * now.count_nonzero()
        is_smooth = (now - before).norm() <= CHANGE_MAX * max(now.norm(), before.norm())
        is_small = now.numel() == 1  # Its change is too noisy to judge, and it holds no sample.
        self._is_average[name] = bool(is_dense and (is_smooth or is_small))

    def _live(self) -> State:
        return dict(named_tensors(self._model))

    # The exchange

    @property
    def id(self) -> bytes:
        """The `FitPoll.layer` of a refit that begins by pooling these averages."""
        return AVERAGES + zlib.crc32(repr(self.names).encode()).to_bytes(4)

    def measure(self, weight: int) -> bytes:
        """Return this member's sums, or nothing if a value is not finite."""
        live = self._live()
        values = np.concatenate([[1], *(to_array(live[name]) for name in self.names)], axis=None)
        packed = Sums((weight * values).astype(np.float32), np.zeros(0, np.float32)).pack()
        try:
            Sums.unpack(packed)
        except ValueError:
            return b""
        return packed

    def mean(self, totals: bytes) -> State:
        """Return the pooled averages, or raise `ValueError`."""
        sums = Sums.unpack(totals).exact
        if not (len(sums) and sums[0] >= 1):
            raise ValueError("no member has a weight")
        return self._split(sums[1:] / sums[0], self.names)

    def add_to(self, layer: FittedLayer, averages: State) -> FittedLayer:
        """Append the values, and a flag for each tensor that could be an average."""
        flags = np.array([name in averages for name in self._candidates], np.float32)
        parts = [*(averages[name].numpy() for name in sorted(averages)), flags]
        values = layer.values + np.concatenate(parts, axis=None, dtype="<f4").tobytes()
        if len(values) > 4 * LAYER_VALUES_MAX:
            return layer
        return replace(layer, weight=_MARK + layer.weight, values=values)

    def take_from(self, layer: FittedLayer) -> tuple[FittedLayer, State]:
        """Undo `add_to`. A result that doesn't fit this model gives nothing."""
        if not layer.weight.startswith(_MARK):
            return layer, State()
        values = np.frombuffer(layer.values, "<f4")
        end = len(values) - len(self._candidates)
        try:
            flags = zip(self._candidates, values[max(0, end) :], strict=True)
            names = [name for name, flag in flags if flag]
            live = self._live()
            start = end - sum(live[name].numel() for name in names if name in live)
            averages = self._split(values[max(0, start) : end], names)
        except ValueError:
            return FittedLayer(), State()
        weight = layer.weight.removeprefix(_MARK)
        return replace(layer, weight=weight, values=values[:start].tobytes()), averages

    def _split(self, values: Floats, names: list[str]) -> State:
        live = self._live()
        sizes = [live[name].numel() for name in names if name in live]
        if len(sizes) < len(names) or sum(sizes) != len(values):
            raise ValueError("the values don't fit the averages")
        parts = torch.split(torch.from_numpy(values.astype(np.float32)), sizes)
        return {name: part.view(live[name].shape) for name, part in zip(names, parts, strict=True)}
