"""The learner that exchanges whole models, for the modes `models` and `modest`.

It never publishes a model that is not finite, and never replaces its own by one. Received models
are untrusted: their shapes, types and values are checked before anything is changed. If the disk
is full, training continues, and the model is published with all its steps once there is room.

The optimizer keeps its momentum after a merge. The merged model is close to the old one, and
momentum is what makes infrequent exchanges pay off (measured on digits with 4 nodes and Dirichlet
alpha 0.3; see `tasks/digits.py`).
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from p2pnode.protocols.encoding import with_encoding
from p2pnode.protocols.encoding.tensors import State, state_of
from p2pnode.protocols.merging.merger import Merger, is_sound
from p2pnode.tasks.running_statistics import remember
from p2pnode.training.checkpoint_file import CheckpointFile
from p2pnode.training.learners.base import Learner, LearnerContext
from p2pnode.training.learners.task_model import TaskModel
from p2pnode.training.merging import MergeInputs, merge_files, resolve_inputs
from p2pnode.training.messages import Merge, Merged, Request, Train, Trained
from p2pnode.training.model_files import load_state
from p2pnode.training.packing import Json, Tensors

MERGED_PREFIX = "merged"  # In a checkpoint: the last merged model, if steps were made since.

MERGER_STATE_KEY = "merger"


class ModelsLearner(Learner):
    """Alternates between local steps and merges with peers' models."""

    def __init__(self, context: LearnerContext) -> None:
        settings = context.settings
        self.digest = with_encoding(context.schema.digest, context.encoding.name)
        self.merger = Merger(
            context.merge_rule,
            context.schema,
            untrained_loss=context.signals.untrained_loss(),
            tolerance=settings.merge_tolerance,
            momentum=settings.merge_momentum,
            evaluate_individually=True,
        )
        self._context = context
        self._host = TaskModel(context)
        self._unshared_at_merge: State = {}  # Completes the shared tensors in `merger.last`.
        self._published_steps = context.local.steps
        self._unpublished_s = 0.0  # Time spent on steps that could not be written yet.

    def answer(self, request: Request[Any]) -> Any:
        match request:
            case Train(steps, age):
                return self.train(steps, age)
            case Merge(own_weight, inputs, validate):
                files = resolve_inputs(inputs, self._context.offered.directory)
                return self.merge(own_weight, files, validate=validate)
        raise AssertionError(f"unexpected request {type(request).__name__}")

    def train(self, steps: int, age: int) -> Trained:
        """Make local steps and publish the model.

        If training diverges, the model is rolled back, the optimizer is reset and the loss is NaN.
        """
        started = time.perf_counter()
        local = self._context.local
        offered = self._context.offered
        self._unshared_at_merge = self._host.unshared_state() if self.merger.is_merged else {}
        self.merger.begin_steps(self._host, steps)
        loss = local.learn(steps, age)
        learning_s = time.perf_counter() - started

        write_error = ""
        if math.isfinite(loss) and is_sound(self._context.schema, self._host.shared()):
            try:
                self._host.keep()
            except OSError as error:
                write_error = f"the model can't be written to {offered.directory}: {error}"
        else:
            loss = math.nan
            self._host.revert_to_published()

        seconds = self._unpublished_s + time.perf_counter() - started
        new_steps = 0 if write_error else local.steps - self._published_steps
        self._unpublished_s = seconds if write_error else 0.0
        self._published_steps += new_steps
        return Trained(
            digest=offered.tree.digest,
            size=offered.size,
            steps=new_steps,
            loss=loss,
            leaves=offered.tree.levels[0],
            seconds=seconds,
            learning_s=learning_s,
            write_error=write_error,
        )

    def merge(self, own_weight: float, inputs: MergeInputs, *, validate: bool = True) -> Merged:
        """Merge the well-formed models among `inputs`.

        Args:
            own_weight: Weight of this node's model.
            inputs: The peers' models and their weights.
            validate: Whether to roll back a result that fails the validation check.
        """
        context = self._context
        is_repeated = self.merger.is_merged
        self.merger.rule = context.repeated_merge_rule if is_repeated else context.merge_rule
        return merge_files(
            self.merger,
            self._host,
            context.encoding,
            own_weight,
            inputs,
            context.beat,
            judged=validate,
        )

    def on_validation_redrawn(self) -> None:
        self.merger.set_untrained_loss(self._context.signals.untrained_loss())

    @contextmanager
    def using_shared_model(self) -> Iterator[None]:
        """Use the last merged model, before local steps pulled it toward this node's data."""
        merged = self._last_merged()
        if merged is None:
            yield
            return
        model = self._context.local.model
        restore = remember(state_of(model, merged).values())
        try:
            load_state(model, merged)
            yield
        finally:
            restore()

    def save_state(self, tensors: Tensors) -> dict[str, Json]:
        merged = self._last_merged() or {}
        tensors |= {f"{MERGED_PREFIX}.{name}": value for name, value in merged.items()}
        return {MERGER_STATE_KEY: self.merger.state_dict()}

    def load_state(self, file: CheckpointFile) -> None:
        """Restore the merge checks. The merged model is only there for `p2pnode export`."""
        if state := file.state.get(MERGER_STATE_KEY):
            self.merger.load_state_dict(state)

    def _last_merged(self) -> State | None:
        """Return the last merged model, or None unless exactly one round has followed it."""
        read_merged = self.merger.last
        return None if read_merged is None else {**read_merged(), **self._unshared_at_merge}
