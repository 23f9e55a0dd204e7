"""The default rule: average models that agree, and take small steps toward unrelated ones.

The *agreement* of two models is the correlation of their weights, averaged over layers. It is close
to 1 within a swarm and close to 0 between partitions that have never met, with little in between.

1. Models that agree with the local model are merged by `VarianceCorrected`.
2. Any other model's hidden units are first matched to the local model's (`aligned`). Models that
   agree with each other share one matching. If a model agrees afterward, it was only permuted.
3. Models that are still distant are approached by a bounded step, as in `DecDiff`, from the mean of
   those that agree. That mean's variance is restored, so no distant model sets the scale.
4. If no two models agree, as with fresh initializations, there is nothing to preserve, and
   `VarianceCorrected` merges them all.

Jumping to the mean of unrelated models would lose what both sides have learned, whereas local
training keeps a slowly moving model good. Unlike in `DecDiff`, all layers move by the same
fraction, along the straight line on which matched models perform well (Git Re-Basin).

The restored variance is the median, including the local model's. With the paper's mean of the
received variances, five attackers out of twenty who tripled their weights made an honest node's
weights grow a thousandfold.

A model with a constant layer, where the local model has learned something, is left out: its
correlation is undefined, and it has nothing to contribute.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from p2pnode.protocols.encoding.tensors import (
    Model,
    Role,
    Schema,
    State,
    TensorSpec,
    check,
    check_forms,
    check_names,
)
from p2pnode.protocols.merging.aligned import match
from p2pnode.protocols.merging.base import (
    InvalidReceivedModel,
    Received,
    attribute_errors_to,
    merge_tensors,
    running_shares,
    shares,
    steps_to_mean,
)
from p2pnode.protocols.merging.comparison import (
    PairwiseSimilarity,
    Sample,
    compare,
    is_blank,
    sample,
)
from p2pnode.protocols.merging.mean import move_to_mean
from p2pnode.protocols.merging.permutation import (
    Chain,
    Order,
    assume_invariant,
    find_chain,
    moves,
    reordered,
)
from p2pnode.protocols.merging.variance_corrected import (
    VarianceCorrected,
    WeightedVariances,
    moments,
    stretch,
)

# Measured after 400 steps of an MLP (784-128-64-10): 1.000 between nodes that merge at every step,
# 0.00 to 0.02 between independently initialized islands, and 0.2 after matching. When such islands
# meet, a threshold of 0.5 costs 10 points of accuracy (with steps of 2), and 0.9 costs 3 points.
MIN_AGREEMENT = 0.9
# Honest models agree, or are unrelated, as above. A correlation below this means that most weights
# were negated.
OPPOSED_AGREEMENT = -0.5  # Unrelated models with tiny layers reach -0.3.
# Length of the step towards distant models (L2, root mean square over weight matrices), times their
# share. Measured where training has least time to keep up, with a merge after every step.
STEP = 1.5
AGREEING_RULE = VarianceCorrected("median", vectors=False)
# Members weigh each other differently, so each may have the majority in its own median. Without
# steps, they would then keep their scales for ever. So all but negligible models vote equally.
SETTLING_RULE = VarianceCorrected("median", vectors=False, vote_max=0.02)
# If the local model and those that agree with it have a smaller share than this, steps are longer,
# because there is less to lose. A newcomer with almost no share goes all the way at once.
KEPT_SHARE = 0.25
# Ranks count as equal within this times the square root of the width. That is more than two
# agreeing nodes differ for one order, and a fifth of the difference between random orders
# (`tests.fuzzer`, seeds 290, 998 and 1938).
RANK_TOLERANCE = 0.02


@dataclass(frozen=True, slots=True)
class Adaptive:
    """Averages models that agree, and aligns and slowly approaches the others.

    Attributes:
        aligning: Whether hidden units may be permuted; see `merger.without_alignment`.
        is_invariant: Asked before any units are matched; see `merger.adapt_rule`.
        is_settling: True if no step was taken since the last merge.
    """

    aligning: bool = True
    is_invariant: Callable[[], bool] = assume_invariant
    is_settling: bool = False
    name = "Adaptive"

    def merge(self, schema: Schema, local: Model, local_weight: float, received: Received) -> State:
        """See `MergeRule.merge`."""
        running_shares(local_weight, [weight for weight, _ in received])  # Validates the weights.
        check_forms(schema, local)
        samples = [sample(schema, local)]
        for index, (_, model) in enumerate(received):
            with attribute_errors_to(index):
                check_names(schema, model)
                samples.append(sample(schema, model))
        similarity = compare(schema, samples)
        kept = []
        for index, (_, model) in enumerate(received):
            if float(similarity.agreement[0, index + 1]) < OPPOSED_AGREEMENT or is_blank(
                schema, local, model, samples[index + 1]
            ):
                with attribute_errors_to(index):
                    check(schema, model)
            else:
                kept.append(index)
        if not kept:
            check(schema, local)
            return {
                name: local[name].clone(memory_format=torch.contiguous_format) for name in local
            }
        rows = [0, *(index + 1 for index in kept)]
        chosen = np.ix_(rows, rows)
        among = PairwiseSimilarity(similarity.agreement[chosen], similarity.distance[chosen])
        try:
            return self._merge(
                schema, local, local_weight, [received[index] for index in kept], samples[0], among
            )
        except InvalidReceivedModel as error:
            raise InvalidReceivedModel(
                kept[error.index], error.reason, code=error.code, tensor=error.tensor
            ) from None

    def _merge(
        self,
        schema: Schema,
        local: Model,
        local_weight: float,
        received: Received,
        local_sample: Sample,
        similarity: PairwiseSimilarity,
    ) -> State:
        """Merge the remaining models. `similarity` compares all of them, the local model first."""
        models: list[Model] = [model for _, model in received]
        # Agreements with each received model: the local model's first, then each received model's.
        agreements = [row[1:] for row in similarity.agreement.tolist()]
        far = {
            index: float(similarity.distance[0, index + 1])
            for index, agreement in enumerate(agreements[0])
            if agreement < MIN_AGREEMENT
        }
        chain = find_chain(schema) if far and self.aligning else None
        if chain is not None and not self.is_invariant():
            chain = None
        orders: list[Sequence[Order]] = []  # Unit orders of the models that agree after matching.
        if chain is not None:
            # For each group of distant models that agree: its first model's matching.
            matchings: dict[int, Sequence[Order]] = {}
            for index in list(far):
                with attribute_errors_to(index):
                    leader = next(
                        (
                            other
                            for other in matchings
                            if agreements[other + 1][index] >= MIN_AGREEMENT
                        ),
                        index,
                    )
                    if leader == index:
                        matchings[index] = match(schema, chain, local, models[index])
                if not any(map(moves, matchings[leader])):
                    continue
                models[index] = reordered(chain, models[index], matchings[leader])
                after = compare(schema, [local_sample, sample(schema, models[index])])
                if float(after.agreement[0, 1]) < MIN_AGREEMENT:
                    far[index] = float(after.distance[0, 1])
                else:  # This includes a non-finite model, which the merge refuses.
                    del far[index]
                    orders.append(matchings[leader])
        received_agree = len(received) > 1 and all(
            value >= MIN_AGREEMENT for value in agreements[1][1:]
        )
        if len(far) == len(received) and not received_agree:
            return AGREEING_RULE.merge(schema, local, local_weight, received)
        pairs = [(weight, model) for (weight, _), model in zip(received, models, strict=True)]
        if far:
            merged = _approach(schema, local, local_weight, pairs, far)
        else:
            rule = SETTLING_RULE if self.is_settling else AGREEING_RULE
            merged = rule.merge(schema, local, local_weight, pairs)
        return merged if chain is None else _in_canonical_order(chain, merged, orders)


def _approach(
    schema: Schema, local: Model, local_weight: float, received: Received, far: Mapping[int, float]
) -> State:
    """Step from the mean of the agreeing models toward the mean of those in `far`.

    `far` maps indices to distances. The variance moves by the same fraction as the weights.
    """
    weights = [weight for weight, _ in received]
    near_steps = steps_to_mean(
        [local_weight, *(weight for index, weight in enumerate(weights) if index not in far)]
    )[1:]
    far_steps = steps_to_mean([weights[index] for index in sorted(far)])
    far_share = math.fsum(
        share for index, share in enumerate(shares([*weights, local_weight])) if index in far
    )
    kept = min(1.0, (1 - far_share) / KEPT_SHARE)
    # The most distant of them decides.
    step = far_share * STEP / max(STEP, kept * max(far.values()))
    local_share, *received_shares = shares([local_weight, *weights])

    def combine(
        spec: TensorSpec, local_tensor: Tensor, streams: Sequence[Iterator[Tensor]]
    ) -> Tensor:
        is_stretched = spec.role is not Role.NORM and len(spec.shape) > 1 and spec.numel > 1
        near_spread = WeightedVariances(
            [(moments(local_tensor).variance, local_share)] if is_stretched else []
        )
        far_spread = WeightedVariances([])
        measured = list(streams)
        for index, share in enumerate(received_shares if is_stretched else ()):
            measured[index] = (far_spread if index in far else near_spread).measuring(
                share, streams[index]
            )
        near_mean = move_to_mean(
            local_tensor,
            near_steps,
            [stream for index, stream in enumerate(measured) if index not in far],
        )
        far_mean = move_to_mean(
            torch.zeros_like(near_mean), far_steps, [measured[index] for index in sorted(far)]
        )
        moved = near_mean.lerp_(far_mean, step)
        if not is_stretched:
            return moved
        spread = (1 - step) * math.sqrt(near_spread.median) + step * math.sqrt(far_spread.median)
        return stretch(moved, spread * spread, spec.dtype)

    return merge_tensors(schema, local, [model for _, model in received], combine)


def _in_canonical_order(chain: Chain, merged: State, orders: Sequence[Sequence[Order]]) -> State:
    """Return `merged` in the unit order that all nodes prefer: the local one, or one of `orders`.

    Otherwise, partitions that differ only in unit order would rematch each other forever. The order
    with the highest `_rank` wins everywhere. If two ranks are close, each node keeps its order,
    because nodes might rank them differently and switch back and forth.
    """
    if not chain.widths:
        return merged
    # From the local order to that of each model.
    choices = [[torch.argsort(order) for order in matching] for matching in orders]
    unchanged = torch.arange(chain.widths[0], device="cpu")
    ranks = [_rank(chain, merged, order) for order in (unchanged, *(each[0] for each in choices))]
    best = ranks.index(max(ranks))
    if ranks[best] > ranks[0] + RANK_TOLERANCE * math.sqrt(chain.widths[0]):
        return dict(reordered(chain, merged, choices[best - 1]))
    return merged  # Also if the weights are so large that the ranks are NaN.


def _rank(chain: Chain, model: Model, order: Order) -> float:
    """Return the norm-weighted mean position of the first hidden layer's units in this order.

    It is computed on the merged model, so nodes that merge with each other get nearly equal ranks.
    """
    axis = next(axis for axis in chain.axes if axis.layer == 0 and axis.dim == 0)
    norms = model[axis.name].flatten(1).float().square().sum(1).cpu().double()[order]
    places = torch.arange(len(norms), dtype=torch.float64, device="cpu")
    return float(norms @ places) / max(float(norms.sum()), 1e-300)
