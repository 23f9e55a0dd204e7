"""Adapt a task's model to the merger: swap a candidate in, validate it, keep it or roll it back.

Trained tensors that peers do not receive are in no blob, so a copy of them is kept here.
"""

import math
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial

from p2pnode.learning.files.blob_files import OfferedModel
from p2pnode.learning.files.model_files import load_state
from p2pnode.learning.forward import holding, remember
from p2pnode.learning.hooks.last_layer import LastLayer
from p2pnode.learning.running_statistics import RunningStatistics
from p2pnode.protocols.encoding.tensors import Model, State, parameters_of, state_of
from p2pnode.protocols.merging.base import ModelReader
from p2pnode.tasks.running_statistics import tracked_statistics
from p2pnode.tasks.training.signals import DataSignals
from p2pnode.tasks.training.steps import Steps
from p2pnode.tasks.training.validation import MODEL_FAILURES, is_out_of_memory


class TaskMerges:
    """The `MergeHost` of a task. Undocumented methods are described there."""

    def __init__(
        self,
        local: Steps,
        signals: DataSignals,
        offered: OfferedModel,
        statistics: RunningStatistics,
        beat: Callable[[], None],
    ) -> None:
        self.statistics = statistics
        self.offered = offered
        self.published_steps = local.steps
        self.is_private = signals.is_private
        self._local = local
        self._model = local.model
        self._signals = signals
        self._beat = beat
        self._shared_names = frozenset(spec.name for spec in offered.schema.tensors)
        self._unshared_parameters = self._copy_unshared_parameters()
        self._undo_merge = ExitStack()
        self._last_layer = LastLayer(local.model, self._shared_names)
        self.refit_source = signals.make_refit_source(
            self._last_layer, partial(holding, local.model), lambda: local.steps
        )

    def learn(self, steps: int, age: int) -> tuple[State | None, float]:
        if self.refit_source is not None:
            self._last_layer.resume()
        self._local.advance(steps, age)
        loss = self._local.end_round()
        return self.shared() if math.isfinite(loss) else None, loss

    def publish(self) -> None:
        self.keep()
        self.published_steps = self._local.steps

    def measured_statistics(self) -> bytes:
        return self.statistics.read() if self._signals.can_validate() else b""

    def untrained_loss(self) -> float:
        return self._signals.untrained_loss()

    def is_invariant(self) -> bool:
        return self._signals.is_invariant(self.offered.schema)

    def shared(self) -> State:
        return state_of(self._model, self._shared_names)

    def change(self, how: Callable[[State], None]) -> None:
        how(self.shared())

    def published_reader(self) -> ModelReader:
        return self.offered.reader()

    def keep(self) -> None:
        self.offered.write(self.shared())
        self._undo_merge = ExitStack()  # Frees the model from before the merge.
        self._unshared_parameters = self._copy_unshared_parameters()

    def replace(self, merged: State) -> tuple[float, float]:
        """See `ModelHost`. Without validation data, both losses are 0."""
        if not self._signals.can_validate():
            self._undo_merge = self._swap_in(merged)
            return 0.0, 0.0
        loss_before = self._signals.validation_loss()
        self._undo_merge = self._swap_in(merged)
        return self._untrusted_loss(), loss_before

    def roll_back(self) -> None:
        self._undo_merge.close()

    def loss_of(self, model: Model) -> float:
        """See `ModelHost`. Uses the running statistics that the model would have on local data."""
        live = self.shared()
        state = {name: model[name].to(live[name].device, copy=True) for name in model}
        self._beat()  # Several large models may be tried in a row.
        with self._swap_in(state):
            return self._untrusted_loss()

    def give_up_round(self) -> None:
        """Return to the last published model, with a fresh optimizer."""
        load_state(self._model, self.offered.reader()())
        load_state(self._model, self._unshared_parameters)
        self._signals.update_statistics()
        self._local.give_up_round()
        self.published_steps = self._local.steps

    def unshared_state(self) -> State:
        state = state_of(self._model)
        parameters = parameters_of(self._model)
        buffers = {
            name: value.clone()
            for name, value in state.items()
            if name not in parameters and name not in self._shared_names
        }
        # `state` has tied parameters under only one of their names.
        trained = {
            name: value for name, value in self._unshared_parameters.items() if name in state
        }
        return buffers | trained

    def _copy_unshared_parameters(self) -> State:
        parameters = parameters_of(self._model)
        trained = {name for name, value in parameters.items() if value.requires_grad}
        unshared = state_of(self._model, trained - self._shared_names)
        return {name: value.clone() for name, value in unshared.items()}

    def _swap_in(self, state: State) -> ExitStack:
        """Put `state` into the model until the result is closed, without making a third copy."""
        live = state_of(self._model, state)
        undo = ExitStack()
        undo.callback(remember(tracked_statistics(self._model)))
        _swap(live, state)
        undo.callback(_swap, live, state, backwards=True)
        return undo

    def _untrusted_loss(self) -> float:
        """Return the validation loss of weights that came from peers, or NaN if the task fails.

        A peer's model must not crash the process. `BCELoss`, for example, raises an error for
        outputs that are NaN or outside [0, 1].
        """
        try:
            self._signals.update_statistics()
            return self._signals.validation_loss()
        except MODEL_FAILURES as error:
            if is_out_of_memory(error):
                raise
            return math.nan


def _swap(live: State, other: State, *, backwards: bool = False) -> None:
    """Exchange the values of two models. `backwards` undoes this even for tied tensors."""
    for name in reversed(other) if backwards else other:
        previous = live[name].clone()
        live[name].copy_(other[name])
        other[name].copy_(previous)
