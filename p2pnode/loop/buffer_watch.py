"""Name the buffers that training changes, such as a codebook that follows a moving average.

Peers receive buffers only with the initial weights, so these drift apart between members.
"""

from __future__ import annotations

from collections.abc import Collection

import torch
from torch import nn

from p2pnode.notices import notify
from p2pnode.protocols.encoding.frozen import sample_of
from p2pnode.protocols.encoding.tensors import FLOATS, State, buffers_of, list_names, named_tensors


class BufferWatch:
    """Reports each changing buffer once. Counters, and caches that `state_dict` omits, don't count.

    Args:
        model: The model that the loop trains.
        names: The buffers that peers receive only with the initial weights.
    """

    def __init__(self, model: nn.Module, names: Collection[str]) -> None:
        self._model = model
        self._names = {name for name, _ in named_tensors(model) if name in names}
        self._samples = State()
        self._steps = 0

    def on_step(self) -> None:
        """Compare samples after steps 1, 2, 4, 8 and so on, because that waits for the GPU."""
        self._steps += 1
        if not self._names or self._steps.bit_count() != 1:
            return
        before = self._samples
        self._samples = {
            name: sample_of(value).nan_to_num(0.0, 0.0, 0.0)
            for name, value in buffers_of(self._model).items()
            if name in self._names and value.dtype in FLOATS
        }
        changed = {
            name
            for name, now in self._samples.items()
            if name in before and not torch.equal(now, before[name].to(now.dtype))
        }
        if changed:
            self._names -= changed
            notify(
                f"these buffers change during training, but are not shared: {list_names(changed)}; "
                "each member keeps its own values, and only trainable parameters are merged"
            )
