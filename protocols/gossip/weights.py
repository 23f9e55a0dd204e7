"""Weights of models in a merge, and the age of the merged model.

Owns both. The age that an author claims (local updates that the model has seen) can't be checked.
So a claim can only lower a model's weight below the own one's, never raise it above. Claims that
would lower the own model's weight count only as far as most peers agree (`ClaimedAges`).

- A model with fewer updates than the own one weighs less, in proportion. A model that was under way
  for hours has the age of then, while the own one has grown. So staleness needs no clock, and a
  swarm that slept isn't stale.
- The own age is hearsay too, beyond the node's own steps. A model that has seen as many updates as
  these isn't stale. Else a node whose peers mostly claim very old models would believe them, and
  then ignore every honest one.
- A newcomer has little to lose. While most peers report much older models, these weigh up to
  `ratio_max` times as much as its own: it adopts the swarm's progress in one merge.
- A node that was off for long also meets much older models, but may know something that no other
  does. The others together leave it a share of at least `own_share_min`.

Samples don't count. All nodes make steps of the same size, and with weights by samples the nodes
that have many learn less from others: they end 0.1 points lower
(docs/decisions/age-decides-a-models-weight.md).

Source: Ormándi, Hegedűs, Jelasity 2013 (age-weighted merges; the merged model's age is the
maximum). The bounds are ours.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import remember

# Local updates; a younger model is little more than its initialisation, and may be replaced
# (guess).
NEWCOMER_AGE = 100
# Times the own age: only a new node, or one that was off, meets that, since merges even out ages.
OLDER = 2.0
# A node that has heard a single peer approaches that peer's age at most this many times as fast as
# it trains (guess). At once would let any attacker make all nodes as old as it likes, and end
# everything that depends on age, such as a learning rate.
CATCH_UP = 8
# Peers whose claims are remembered, the latest: three times as many as a node has active peers.
PEERS_HEARD = 16


class ClaimedAges:
    """Ages that peers claim for their own models, the latest of each.

    Fewer than half of the peers can't move the median.
    """

    def __init__(self) -> None:
        self._claims: dict[PeerId, int] = {}  # the oldest claim first

    def hear(self, peer: PeerId, age: int) -> None:
        """Record the age that `peer` claims for its own model."""
        remember(self._claims, peer, age, PEERS_HEARD)

    def exclude(self, peer: PeerId) -> None:
        """Forget the claim of a peer that was shut out."""
        self._claims.pop(peer, None)

    def usual(self, own: int) -> int:
        """Return the median of the claimed ages and the `own` age; the lower one of two."""
        return sorted([own, *self._claims.values()])[len(self._claims) // 2]

    def merged(self, own: int, received: Sequence[int], learned: int, done: int) -> int:
        """Return the age of a merged model: the highest input, up to the usual age, or what
        `learned` own steps make likely.

        `done`: all local steps of this node. Beyond these its own age is hearsay too, and falls to
        what most peers confirm, since the first peers heard may have lied.
        """
        usual = self.usual(own)
        several = len(self._claims) > 1
        likely = own + (1 if several else CATCH_UP) * learned
        age = max(own, min(max(received, default=0), max(usual, likely)))
        return min(age, max(done, int(OLDER * usual))) if several else age


def merge_weights(
    own: int,
    received: Sequence[int],
    usual: int,
    done: int,
    *,
    ratio_max: float,
    own_share_min: float,
    self_weight: float | None = None,
) -> tuple[float, list[float]]:
    """Return the weight of the own model and those of the `received` ones, by their ages: positive
    and finite.

    `usual`: as of `ClaimedAges`. `done`: all local steps of this node. `self_weight`: the own
    share, whatever the ages.
    """
    older = usual / max(1, own)
    newcomer = own < NEWCOMER_AGE
    most = min(ratio_max, older) if older > OLDER and newcomer and len(received) > 1 else 1.0
    known = max(1, min(own, max(done, NEWCOMER_AGE)))
    weights = [min(most, max(1, age) / known) for age in received]
    share = self_weight
    if (
        share is None
        and older > OLDER
        and not newcomer
        and own_share_min * (1 + math.fsum(weights)) > 1
    ):
        share = own_share_min
    return (1.0 if share is None else share * math.fsum(weights) / (1 - share)), weights
