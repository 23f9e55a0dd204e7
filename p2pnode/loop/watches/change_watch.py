"""Detect a training loop whose steps do not change the model that has joined the swarm.

The weights are compared between the end of one `Swarm.step` and the start of the next, so peers'
updates don't count as a change. A watch ends at the first change, which is normally after one step.
"""

from collections.abc import Collection, Iterable
from typing import Any

import torch
from torch import Tensor, nn

from p2pnode.errors import with_hints
from p2pnode.notices import notify
from p2pnode.protocols.encoding.tensors import is_sharded, parameters_of, read_numbers

# More steps than a loss scaler skips, or than a loop accumulates gradients for.
UNCHANGED_STEPS_MAX = 100
UNCHANGED_STEPS_MIN = 10  # A plan of at most this many steps gets no warning.
WATCH_INTERVAL_STEPS = 500  # A watch reads all weights twice, and waits for the GPU.

MODEL_UNCHANGED = with_hints(
    "warning: your steps don't change the model that was passed to join(), so peers learn "
    "nothing from this loop",
    "train that model and not a copy, and check that the optimizer holds its parameters and has "
    "a learning rate above 0",
)


class ChangeWatch:
    """Warns once if the parameters `names` of `model` stay the same for many steps.

    It makes no collective calls, and sends nothing to the node.
    """

    def __init__(self, model: nn.Module, names: Collection[str], *, plan: int = 0) -> None:
        self._steps = 0
        self._unchanged_steps_max = UNCHANGED_STEPS_MAX
        if UNCHANGED_STEPS_MIN < plan <= UNCHANGED_STEPS_MAX:
            self._unchanged_steps_max = plan - 1
        self._model = model
        self._names = names
        self._checksums: list[float] | None = None  # None between two watches.
        self._unchanged_steps = 0
        self._has_warned = False

    def before_exchange(self) -> None:
        """Count a step, and check whether it has changed the model."""
        self._steps += 1
        if self._checksums is None:
            return
        if self._compute_checksums() != self._checksums:
            self._unchanged_steps = 0
            self._unchanged_steps_max = UNCHANGED_STEPS_MAX  # A few large steps may converge.
            return
        self._unchanged_steps += 1
        if self._unchanged_steps == self._unchanged_steps_max and not self._has_warned:
            self._has_warned = True
            notify(MODEL_UNCHANGED)

    def after_exchange(self) -> None:
        """Remember the weights from which the next step starts, if that step is watched."""
        is_undecided = self._unchanged_steps > 0 and not self._has_warned
        is_watched = is_undecided or self._steps % WATCH_INTERVAL_STEPS <= 1
        self._checksums = self._compute_checksums() if is_watched else None

    def _compute_checksums(self) -> list[float]:
        parameters = parameters_of(self._model).items()
        return compute_checksums(value for name, value in parameters if name in self._names)


def compute_checksums(parameters: Iterable[Tensor]) -> list[float]:
    """Return 16 bits for this rank's part of each parameter. This waits for a GPU once."""
    return read_numbers([_checksum(value) for value in parameters])


def _checksum(parameter: Tensor) -> Tensor:
    """Sum the bits as integers. A sum of the values would round small changes away."""
    value: Any = parameter.detach()
    if is_sharded(value):
        value = value.to_local()
    if value.numel() <= 1:  # Its stride may be one that `view` rejects.
        value = value.reshape(-1).repeat(2)
    checksum: Tensor = value.contiguous().view(-1).view(torch.int16).sum(dtype=torch.int16)
    return checksum
