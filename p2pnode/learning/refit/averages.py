"""Find the moving averages that training changes outside the optimizer, and pool them.

These are buffers such as a running mean or a codebook, and frozen parameters such as an average of
the weights. No update covers them, so the first exchange of a refit takes their mean.

A tensor counts if a step changes most of it, and only a little. That leaves out a queue and a copy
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
from p2pnode.protocols.api.refit import AVERAGES, LAYER_VALUES_MAX, WITH_AVERAGES, FittedLayer
from p2pnode.protocols.encoding.frozen import FrozenWatch, sample_of
from p2pnode.protocols.encoding.tensors import (
    FLOATS,
    Model,
    State,
    buffers_of,
    is_sharded,
    named_tensors,
)
from p2pnode.protocols.refit.sums import VALUE_MAX, Floats, Sums

VALUES_MAX = LAYER_VALUES_MAX // 2  # The result also holds a layer.
CHANGED_FRACTION_MIN = 0.5
# Relative to the values. A new batch changes them by about 1, and a momentum of 0.1 by up to 0.45.
CHANGE_MAX = 0.6
SETTLING_STEPS = 8  # An average changes as fast as a queue while it leaves its initial value.
SAMPLED_ROWS = 64
SAMPLED_COLUMNS = 32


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
        self._reported: set[str] = set()
        self.names: list[str] = []

    def take_unreported(self, *, is_pooled: bool) -> set[str]:
        """Return each tensor once that training changes, but that stays with each member.

        Args:
            is_pooled: False if this member pools no averages either.
        """
        if is_pooled and self._steps < SETTLING_STEPS:
            return set()
        names = self._is_average.keys() - self._reported - set(self.names if is_pooled else ())
        self._reported |= names
        return names

    def after_step(self, optimizer: torch.optim.Optimizer | None = None) -> None:
        """Look only before and after steps 2, 4, 8 and so on, because that waits for a GPU."""
        self._steps += 1
        if not self._candidates or 1 not in (
            self._steps.bit_count(),
            (self._steps + 1).bit_count(),
        ):
            return
        self._frozen = self._frozen or FrozenWatch(self._model)
        live = self._live()
        frozen = self._frozen.changed().intersection(self._candidates)
        local = {name for name in frozen if is_sharded(live[name]) or not self._pools_frozen}
        self._is_average |= dict.fromkeys(local, False)
        before = self._samples
        watched = [name for name in (*self._buffer_names, *frozen - local) if name in live]
        self._samples = {name: _sample_rows(live[name]) for name in watched}
        for name, now in self._samples.items():
            # A cast to another precision is no change.
            if name in before and not torch.equal(now, before[name].to(now.dtype)):
                self._judge(name, before[name].float(), now.float())
        names = sorted(name for name in watched if self._is_average.get(name))
        self.names = names if sum(live[name].numel() for name in names) <= VALUES_MAX else []

    def _judge(self, name: str, before: Tensor, now: Tensor) -> None:
        """Several steps count only for a tensor that single steps don't change."""
        if self._steps.bit_count() == 1:
            self._changed_by_one_step.add(name)
        elif name in self._changed_by_one_step:
            return
        was_average = self._is_average.get(name, False) and self._steps > SETTLING_STEPS
        self._is_average[name] = was_average or _is_average_step(before, now)

    def _live(self) -> State:
        return dict(named_tensors(self._model))

    # The exchange

    @property
    def id(self) -> bytes:
        """The `FitPoll.layer` of a refit that begins by pooling these averages."""
        return AVERAGES + zlib.crc32(repr(self.names).encode()).to_bytes(4)

    def measure(self, weight: int) -> bytes:
        """Return this member's sums. They are empty without a weight, or if one is not finite."""
        nothing = np.zeros(0, np.float32)
        values = weight * self._flatten(self.read({}))
        is_usable = weight > 0 and bool((np.abs(values) < VALUE_MAX).all())
        return Sums(values if is_usable else nothing, nothing).pack()

    def mean(self, totals: bytes) -> State:
        """Return the pooled averages, or raise `ValueError`."""
        sums = Sums.unpack(totals).exact
        weight = sums[len(sums) - len(self._candidates) :].max(initial=0.0)
        if weight < 1:
            raise ValueError("no member has a weight")
        return self._unflatten(sums / weight)[1]

    def read(self, model: Model) -> State:
        """Return the averages that `model` has, and for the others this member's own."""
        live = self._live()
        return {name: model[name] if name in model else live[name] for name in self.names}

    def add_to(self, layer: FittedLayer, averages: State) -> FittedLayer:
        """Append the averages to a result, if it has room for them."""
        values = layer.values + self._flatten(averages).astype("<f4").tobytes()
        if len(values) > 4 * LAYER_VALUES_MAX:
            return layer
        return replace(layer, weight=WITH_AVERAGES + layer.weight, values=values)

    def take_from(self, layer: FittedLayer) -> tuple[FittedLayer, State]:
        """Undo `add_to`. A result that doesn't fit this model gives nothing."""
        if not layer.weight.startswith(WITH_AVERAGES):
            return layer, State()
        try:
            rest, averages = self._unflatten(np.frombuffer(layer.values, "<f4"))
        except ValueError:
            return FittedLayer(), State()
        weight = layer.weight.removeprefix(WITH_AVERAGES)
        return replace(layer, weight=weight, values=rest.tobytes()), averages

    def _flatten(self, averages: State) -> Floats:
        """Return the values, and then a flag for each tensor that could be an average."""
        flags = np.array([name in averages for name in self._candidates], np.float32)
        return np.concatenate(
            [*map(to_array, map(averages.__getitem__, sorted(averages))), flags], axis=None
        )

    def _unflatten(self, values: Floats) -> tuple[Floats, State]:
        """Undo `_flatten`, and also return what precedes its result. Raises `ValueError`."""
        live = self._live()
        end = len(values) - len(self._candidates)
        flags = zip(self._candidates, values[max(0, end) :], strict=True)
        names = [name for name, flag in flags if flag]
        sizes = [live[name].numel() for name in names if name in live]
        if len(sizes) < len(names) or sum(sizes) > end:
            raise ValueError("the values don't fit the averages")
        start = end - sum(sizes)
        parts = torch.split(torch.from_numpy(values[start:end].astype(np.float32)), sizes)
        pairs = zip(names, parts, strict=True)
        return values[:start], {name: part.view(live[name].shape) for name, part in pairs}


def _sample_rows(value: Tensor) -> Tensor:
    """Return a small copy on the CPU, which is a matrix if the tensor has rows."""
    value = value.detach().squeeze()
    if value.dim() < 2:
        return sample_of(value).nan_to_num(0.0, 0.0, 0.0)
    matrix = value.flatten(1)
    rows, columns = matrix.shape
    sample = matrix[:: rows // SAMPLED_ROWS + 1, :: columns // SAMPLED_COLUMNS + 1]
    return sample.cpu().nan_to_num(0.0, 0.0, 0.0)


def _is_average_step(before: Tensor, now: Tensor) -> bool:
    if before.shape != now.shape or torch.equal(now, now.round()):
        return False
    if (now != before).sum() < CHANGED_FRACTION_MIN * now.count_nonzero():
        return False
    # The rows of a batch may be far from 0, but not from each other.
    spread = now - now.mean(0) if now.dim() > 1 else now
    return now.numel() == 1 or bool((now - before).norm() <= CHANGE_MAX * spread.norm())
