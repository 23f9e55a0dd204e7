"""Merge received models into the local model, and keep the result only if it passes validation.

A model with a non-finite loss is never kept.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cache
from typing import Protocol

from torch import Tensor

from p2pnode.protocols.encoding.tensors import (
    Model,
    ModelError,
    Schema,
    State,
    TensorSpec,
    blocks,
    check,
)
from p2pnode.protocols.merging.adaptive import Adaptive
from p2pnode.protocols.merging.aligned import Aligned
from p2pnode.protocols.merging.base import MergeRule, ModelReader, Received, merge_tensors
from p2pnode.protocols.merging.distance_weighting import DistanceWeighting
from p2pnode.protocols.merging.loss_weighting import LossWeighting
from p2pnode.protocols.merging.momentum import apply_momentum, effective_momentum
from p2pnode.protocols.merging.validation import MergeResult, ValidationCheck, merge_with_retries


def adapt_rule(rule: MergeRule, is_invariant: Callable[[], bool]) -> MergeRule:
    """Return a variant of `rule` that aligns units only if that suits the architecture.

    Args:
        rule: The merge rule.
        is_invariant: Returns True if permuting hidden units preserves the model's outputs; see
            `is_permutation_invariant`. That test copies and runs the model several times, so it is
            called at most once, in the first merge that would align two models.
    """
    if isinstance(rule, Adaptive | Aligned):
        return replace(rule, is_invariant=cache(is_invariant))
    return rule


def without_alignment(rule: MergeRule) -> MergeRule:
    """Return a variant of `rule` that never permutes units."""
    match rule:
        case Aligned():
            return rule.inner
        case Adaptive():
            return Adaptive(aligning=False)
    return rule


class _Replacement:
    """The `MergeRule` that returns the only received model."""

    name = "Replacement"

    def merge(self, schema: Schema, local: Model, local_weight: float, received: Received) -> State:
        def copy(_: TensorSpec, tensor: Tensor, streams: Sequence[Iterator[Tensor]]) -> Tensor:
            for own, other in zip(blocks(tensor), *streams, strict=True):
                own.copy_(other)
            return tensor

        return merge_tensors(schema, local, [model for _, model in received], copy)


class ModelHost(Protocol):
    """Holds a model that is being trained. All losses are measured on local data."""

    def shared(self) -> State:
        """Return the tensors that are shared with peers."""

    def change(self, transform: Callable[[State], None]) -> None:
        """Apply `transform` to the shared tensors, in place."""

    def published_reader(self) -> ModelReader:
        """Return a reader of the last published model, which stays valid after later changes."""

    def replace(self, merged: State) -> tuple[float, float]:
        """Load `merged`, and return its loss and the loss of the model that it replaces."""

    def roll_back(self) -> None:
        """Undo the last `replace`, bit for bit."""

    def keep(self) -> None:
        """Publish the merged model. Raise OSError when it can't be written."""

    def loss_of(self, model: Model) -> float:
        """Return the loss of a received model, or NaN if it can't be evaluated."""


class Merger:
    """Performs a node's merges, and keeps the state that lasts from one merge to the next.

    Args:
        rule: The merge rule.
        schema: The schema of all models.
        untrained_loss: Loss of the untrained model on local data.
        tolerance: The setting `merge_tolerance`; see `ValidationCheck`.
        momentum: The setting `merge_momentum`; see `apply_momentum`.
    """

    def __init__(
        self,
        rule: MergeRule,
        schema: Schema,
        *,
        untrained_loss: float,
        tolerance: float,
        momentum: float,
    ) -> None:
        self.rule = rule
        self.schema = schema
        self.momentum = momentum
        self.validation = ValidationCheck(untrained_loss, tolerance)
        self.distance_weighting = DistanceWeighting()
        self.loss_weighting = LossWeighting(untrained_loss)
        self.is_merged = False  # No local step has followed the last merge.
        self.last: ModelReader | None = None  # The last merged model, once steps follow it.
        # The previous merged model, and the local model before the latest merge.
        self._momentum_models: tuple[ModelReader, ModelReader] | None = None

    def rebase(self, loss: float) -> None:
        """Replace the loss of the untrained model, because the local data has changed."""
        self.validation.rebase(loss)
        self.loss_weighting = LossWeighting(loss, self.loss_weighting.history)

    def begin_steps(self, host: ModelHost, steps: int) -> None:
        """Prepare for a round of local steps. After a merge, this applies momentum."""
        self.last = host.published_reader() if self.is_merged else None
        if self._momentum_models is not None:
            last, local = self._momentum_models
            host.change(
                lambda model: apply_momentum(
                    self.schema, model, last, local, effective_momentum(self.momentum, steps)
                )
            )
        self.is_merged = False
        self._momentum_models = None

    def merge(
        self, host: ModelHost, local_weight: float, received: Received, *, validate: bool = True
    ) -> MergeResult:
        """Merge the valid received models, and keep the result if its loss is acceptable.

        If `validate` is False, any finite loss is acceptable. With a `local_weight` of 0, the only
        received model replaces the local one; see `ValidationCheck.accepts_replacement`.
        """
        loss = math.nan
        write_error = ""
        may_evaluate = True

        def keep(merged: State) -> bool:
            nonlocal loss, write_error
            loss, current = host.replace(merged)
            is_suspect = may_evaluate and self.loss_weighting.should_evaluate(loss, current)
            if local_weight:
                is_good = not is_suspect and self.validation.accepts(
                    loss, current, validate=validate
                )
            else:
                is_good = self.validation.accepts_replacement(loss, current)
            if not is_good:
                host.roll_back()
                return False
            try:
                host.keep()
            except OSError as error:
                write_error = str(error)
                host.roll_back()
            return True  # On a full disk, a retry would fail too.

        def evaluate(models: Sequence[Model]) -> list[float]:
            nonlocal may_evaluate
            may_evaluate = False
            return self.loss_weighting.weight_factors([host.loss_of(model) for model in models])

        last = self.last if self.momentum else None
        momentum_models = None if last is None else (last, host.published_reader())
        result = merge_with_retries(
            self.rule if local_weight else _Replacement(),
            self.schema,
            host.shared(),
            local_weight or 1.0,
            received,
            self.distance_weighting,
            keep=keep,
            evaluate=evaluate,
        )
        result = replace(
            result, kept=result.kept and not write_error, loss=loss, write_error=write_error
        )
        if result.kept:
            self._momentum_models = momentum_models
            self.is_merged = True
            self.last = None
        return result

    def state_dict(self) -> dict[str, list[str]]:
        """Return the state of the merge checks, for a checkpoint.

        Floats are written in hexadecimal, because JSON has no NaN or infinity.
        """
        floats = {
            "distances": self.distance_weighting.history,
            "losses": self.loss_weighting.history,
            "baseline": (self.validation.baseline,),
        }
        return {name: [float(value).hex() for value in values] for name, values in floats.items()}

    def load_state_dict(self, state: Mapping[str, Sequence[str]]) -> None:
        """Restore a value that `state_dict` returned."""
        losses = tuple(map(float.fromhex, state["losses"]))
        self.distance_weighting = DistanceWeighting(tuple(map(float.fromhex, state["distances"])))
        self.loss_weighting = LossWeighting(self.loss_weighting.untrained, losses)
        self.validation.restore(float.fromhex(state["baseline"][0]))


def is_sound(schema: Schema, model: Model) -> bool:
    """Return True if peers would accept a model: finite, and not about to overflow."""
    try:
        check(schema, model)
    except ModelError:
        return False
    return True
