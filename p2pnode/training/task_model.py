"""Model of a task as merges see it: swapped in, judged on local data, rolled back, and handed over
as a file.

Owns the way back to the model that was handed over last. Must never lose the trained tensors that
peers don't get.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path

import torch

from p2pnode.errors import DiskError
from p2pnode.protocols.encoding import tensors
from p2pnode.protocols.encoding.base import Encoding
from p2pnode.protocols.encoding.tensors import Model, Schema, State
from p2pnode.protocols.merging.base import ModelReader
from p2pnode.protocols.wire.merkle import Tree
from p2pnode.tasks.evaluation import (
    mean_loss,
)
from p2pnode.tasks.running_statistics import measure_statistics, remember, statistics_of
from p2pnode.tasks.samples import Batch
from p2pnode.training.blob_files import OfferedModel
from p2pnode.training.local_steps import LocalSteps
from p2pnode.training.model_files import load_state


class TaskModel:
    """Host of a task's model, a `ModelHost`: trained by local steps, judged on local data, handed
    over as files.

    `validation`: local samples to judge merged models by. `known`: the file with our model, if any.
    Tensors that peers don't get are kept when the model goes back to an earlier one.
    """

    def __init__(
        self,
        local: LocalSteps,
        schema: Schema,
        encoding: Encoding,
        blobs: Path,
        validation: Sequence[Batch],
        beat: Callable[[], None],
        known: Tree | None,
    ) -> None:
        """Offer the model as a file. Raises DiskError."""
        self.local = local
        self.validation = validation
        self._task = local.task
        self._beat = beat
        # Of the tensors that peers get.
        self.names = frozenset(spec.name for spec in schema.tensors)
        self.home = self._kept_at_home()
        self._undo = ExitStack()  # takes the last merged model back
        try:
            self.offered = OfferedModel(schema, encoding, blobs, self.shared(), known)
        except OSError as error:
            raise DiskError(
                f"the model can't be written to {blobs}: {error}; make room there."
            ) from None

    def shared(self) -> State:
        """See `ModelHost`."""
        return tensors.state_of(self.local.model, self.names)

    def change(self, how: Callable[[State], None]) -> None:
        """See `ModelHost`."""
        how(self.shared())

    def published_reader(self) -> ModelReader:
        """See `ModelHost`."""
        return self.offered.reader()

    def keep(self) -> None:
        """See `ModelHost`."""
        self.offered.write(self.shared())
        self.home = self._kept_at_home()

    def go_back(self) -> None:
        """Return to the model that was handed over last, with a fresh optimizer."""
        load_state(self.local.model, self.published_reader()())
        load_state(self.local.model, self.home)
        measure_statistics(self.local.model, self.validation)
        self.local.give_up_round()

    def _kept_at_home(self) -> State:
        """Copy the trained tensors that are never sent: no blob has them if training diverges."""
        trained = {
            name
            for name, value in tensors.parameters_of(self.local.model).items()
            if value.requires_grad
        } - self.names
        return {
            name: value.clone()
            for name, value in tensors.state_of(self.local.model, trained).items()
        }

    # --- judging ----------------------------------------------------------------------------------

    def replace(self, merged: State) -> tuple[float, float]:
        """See `ModelHost`. Without samples to judge by, both losses are 0."""
        if not self.validation:
            self._undo = self._swapped_in(merged)
            return 0.0, 0.0
        present = mean_loss(self._task, self.local.model, self.validation)
        self._undo = self._swapped_in(merged)
        return self._loss_with_others_numbers(), present

    def roll_back(self) -> None:
        """See `ModelHost`."""
        self._undo.close()

    def loss_of(self, model: Model) -> float:
        """See `ModelHost`. Uses the running statistics that the model would have here."""
        state = {name: model[name].to(self.local.samples.device, copy=True) for name in model}
        self._beat()  # several models are tried one after the other, and each may be large
        with self._swapped_in(state):
            return self._loss_with_others_numbers()

    def _swapped_in(self, state: State) -> ExitStack:
        """Put `state` into the model until the result is closed.

        Swapped tensor by tensor: exact, and without a third copy.
        """
        live = tensors.state_of(self.local.model, state)
        undo = ExitStack()
        undo.callback(remember(statistics_of(self.local.model)))
        swap(live, state)
        undo.callback(swap, live, state, backwards=True)
        return undo

    def _loss_with_others_numbers(self) -> float:
        """Return the present model's loss on local data, with statistics measured for it; NaN if
        the task raises an error.

        `BCELoss` does for outputs that aren't between 0 and 1, NaN among them: a peer's model must
        not end the process.
        """
        try:
            measure_statistics(self.local.model, self.validation)
            return mean_loss(self._task, self.local.model, self.validation)
        except torch.OutOfMemoryError:
            raise
        except (RuntimeError, ValueError, ArithmeticError, AssertionError):
            return math.nan


def swap(live: State, other: State, *, backwards: bool = False) -> None:
    """Exchange the values of two models.

    `backwards` undoes it, also for tensors that have two names.
    """
    for name in reversed(other) if backwards else other:
        before = live[name].clone()
        live[name].copy_(other[name])
        other[name].copy_(before)
