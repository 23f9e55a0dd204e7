"""Weigh the models in a merge by age, and compute the age of the result.

A model's age is the number of optimizer steps that it has seen. An author's claim about it cannot
be verified, so a claim can lower that model's weight below the local model's but not raise it.
Claims reduce the local model's share only as far as most peers agree (`ClaimedAges`).

* A model younger than the local model weighs proportionally less. A delayed model keeps its age
  while the local model's grows, so staleness needs no clock, and an idle swarm is not stale.
* Beyond this node's own steps, the local model's age also rests on unverified claims. A model that
  is as old as those steps therefore gets full weight. Otherwise a node whose peers mostly claim
  huge ages would believe them and then ignore every honest model.
* A newcomer has little to lose. While most peers report much older models, each of those weighs up
  to `NEWCOMER_RATIO_MAX` times the local model, so the newcomer catches up in one merge.
* A node that was offline for long also meets much older models, but it may know something that no
  other node does. It keeps a share of at least `own_share_min`.

Sample counts are ignored. All nodes take steps of the same size, and weighting by samples makes
nodes with much data learn less from others: they end 0.1 points lower
(docs/design/learning.md).

Age-weighted merging is from Ormándi, Hegedűs and Jelasity (2013). The bounds are ours.
"""

import math
from collections.abc import Sequence

from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import remember

NEWCOMER_AGE = 100  # A younger model is little more than its initial weights.
# How far a much older model may outweigh a newcomer's, if two peers confirm the age.
NEWCOMER_RATIO_MAX = 16.0
# Merges even out ages, so only a new or returning node meets models this many times older.
MUCH_OLDER = 2.0
# With a single peer, a node approaches that peer's age at most this many times as fast as it
# trains. Otherwise one attacker could age all nodes and end their learning rate schedules.
CATCH_UP = 8
CLAIMS_MAX = 16  # About three times the size of the active view.


class ClaimedAges:
    """The latest age that each peer claimed for its model. A minority cannot move the median."""

    def __init__(self) -> None:
        self._claims: dict[PeerId, int] = {}  # Oldest claim first.

    def record(self, peer: PeerId, age: int) -> None:
        remember(self._claims, peer, age, CLAIMS_MAX)

    def exclude(self, peer: PeerId) -> None:
        """Forget the claim of a banned peer."""
        self._claims.pop(peer, None)

    def median(self, local_age: int) -> int:
        """Return the lower median of the claims and `local_age`."""
        ages = sorted([local_age, *self._claims.values()])
        return ages[len(self._claims) // 2]

    def merged_age(
        self, local_age: int, received: Sequence[int], recent_steps: int, total_steps: int
    ) -> int:
        """Return the age of a merged model: that of its oldest input, as far as it is plausible.

        Args:
            local_age: Age of the local model before the merge.
            received: Claimed ages of the other inputs.
            recent_steps: Local steps since the last merge.
            total_steps: All local steps. An age above this falls back to what most peers confirm,
                because the first peers that this node met may have lied.
        """
        median = self.median(local_age)
        has_several_peers = len(self._claims) > 1
        speedup = 1 if has_several_peers else CATCH_UP
        plausible = max(median, local_age + speedup * recent_steps)
        oldest = max(received, default=0)
        age = max(local_age, min(oldest, plausible))
        if has_several_peers:
            confirmed = max(total_steps, int(MUCH_OLDER * median))
            return min(age, confirmed)
        return age


def merge_weights(
    local_age: int,
    received: Sequence[int],
    median_age: int,
    total_steps: int,
    *,
    own_share_min: float,
    self_weight: float | None = None,
) -> tuple[float, list[float]]:
    """Compute the weights of a merge.

    Args:
        local_age: Age of the local model.
        received: Claimed ages of the received models.
        median_age: The result of `ClaimedAges.median`.
        total_steps: All local steps of this node.
        own_share_min: Minimum share of the local model on a node that has fallen far behind.
        self_weight: A fixed share for the local model, regardless of ages.

    Returns:
        The local model's weight, and those of the received models. All are positive and finite.
    """
    ratio = median_age / max(1, local_age)
    is_behind = ratio > MUCH_OLDER
    is_newcomer = local_age < NEWCOMER_AGE

    weight_max = 1.0
    if is_behind and is_newcomer and len(received) > 1:
        weight_max = min(NEWCOMER_RATIO_MAX, ratio)
    verified_age = max(1, min(local_age, max(total_steps, NEWCOMER_AGE)))
    weights = [min(weight_max, max(1, age) / verified_age) for age in received]
    total = math.fsum(weights)

    share = self_weight
    if share is None and is_behind and not is_newcomer and own_share_min * (1 + total) > 1:
        share = own_share_min
    if share is None:
        return 1.0, weights
    return share * total / (1 - share), weights
