"""Refit the last layer of the model with which a mode that exchanges whole models ends."""

from collections.abc import Callable

from p2pnode.learning.refit.observing import RefitSource
from p2pnode.learning.refit.refitter import Refitter, Snapshot, Work, unpack_layer
from p2pnode.protocols.api.jobs import LayerUsed, UseLayer
from p2pnode.protocols.api.refit import ModelCut, RefitObstacle
from p2pnode.protocols.encoding.tensors import State


class MergedRefitter(Refitter):
    """The `Refitter` of a `ModelsLearner`.

    Args:
        source: Observes the samples, or is None with a privacy budget.
        read_model: Returns the shared tensors and the running statistics that the node serves.

    Attributes:
        layer: The fitted tensors, if there are any.
    """

    def __init__(self, source: RefitSource | None, read_model: Callable[[], State]) -> None:
        super().__init__(source)
        self.layer: State = {}
        self._read_model = read_model

    def _find_obstacle(self) -> RefitObstacle:
        return RefitObstacle.OFF if self._source is None else self._source.obstacle

    def _take_snapshot(self, cut: ModelCut) -> Snapshot:
        weights = {name: value.clone() for name, value in self._read_model().items()}
        return Snapshot(weights, version=0, statistics=b"")

    def _use(self, job: UseLayer, work: Work | None) -> LayerUsed:
        model = self._read_model()
        fitted = unpack_layer(job.layer, {name: value.shape for name, value in model.items()})
        self.layer = {name: value.to(model[name]) for name, value in fitted.items()}
        return LayerUsed()
