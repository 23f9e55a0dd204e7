"""Adaptive: a plain mean among models that agree, small steps towards those that learned apart.

The default.

Agreement of two models is the correlation of their weights, layer by layer. Within a swarm it is
close to 1, between parts of it that never met close to 0, and little lies between
(docs/figures/README.md, partition_heal).

- Models that agree are merged by `VarianceCorrected`, as if there were no others.
- Each other model is first matched to the own one, unit by unit (`aligned`). Models that agree with
  each other are matched alike. If a model agrees then, its units were only in another order.
- Models that are still far are approached by a bounded step (as `DecDiff`'s) from the mean of those
  that agree. The variance of the latter is restored, so that no distant model sets the scale.
- Where no two models agree, as among fresh initialisations, there is nothing to preserve:
  `VarianceCorrected` again.

A jump to the mean of unrelated models would lose what either side knows. A model that moves a
little at a time stays good by local training. Ours is that all layers go the same fraction of the
way, on the straight line to the other model, along which matched models are good (Git Re-Basin).

The variance restored is the median one, including the own model's. With the mean of the received
ones, as in the paper, five of twenty attackers who sent their models times 3 made an honest node's
weights grow with each merge, a thousandfold in the end.

A model with a constant layer, such as zeros, where the own one has learned something is left out:
no correlation is defined for it, and it has nothing to contribute.

Owns the choice. Must never be worse than `VarianceCorrected` where models agree: there it is the
same, but for the above.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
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
from p2pnode.protocols.merging.aligned import Chain, Order, chain_if_any, match, moves, reordered
from p2pnode.protocols.merging.base import (
    BadInput,
    Received,
    blaming,
    merge_tensors,
    running_shares,
    shares,
    steps_to_mean,
)
from p2pnode.protocols.merging.comparison import Comparison, Sample, compare, is_blank, sample
from p2pnode.protocols.merging.mean import Spread, VarianceCorrected, moments, move_to_mean, stretch

# Correlation, mean over layers. Measured after 400 steps, MLP 784-128-64-10: 1.000 among nodes that
# merge at each step, 0.00 to 0.02 between islands with initialisations of their own, 0.2 once
# matched. Going over to the plain mean at 0.5 costs 10 points of accuracy when such islands meet
# (with steps of 2), at 0.9 3 points (docs/figures/README.md, partition_heal).
AGREE_MIN = 0.9
# Honest models agree, or are unrelated, as above. A correlation below this means that most weights
# were negated.
OPPOSED = -0.5  # unrelated ones come to -0.3 where layers are tiny
# Length of the step towards distant models (L2, root mean square over weight matrices), times their
# share. Measured where training has least time to keep up, with a merge after every step
# (docs/figures/README.md, partition_heal).
STEP = 1.5
AMONG_EQUALS = VarianceCorrected("median", vectors=False)
# A node whose side, with the models that agree, has less than this share takes longer steps, since
# it has less to lose. A newcomer, with next to no share, goes all the way at once.
KEPT_SHARE = 0.25
# Two orders of units rank alike when their ranks differ by no more than this times the square root
# of the width. That is more than two agreeing nodes differ for one order, and a fifth of what
# random orders differ by (`simulate swarm`, seeds 290, 998, 1938).
ALIKE = 0.02


@dataclass(frozen=True, slots=True)
class Adaptive:
    """`VarianceCorrected` for received models that agree with the own one, alignment and a bounded
    step for those far apart.

    `aligning`: hidden units may change places; see `merger.unmatched`.
    """

    aligning: bool = True
    name = "Adaptive"

    def merge(self, schema: Schema, own: Model, own_weight: float, received: Received) -> State:
        """See `MergeRule.merge`."""
        running_shares(own_weight, [weight for weight, _ in received])  # refuses invalid weights
        check_forms(schema, own)
        samples = [sample(schema, own)]
        for index, (_, model) in enumerate(received):
            with blaming(index):
                check_names(schema, model)
                samples.append(sample(schema, model))
        found = compare(schema, samples)
        kept = []
        for index, (_, model) in enumerate(received):
            if float(found.agreement[0, index + 1]) < OPPOSED or is_blank(
                schema, own, model, samples[index + 1]
            ):
                with blaming(index):
                    check(schema, model)
            else:
                kept.append(index)
        if not kept:
            check(schema, own)
            return {name: own[name].clone(memory_format=torch.contiguous_format) for name in own}
        chosen = np.ix_(*2 * [[0, *(index + 1 for index in kept)]])
        among = Comparison(found.agreement[chosen], found.distance[chosen])
        try:
            return self._merge(
                schema, own, own_weight, [received[index] for index in kept], samples[0], among
            )
        except BadInput as error:
            raise BadInput(kept[error.index], error.reason) from None

    def _merge(
        self,
        schema: Schema,
        own: Model,
        own_weight: float,
        received: Received,
        mine: Sample,
        found: Comparison,
    ) -> State:
        """Merge sound models.

        `mine`: sample of the own one. `found`: comparison of all, the own one first.
        """
        models: list[Model] = [model for _, model in received]
        # With each received model: the own model's, then theirs.
        agreed = [row[1:] for row in found.agreement.tolist()]
        far = {
            index: float(found.distance[0, index + 1])
            for index, one in enumerate(agreed[0])
            if one < AGREE_MIN
        }
        chain = chain_if_any(schema) if far and self.aligning else None
        orders: list[Sequence[Order]] = []  # of the models that agree once matched
        if chain is not None:
            # Of distant models that agree with each other: the first, and its matching.
            parts: dict[int, Sequence[Order]] = {}
            for index in list(far):
                with blaming(index):
                    like = next(
                        (one for one in parts if agreed[one + 1][index] >= AGREE_MIN), index
                    )
                    if like == index:
                        parts[index] = match(schema, chain, own, models[index])
                if not any(map(moves, parts[like])):
                    continue
                models[index] = reordered(chain, models[index], parts[like])
                after = compare(schema, [mine, sample(schema, models[index])])
                if float(after.agreement[0, 1]) < AGREE_MIN:
                    far[index] = float(after.distance[0, 1])
                else:  # also an unsound one (NaN), which the merge refuses
                    del far[index]
                    orders.append(parts[like])
        of_one_mind = len(received) > 1 and all(one >= AGREE_MIN for one in agreed[1][1:])
        if len(far) == len(received) and not of_one_mind:
            return AMONG_EQUALS.merge(schema, own, own_weight, received)
        pairs = [(weight, model) for (weight, _), model in zip(received, models, strict=True)]
        merged = (
            _approach(schema, own, own_weight, pairs, far)
            if far
            else AMONG_EQUALS.merge(schema, own, own_weight, pairs)
        )
        return merged if chain is None else _settled(chain, merged, orders)


def _approach(
    schema: Schema, own: Model, own_weight: float, received: Received, far: Mapping[int, float]
) -> State:
    """Take a bounded step from the mean of the models that agree towards the mean of the distant
    ones (`far`).

    The variance, at first that of the models that agree, moves by the same fraction of the way.
    """
    weights = [weight for weight, _ in received]
    near_steps = steps_to_mean(
        [own_weight, *(weight for index, weight in enumerate(weights) if index not in far)]
    )[1:]
    far_steps = steps_to_mean([weights[index] for index in sorted(far)])
    far_share = math.fsum(
        share for index, share in enumerate(shares([*weights, own_weight])) if index in far
    )
    kept = min(1.0, (1 - far_share) / KEPT_SHARE)
    # The most distant of them decides.
    step = far_share * STEP / max(STEP, kept * max(far.values()))
    own_share, *followed = shares([own_weight, *weights])

    def combine(spec: TensorSpec, mine: Tensor, theirs: Sequence[Iterator[Tensor]]) -> Tensor:
        is_stretched = spec.role is not Role.NORM and len(spec.shape) > 1 and spec.numel > 1
        near_spread = Spread([(moments(mine).variance, own_share)] if is_stretched else [])
        far_spread = Spread([])
        measured = list(theirs)
        for index, share in enumerate(followed if is_stretched else ()):
            measured[index] = (far_spread if index in far else near_spread).measuring(
                share, theirs[index]
            )
        here = move_to_mean(
            mine, near_steps, [one for index, one in enumerate(measured) if index not in far]
        )
        there = move_to_mean(
            torch.zeros_like(here), far_steps, [measured[index] for index in sorted(far)]
        )
        moved = here.lerp_(there, step)
        if not is_stretched:
            return moved
        spread = (1 - step) * math.sqrt(near_spread.median) + step * math.sqrt(far_spread.median)
        return stretch(moved, spread * spread, spec.dtype)

    return merge_tensors(schema, own, [model for _, model in received], combine)


def _settled(chain: Chain, merged: State, orders: Sequence[Sequence[Order]]) -> State:
    """Return `merged` with its units in the order that all nodes prefer: its own, or that of a
    matched model (`orders`).

    Parts of a swarm that agree except for the order of units would otherwise match each other in
    every merge for ever. The order first by `_rank` wins everywhere. While two rank alike, every
    node keeps its own: else some would see the one first and some the other, and switch back and
    forth.
    """
    if not chain.widths:
        return merged
    # From the own order to that of each model.
    choices = [[torch.argsort(order) for order in one] for one in orders]
    ranks = [
        _rank(chain, merged, order)
        for order in (torch.arange(chain.widths[0]), *(one[0] for one in choices))
    ]
    best = ranks.index(max(ranks))
    if ranks[best] > ranks[0] + ALIKE * math.sqrt(chain.widths[0]):
        return dict(reordered(chain, merged, choices[best - 1]))
    return merged  # also where weights are so large that ranks are NaN


def _rank(chain: Chain, model: Model, order: Order) -> float:
    """Return the weighted mean place of the first hidden layer's units in this order: nearly the
    same on all nodes that agree.

    Taken from the merged model, which is nearly the same on all nodes that merge with each other.
    """
    axis = next(axis for axis in chain.axes if axis.layer == 0 and axis.dim == 0)
    norms = model[axis.name].flatten(1).float().square().sum(1).to("cpu", torch.float64)[order]
    return float(norms @ torch.arange(len(norms), dtype=torch.float64)) / max(
        float(norms.sum()), 1e-300
    )
