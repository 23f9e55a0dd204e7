"""Name the tensors that training changes, but that updates don't cover.

These are buffers, such as a codebook that follows a moving average, and frozen parameters, such as
the running statistics of Keras. They drift apart between members.
"""

from collections.abc import Callable, Collection

import torch
from torch import nn

from p2pnode.notices import notify
from p2pnode.protocols.encoding.frozen import sample_of
from p2pnode.protocols.encoding.tensors import FLOATS, State, buffers_of, list_names, named_tensors


class BufferWatch:
    """Reports each changing tensor once. Counters, and caches that `state_dict` omits, don't count.

    Args:
        model: The model that the loop trains.
        names: The buffers that peers receive only with the initial weights.
        find_changed_frozen: Returns the names of the frozen parameters that have changed.
        copies: The frozen parameters that began as copies of trained ones, as in a target network.
            They are meant to change, and get no warning.
    """

    def __init__(
        self,
        model: nn.Module,
        names: Collection[str],
        *,
        find_changed_frozen: Callable[[], frozenset[str]],
        copies: Collection[str],
    ) -> None:
        self._find_changed_frozen = find_changed_frozen
        self._copies = frozenset(copies)
        self._reported_frozen: frozenset[str] = frozenset()
        self._model = model
        self._names = {name for name, _ in named_tensors(model) if name in names}
        self._samples = State()
        self._steps = 0

    def on_step(self) -> None:
        """Compare samples after steps 1, 2, 4, 8 and so on, because that waits for the GPU."""
        self._steps += 1
        if self._steps.bit_count() == 1:
            self._check_buffers()
            self._check_frozen()

    def _check_frozen(self) -> None:
        changed = self._find_changed_frozen() - self._reported_frozen
        self._reported_frozen |= changed
        if others := changed - self._copies:
            notify(
                f"warning: these frozen parameters change during training, but are not shared: "
                f"{list_names(others)}",
                "to end with one model at all sites, pool them with swarm.mean()",
            )
        if copies := changed & self._copies:
            notify(f"each member keeps its own values of the frozen copies {list_names(copies)}")

    def _check_buffers(self) -> None:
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
                f"these buffers change during training, but are not shared: {list_names(changed)}",
                "to share a buffer, make it a parameter",
            )
