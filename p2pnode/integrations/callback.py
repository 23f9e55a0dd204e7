"""Base of the callbacks for other frameworks' trainers: joining, and exchanging the own model for
the merged one.

Owns the trained model while the merged one is in its place. Each trainer's own callback decides
when that is.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sized
from functools import partial
from pathlib import Path
from typing import Any

from torch import Tensor, nn

from p2pnode.loop.swarm import Swarm, join
from p2pnode.protocols.encoding.tensors import parameters_of


class LoopCallback:
    """Callback that takes part in `swarm` while a trainer trains.

    The arguments are those of `p2pnode.join`.

    `samples`: None for the length of the training data. `swarm`: the result of `join`, None while
    nothing is trained.
    """

    def __init__(
        self,
        swarm: str = "default",
        *,
        samples: int | None = None,
        invitation: str | None = None,
        data_dir: str | Path | None = None,
        config: Mapping[str, object] | None = None,
        resume: bool = True,
    ) -> None:
        self._samples = samples
        self._resume = resume
        self._begin = partial(
            join, swarm=swarm, invitation=invitation, data_dir=data_dir, config=config
        )
        self.swarm: Swarm | None = None
        # The trained model, while the merged one is in its place.
        self._own: dict[str, Tensor] | None = None
        self._shown: list[float] = []  # sums of the merged parameters, to notice changes by others

    def _join(self, model: nn.Module, loader: Any, *, resume: bool) -> None:
        """Join with `model`, trained on the data of `loader` (a DataLoader, or None).

        Raises ConfigError, one sentence.
        """
        data = getattr(loader, "dataset", None)
        samples = self._samples or (len(data) if isinstance(data, Sized) else None)
        self._own = None  # it may be of a run that an exception has ended
        self.swarm = self._begin(model, samples=samples, resume=resume and self._resume)

    def _show_merged(self) -> None:
        """Put the merged model in the place of the trained one, unless it is there."""
        if self.swarm is not None and self._own is None:
            self._own = self.swarm._swap_in_merged()
            self._shown = _sums(self.swarm.model, self._own)

    def _show_own(self) -> None:
        """Put the trained model back, unless another callback has changed the weights meanwhile."""
        if self.swarm is not None and self._own is not None:
            if _sums(self.swarm.model, self._own) == self._shown:
                self.swarm._restore_local(self._own)
            self._own = None


def _sums(model: nn.Module, names: Collection[str]) -> list[float]:
    return [
        float(value.detach().real.float().sum())
        for name, value in parameters_of(model).items()
        if name in names
    ]
