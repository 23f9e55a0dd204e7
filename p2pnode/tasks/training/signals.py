"""Everything that a learner may find out about local data.

`DataSignals` is what a private learner gets. It holds no data, so it can only return constants. A
new signal must first be added there, which makes the constant its default under privacy.
`RawSignals` overrides the constants for a node without a privacy budget.
"""

import math
from collections.abc import Callable, Collection
from contextlib import suppress

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.ipc.messages import TrainerSettings
from p2pnode.learning.files.model_files import copy_trained_state
from p2pnode.learning.forward import call_model, evaluating, holding, remember
from p2pnode.learning.hooks.last_layer import LastLayer
from p2pnode.learning.models import HeartbeatModel
from p2pnode.learning.random_state import keeping_random_state
from p2pnode.learning.refit.observing import RefitSource
from p2pnode.learning.score import Holding, Validation
from p2pnode.learning.setup import InputMeter
from p2pnode.protocols.api.setup import INPUTS_MIN
from p2pnode.protocols.encoding.tensors import Model, Schema, state_of
from p2pnode.protocols.merging.permutation import is_permutation_invariant
from p2pnode.tasks.buffer import buffer_of
from p2pnode.tasks.classes import class_names
from p2pnode.tasks.evaluation import (
    evaluation_batch,
    find_nonfinite_samples,
    mean_loss,
    validation_indices,
)
from p2pnode.tasks.running_statistics import measure_statistics, tracked_statistics
from p2pnode.tasks.samples import Batch
from p2pnode.tasks.training.local_data import UnrestrictedData
from p2pnode.tasks.training.refit_source import TaskRefitSource
from p2pnode.tasks.training.rng_state import RandomStream, make_rng
from p2pnode.tasks.training.validation import MODEL_FAILURES, TaskValidation

# A merge takes two forward passes over these batches, which is the time of about 3 steps.
MAX_VALIDATION_BATCHES = 4


def make_signals(
    data: UnrestrictedData, settings: TrainerSettings, beat: Callable[[], None], *, is_private: bool
) -> DataSignals:
    """Return what a learner may find out about `data`."""
    return DataSignals() if is_private else RawSignals(data, settings, beat)


class DataSignals:
    """The signals of a differentially private node. None of them depends on its data."""

    __slots__ = ()
    is_private = True

    def can_validate(self) -> bool:
        """Return True if there are samples to validate merged models on."""
        return False

    def untrained_loss(self) -> float:
        """Return the validation loss of the initial weights."""
        return 0.0

    def validation_loss(self) -> float:
        """Return the validation loss of the current model, or NaN without validation data."""
        return math.nan

    def update_statistics(self) -> None:
        """Recompute the current model's running statistics, such as BatchNorm's."""

    def redraw(self) -> None:
        """Draw all validation samples again, because the task's `SampleBuffer` has changed."""

    def class_names(self) -> tuple[str, ...]:
        """Return the names of the classes, if they are known."""
        return ()

    def input_scale(self, shared: Collection[int]) -> float:
        """Return `Setup.input_scale`, given the ids of the shared parameters."""
        return 0.0

    def is_invariant(self, schema: Schema) -> bool:
        """Return True if permuting hidden units is known to preserve the model's outputs."""
        return False

    def make_validation(self, holding: Holding) -> Validation | None:
        """Return the means of scoring models on a new draw of validation samples."""
        return None

    def make_refit_source(
        self, last_layer: LastLayer, holding: Holding, count_steps: Callable[[], int]
    ) -> RefitSource | None:
        """Return the means of observing samples for a refit; see `TaskRefitSource`."""
        return None

    def raw_data(self) -> UnrestrictedData:
        """Return the data itself, for a learner that computes its own losses.

        Raises:
            ConfigError: The node is private.
        """
        raise ConfigError(
            "this mode can't be private, since it reads losses directly",
            "use sparse updates",
            code=ErrorCode.PRIVACY_UNSUPPORTED,
            subject="mode",
        )


class RawSignals(DataSignals):
    """The signals of a node without a privacy budget.

    Args:
        data: The task, whose model has its initial weights.
        settings: Determine the random choice of validation samples.
        beat: Called regularly during long work.
    """

    is_private = False

    def __init__(
        self, data: UnrestrictedData, settings: TrainerSettings, beat: Callable[[], None]
    ) -> None:
        self._data = data
        self._task = data.task
        self._model = data.task.model
        self._settings = settings
        self._beat = beat
        self.batches, self._untrained_loss = self._choose_batches()
        self._first_batch = self.batches[:1]  # A buffer may turn out to be empty.
        self._rng = make_rng(settings, RandomStream.SCORE_VALIDATION)
        # New samples need the loss of the initial weights, which costs a copy of them.
        self._initial = copy_trained_state(self._model) if buffer_of(self._task) else {}

    def can_validate(self) -> bool:
        return bool(self.batches)

    def untrained_loss(self) -> float:
        return self._untrained_loss

    def validation_loss(self) -> float:
        return mean_loss(self._task, self._model, self.batches) if self.batches else math.nan

    def update_statistics(self) -> None:
        measure_statistics(self._model, self.batches)

    def redraw(self) -> None:
        with holding(self._model, self._initial):
            self.batches, self._untrained_loss = self._choose_batches()

    def class_names(self) -> tuple[str, ...]:
        return class_names(self._task)

    def input_scale(self, shared: Collection[int]) -> float:
        meter = InputMeter(shared)
        size = min(INPUTS_MIN, evaluation_batch(self._task))
        rng = make_rng(self._settings, RandomStream.MERGE_VALIDATION)
        with keeping_random_state(self._model), meter.install(self._model):
            for samples in (self._data.train, self._data.test):
                indices = validation_indices(len(samples), rng, INPUTS_MIN).tolist()
                with suppress(*MODEL_FAILURES):  # Training reports faulty samples.
                    mean_loss(self._task, self._model, samples.take_batches(indices, size))
                self._beat()
                if not 0 < meter.count < INPUTS_MIN:
                    break
        return meter.scale

    def is_invariant(self, schema: Schema) -> bool:
        shared = state_of(self._model, {spec.name for spec in schema.tensors})
        model = HeartbeatModel(shared, self._beat)
        return is_permutation_invariant(schema, model, self._outputs_of)

    def make_validation(self, holding: Holding) -> Validation | None:
        return TaskValidation(self._task, self._data.test, self._rng, holding, self._beat)

    def make_refit_source(
        self, last_layer: LastLayer, holding: Holding, count_steps: Callable[[], int]
    ) -> RefitSource | None:
        return TaskRefitSource(
            self._data, last_layer, holding=holding, count_steps=count_steps, beat=self._beat
        )

    def raw_data(self) -> UnrestrictedData:
        return self._data

    def _outputs_of(self, weights: Model) -> object:
        """Return the outputs for one batch, with running statistics that fit `weights`."""
        batches = self.batches[:1] or self._first_batch
        restore_statistics = remember(tracked_statistics(self._model))
        try:
            with holding(self._model, weights):
                measure_statistics(self._model, batches)
                with evaluating(self._model):
                    return call_model(self._model, batches[0].inputs)
        finally:
            restore_statistics()

    def _choose_batches(self) -> tuple[list[Batch], float]:
        """Return validation batches without faulty samples, and the model's loss on them."""
        samples = self._data.train
        if not len(samples):
            return [], math.nan
        size = evaluation_batch(self._task)
        rng = make_rng(self._settings, RandomStream.MERGE_VALIDATION)
        indices = validation_indices(len(samples), rng, MAX_VALIDATION_BATCHES * size).tolist()
        while True:
            batches = samples.take_batches(indices, size)
            try:
                loss = mean_loss(self._task, self._model, batches)
            except IndexError:  # A label or a token id is out of range.
                loss = math.nan
            if math.isfinite(loss):
                return batches, loss
            faulty = find_nonfinite_samples(self._task, self._model, samples, indices, self._beat)
            if not faulty:
                return batches, loss
            samples.leave_out(faulty)
            indices = samples.kept(indices)
