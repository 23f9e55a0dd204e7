"""Measure how far the models of a swarm are from each other."""

from collections.abc import Sequence

import torch

from p2pnode.protocols.encoding.tensors import Schema, State
from p2pnode.protocols.merging.aligned import match
from p2pnode.protocols.merging.permutation import chain_of, reordered


def align_to_first(schema: Schema, states: Sequence[State]) -> list[State]:
    """Permute each model's hidden units to match the first model's.

    Groups of nodes that start from different initial weights (a scenario's `islands`) learn their
    hidden units in different orders.
    """
    chain = chain_of(schema)
    return [
        dict(reordered(chain, state, match(schema, chain, states[0], state))) for state in states
    ]


def spread(states: Sequence[State]) -> float:
    """Return the models' mean distance from their mean, relative to the norm of the mean."""
    if not states:
        return 0.0
    rows = torch.stack(
        [torch.cat([value.flatten().float() for value in state.values()]) for state in states]
    )
    mean = rows.mean(0)
    return float((rows - mean).norm(dim=1).mean() / mean.norm().clamp_min(1e-12))
