"""Observe a training loop's samples for a refit: from kept batches, or from a loader."""

import copy
from collections.abc import Callable, Collection, Iterable
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

from torch import Tensor, nn
from torch.utils.data import DataLoader

from p2pnode.learning.hooks.last_layer import LastLayer, NamedLayer
from p2pnode.learning.refit.observing import Observation, RefitSource, observe_losses
from p2pnode.loop.host.kept_batches import KeptBatches
from p2pnode.protocols.api.refit import RefitObstacle
from p2pnode.protocols.encoding.tensors import Model


class LoopRefitSource(RefitSource):
    """The `RefitSource` of a training loop. It sees nothing before `enable`.

    Args:
        model: The loop's model.
        shared: The names of its shared parameters.
        last_layer: Finds the layer.
        serving: Returns a context in which the model is a shared model in evaluation mode.

    Attributes:
        records: The number of training samples, or 0 if it is unknown.
    """

    is_immediate = False

    def __init__(
        self,
        model: nn.Module,
        shared: Collection[str],
        last_layer: LastLayer,
        serving: Callable[[Model], AbstractContextManager[object]],
    ) -> None:
        self.records = 0
        self._model = model
        self._shared = shared
        self._last_layer = last_layer
        self._serving = serving
        self._is_enabled = False
        self._layer: NamedLayer | None = None
        self._kept: KeptBatches | None = None
        self._given: tuple[Iterable[Any], Callable[[Any], Tensor]] | None = None
        self._steps = 0

    def enable(self) -> None:
        """Begin to keep batches."""
        self._is_enabled = True

    def use[T](self, loader: Iterable[T], compute_loss: Callable[[T], Tensor]) -> None:
        """See `Swarm.refit_with`."""
        self.pause()
        self._kept = None
        if isinstance(loader, DataLoader) and loader.persistent_workers:
            loader = copy.copy(loader)  # A second pass would reset the one that the loop is in.
            vars(loader).update(persistent_workers=False, _iterator=None)
        self._given = (loader, compute_loss)

    def after_step(self) -> None:
        """Follow the steps. Call this only while the loop trains."""
        if not self._is_enabled:
            return
        self._steps += 1
        self._layer = self._last_layer.named
        is_called = self._last_layer.has_seen_gradient
        if is_called and self._layer is not None and self._kept is None and self._given is None:
            self._kept = KeptBatches(self._model, self._layer.module, self._shared)
        if self._kept is not None:
            self._kept.after_step()

    def pause(self) -> None:
        """Leave the model alone until the next step."""
        if self._kept is not None:
            self._kept.pause()

    def close(self) -> None:
        """Drop the kept batches."""
        self.pause()
        self._is_enabled = False
        self._kept = None
        self._given = None

    @property
    def layer(self) -> NamedLayer | None:
        return self._layer

    @property
    def obstacle(self) -> RefitObstacle:
        if not self._is_enabled:
            return RefitObstacle.OFF
        if self._layer is None:
            return RefitObstacle.NO_LAYER
        if self._given is not None:
            return RefitObstacle.NONE
        return RefitObstacle.NO_INPUTS if self._kept is None else self._kept.obstacle

    @property
    def is_regression(self) -> bool:
        return self._kept is not None and self._kept.is_regression

    @property
    def trained_samples(self) -> int:
        return 0 if self._kept is None else self._steps * self._kept.step_samples

    def observe(self, weights: Model, count: int) -> list[Observation]:
        assert self._layer is not None, "there is no obstacle"
        with self._serving(weights):
            if self._given is None:
                return [] if self._kept is None else self._kept.observe(count, records=self.records)
            loader, compute_loss = self._given
            losses = (partial(compute_loss, batch) for batch in loader)
            return observe_losses(self._layer.module, losses, count)
