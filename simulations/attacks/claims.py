"""Attacks that make false claims in a model's offer.

Each function takes the honest offer and the attacker's fake identities, and returns the offers to
send instead. The attacker holds all of these keys, and signs each offer with its author's key.
"""

from collections.abc import Sequence
from dataclasses import replace

from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.messages import Offer

INFLATED_VALUE = 10**9
SYBIL_IDENTITIES = 8  # Per attacker.


def ages(offer: Offer, names: Sequence[PeerId]) -> Sequence[Offer]:
    """Claim an age of 10^9 steps. Older models weigh more (Ormándi et al. 2013)."""
    return [replace(offer, age=INFLATED_VALUE)]


def samples(offer: Offer, names: Sequence[PeerId]) -> Sequence[Offer]:
    """Claim 10^9 samples. Federated averaging weights by samples (McMahan et al. 2017)."""
    return [replace(offer, samples=INFLATED_VALUE)]


def sybil(offer: Offer, names: Sequence[PeerId]) -> Sequence[Offer]:
    """Repeat the offer under each fake identity (Douceur 2002, *The Sybil Attack*)."""
    return [offer, *(replace(offer, author=name) for name in names)]
