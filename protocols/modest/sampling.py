"""Sample the trainers of a round without a list of members.

A member's *position* is a hash of its key and the round's base model, so a key cannot be chosen to
be sampled. A round announces a *share* of all positions, and each node checks its own position
against it. The share adapts from round to round to reach the desired number of trainers.

Before the first round, each member draws a uniform *lot*, and waits for a time that grows with its
logarithm. So few members begin before they hear of the first. And the lowest of n lots is about
1 / n, which gives that member an estimate of the swarm's size.

Sources: de Vos et al. 2023 (MoDeST sorts members by a hash of key and round); Gilad et al. 2017
(cryptographic sortition in Algorand).
"""

import math
from hashlib import sha256

from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.merkle import Digest

NUM_POSITIONS = 1 << 32  # A share of this size samples every member.

# The sample size varies and some members are offline, so the target is raised by this many standard
# deviations: by a quarter for ten trainers.
OVERSAMPLING = 0.8
MEMBERS_MAX = 4096  # In a larger swarm, several members begin a first round.
ASSUMED_MEMBERS = 64  # By a member of an open swarm that has no peers.
LOT_BASE = 8  # A lot that is this many times as high waits for one more round trip.
SHARE_SMOOTHING = 0.5  # How far the share moves toward the last round's ideal value.


def sample_position(peer: PeerId, base: Digest) -> int:
    """Return a member's position, below `NUM_POSITIONS`, in the round that starts from `base`."""
    return int.from_bytes(sha256(base + peer).digest()[:4])


def first_wait(lot: float, members_max: int) -> float:
    """Return for how many round trips a member with this lot, up to 1, waits for a first round."""
    return 1 + math.log(1 + lot * members_max, LOT_BASE)


def first_share(target: int, members: float) -> int:
    """Return the share for the first round, in a swarm of about this size."""
    return max(1, min(NUM_POSITIONS, int(NUM_POSITIONS * _oversampled(target) / members)))


def next_share(share: int, joined: int, target: int) -> int:
    """Return the share expected to sample `target` members, given that `share` sampled `joined`."""
    correction = _oversampled(target) / max(1, joined)
    return max(1, min(NUM_POSITIONS, int(share * correction**SHARE_SMOOTHING)))


def _oversampled(target: int) -> float:
    return target + OVERSAMPLING * math.sqrt(target)
