"""The losses that a training loop has reported. They stay on its device until they are needed."""

import math
from collections import deque

from torch import Tensor

from p2pnode.protocols.encoding import tensors

LOSS_WINDOW = 50  # Number of recent losses that are averaged.


class RecentLosses:
    """The last `LOSS_WINDOW` losses."""

    def __init__(self) -> None:
        self._losses: deque[Tensor | float] = deque(maxlen=LOSS_WINDOW)

    def __len__(self) -> int:
        return len(self._losses)

    def add(self, loss: Tensor | float) -> None:
        """Keep a copy, because a CUDA graph overwrites its outputs in the next step."""
        self._losses.append(loss.detach().clone() if isinstance(loss, Tensor) else loss)

    def clear(self) -> None:
        """Forget the recent losses, after the weights have changed."""
        self._losses.clear()

    def mean(self) -> float:
        """Return the mean of the losses, or NaN if the loop reports none.

        Non-finite losses are left out unless there are no others, because loops skip such batches
        (CTC, float16).
        """
        means = [loss.float().mean() if isinstance(loss, Tensor) else loss for loss in self._losses]
        # A subclass, such as a sharded loss, can't be read together with the others.
        read = iter(tensors.read_numbers([mean for mean in means if type(mean) is Tensor]))
        losses = [next(read) if type(mean) is Tensor else float(mean) for mean in means]
        self._losses = deque(losses, maxlen=LOSS_WINDOW)  # Reading a tensor again is costly.
        finite = [loss for loss in losses if math.isfinite(loss)]
        if finite:
            return sum(finite) / len(finite)
        return losses[0] if losses else math.nan
