"""Validate merged models on local data, and retry a refused merge without its harmful inputs.

On skewed data, a good merged model is worse than the local model, whose last steps used exactly
that data. So the check compares with the losses after earlier merges, or before the first merge
with the loss of the untrained model. Nothing here modifies a model.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from p2pnode.protocols.encoding.tensors import Model, Schema, State
from p2pnode.protocols.merging.base import InvalidReceivedModel, MergeRule, Received
from p2pnode.protocols.merging.comparison import SampledModel, relative_distance
from p2pnode.protocols.merging.distance_weighting import DistanceWeighting

BASELINE_UPDATE_RATE = 0.25  # Per merge. Rates from 0.125 to 0.25 refused the same honest merges.
REPLACEMENT_TOLERANCE = 3.0  # Times the untrained loss, in addition to `limit`.
RETRIES_MAX = 2  # Each retry costs a merge and an evaluation.
# A model whose weight factor is below this is excluded from the merge, and reported.
HARMFUL_WEIGHT_FACTOR = 0.01


class ValidationCheck:
    """Limits the loss of a merged model on a node's local data.

    The loss may exceed the higher of `baseline` and the current loss by `tolerance - 1` times the
    progress that there is to lose.

    Attributes:
        baseline: Moving average of the losses after accepted merges. It starts at the loss of the
            untrained model, and returns there while merges are refused, so no refusal is permanent.
    """

    def __init__(self, untrained: float, tolerance: float) -> None:
        self.untrained = untrained
        self._tolerance = tolerance
        self.baseline = untrained

    def rebase(self, untrained: float) -> None:
        """Replace the loss of the untrained model. An unknown baseline starts there."""
        self.untrained = untrained
        if not math.isfinite(self.baseline):
            self.baseline = untrained

    def restore(self, baseline: float) -> None:
        """Continue from a saved baseline, unless it was unknown."""
        if math.isfinite(baseline):
            self.baseline = baseline

    def limit(self, current: float) -> float:
        """Return the highest acceptable loss, or infinity if no loss is known."""
        known = [loss for loss in (self.baseline, current) if math.isfinite(loss)]
        if not known:
            return math.inf
        start = self.untrained if math.isfinite(self.untrained) else max(known)
        return max(known) + (self._tolerance - 1) * max(
            abs(start), start - min(self.baseline, start)
        )

    def accepts(self, merged: float, current: float, *, validate: bool = True) -> bool:
        """Decide whether to keep a merged model, and update the baseline.

        Args:
            merged: Loss of the merged model. A non-finite loss is never accepted.
            current: Loss of the model that it would replace.
            validate: If False, accept any finite loss.
        """
        is_acceptable = math.isfinite(merged) and merged <= self.limit(current)
        target = min(merged, self.untrained) if is_acceptable else self.untrained
        if math.isfinite(target):
            self.baseline += BASELINE_UPDATE_RATE * (target - self.baseline)
        return is_acceptable or (not validate and math.isfinite(merged))

    def accepts_replacement(self, loss: float, current: float) -> bool:
        """Decide whether to take a model that all members are to end with.

        Only a ruined model fails. On skewed data, an honest one may be worse than the untrained.
        """
        allowance = (
            REPLACEMENT_TOLERANCE * abs(self.untrained) if math.isfinite(self.untrained) else 0.0
        )
        return math.isfinite(loss) and loss <= self.limit(current) + allowance


@dataclass(frozen=True, slots=True, kw_only=True)
class MergeResult:
    """Result of a merge. Received models are identified by their index.

    Attributes:
        kept: Whether the merged model replaced the local model.
        used: The models in the merged model.
        faults: The invalid models, each with the reason.
        harmful: The models that were excluded before the merge was kept, or the only model of a
            refused merge.
        loss: Loss of the merged model on local data, or NaN if there is none.
        write_error: Why an accepted model could not be written.
        distance: The median distance of the models from the local model before the merge, relative
            to that model's norm. It is estimated from the weight matrices, and NaN without any.
    """

    kept: bool
    used: tuple[int, ...]
    faults: dict[int, str]
    harmful: tuple[int, ...] = ()
    loss: float = math.nan
    write_error: str = ""
    distance: float = math.nan


def merge_with_retries(
    rule: MergeRule,
    schema: Schema,
    local: Model,
    local_weight: float,
    received: Received,
    distance_weighting: DistanceWeighting,
    *,
    keep: Callable[[State], bool],
    evaluate: Callable[[Sequence[Model]], Sequence[float]] | None = None,
) -> MergeResult:
    """Merge the valid received models, and retry without harmful ones until `keep` accepts.

    The first retry uses the weight factors from `evaluate`, if that is given. Up to `RETRIES_MAX`
    further retries each drop the most distant model.

    Args:
        rule: The merge rule.
        schema: The schema of all models.
        local: The local model.
        local_weight: Its weight.
        received: The received models with their weights.
        distance_weighting: The node's history of distances.
        keep: Receives each merged model, and returns whether it is good enough.
        evaluate: Returns a weight factor for each of the given models.

    Raises:
        ModelError: The local model is invalid.
        ValueError: A weight is not a positive finite number.
    """
    remaining = list(range(len(received)))
    faults = dict[int, str]()
    local = SampledModel(local)
    models = [SampledModel(model) for _, model in received]
    distances, weight_factors = distance_weighting.assess(schema, local, models)
    received = [
        (weight * factor, model)
        for (weight, _), factor, model in zip(received, weight_factors, models, strict=True)
    ]

    def merge_valid() -> State | None:
        """Merge the valid remaining models, if any, and move the others to `faults`."""
        while remaining:
            try:
                return rule.merge(
                    schema, local, local_weight, [received[index] for index in remaining]
                )
            except InvalidReceivedModel as error:
                faults[remaining.pop(error.index)] = error.reason
        return None

    merged = merge_valid()
    first = tuple(remaining)
    distance = relative_distance(schema, local, [distances[index] for index in first])
    harmful = tuple[int, ...]()
    retries = 0
    while merged is not None:
        if keep(merged):
            return MergeResult(
                kept=True,
                used=tuple(remaining),
                faults=faults,
                harmful=harmful,
                distance=distance,
            )
        merged = None  # Free its memory.
        if evaluate is not None:
            result = dict(
                zip(remaining, evaluate([models[index] for index in remaining]), strict=True)
            )
            evaluate = None
            received = [
                (weight * result.get(index, 1.0), model)
                for index, (weight, model) in enumerate(received)
            ]
            harmful = tuple(
                index for index, factor in result.items() if factor < HARMFUL_WEIGHT_FACTOR
            )
        elif retries < RETRIES_MAX and len(remaining) > 1:
            retries += 1
            harmful = (max(remaining, key=distances.__getitem__),)
        else:
            break
        remaining = [index for index in remaining if index not in harmful]
        merged = merge_valid()
    return MergeResult(
        kept=False,
        used=first,
        faults=faults,
        harmful=first if len(first) == 1 else (),
        distance=distance,
    )
