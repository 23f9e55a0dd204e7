"""Sample the trainers of a round without a list of members.

A member's *position* is a hash of its key and the round's base model, so a key cannot be chosen to
be sampled. A round announces a *share* of all positions, and each node checks its own position
against it. The share adapts from round to round to reach the desired number of trainers.

Sources: de Vos et al. 2023 (MoDeST sorts members by a hash of key and round); Gilad et al. 2017
(cryptographic sortition in Algorand).
"""

from __future__ import annotations

from hashlib import sha256

from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.merkle import Digest

NUM_POSITIONS = 1 << 32  # A share of this size samples every member.

# The sample size varies and some members are offline, so the target is raised by this many standard
# deviations: by a quarter for ten trainers. Not tuned.
OVERSAMPLING = 0.8
ASSUMED_MEMBERS = 64  # For the first round. A round with too few trainers is widened. Not tuned.
SHARE_SMOOTHING = 0.5  # How far the share moves toward the last round's ideal value. Not tuned.


def sample_position(peer: PeerId, base: Digest) -> int:
    """Return a member's position, below `NUM_POSITIONS`, in the round that starts from `base`."""
    return int.from_bytes(sha256(base + peer).digest()[:4])


def first_share(target: int) -> int:
    """Return the share for the first round, when the number of members is unknown."""
    return min(NUM_POSITIONS, NUM_POSITIONS * target // ASSUMED_MEMBERS)


def next_share(share: int, joined: int, target: int) -> int:
    """Return the share expected to sample `target` members, given that `share` sampled `joined`."""
    correction = (target + OVERSAMPLING * target**0.5) / max(1, joined)
    return max(1, min(NUM_POSITIONS, int(share * correction**SHARE_SMOOTHING)))
