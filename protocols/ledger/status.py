"""A read-only view of a node's ledger, for status displays, metrics and tests."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum

from p2pnode.protocols.wire.identity import PeerId


class HoldReason(Enum):
    """Why a node is not publishing. Each value is an explanation for the user."""

    CATCHING_UP = "it is fetching many missing entries from other nodes first"
    SLOW_LINKS = "the bandwidth is saturated; the next entry contains all steps since the last"
    BYZANTINE_BOUND = "its next entry waits until others have contributed as much"


@dataclass(frozen=True, slots=True, kw_only=True)
class DepartureStatus:
    """A node's progress since `Finish`.

    Attributes:
        is_published: True once the last round is over.
        is_delivered: True if all connected peers have acknowledged this node's entries.
        is_agreed: True if all connected peers report the same ledger, and all of it is in the sum.
        peers: The members that are connected or have published recently, sorted. It is empty if no
            member is connected.
    """

    is_published: bool
    is_delivered: bool
    is_agreed: bool
    peers: tuple[PeerId, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class LedgerStatus:
    """The state of a ledger and of the sum of its entries. Digests are in hex.

    Attributes:
        ledger: Digest of all valid, signed entries.
        entries: Number of valid entries, including compacted entries.
        memory_bytes: Estimated memory use of the ledger.
        authors: Number of authors.
        own_steps: This node's entries from all its starts, including unpublished entries.
        updates: Estimated number of local steps behind the other authors' entries.
        unpublished: This node's entries that are not signed yet.
        pending: Entries that are not in the sum yet.
        waiting: Entries that the Byzantine bound does not admit to the sum yet.
        missing: Entries that peers report and this node lacks.
        state_digest: The last hash of the sum, or empty if there is none yet.
        state_at: The ledger's digest at the time of that hash.
        rounds: Number of completed rounds of training.
        density: This node's updates hold one value in this many, so higher is sparser. It is 0 in
            `scalars` mode.
        held_back: Why this node is not publishing, or None.
        paused: True if training is paused.
        settled: True if nothing is pending, unpublished or missing, and `state_digest` is current.
        caught_up: True once the sum holds what the first peers had when they connected.
        forked: Authors who signed two different entries for one position.
        diverged: How often a peer reported a different sum for the same ledger.
        compacted_entries: Number of entries that are in the sum but no longer in memory.
        compactions: Number of compactions since the start.
        participants: Number of members that have published recently, including this node.
        conflicts: Peers whose history cannot be merged with this node's, each with the time on the
            driver's clock since which that is known. One side will adopt the other's checkpoint.
        adoptions: Number of checkpoints that have been adopted since the start.
        on_probation: The sources of an adopted checkpoint that has not passed its probation yet.
        distrusted: Peers whose checkpoints are currently refused, because their last one was bad.
        link_entries: New entries times active peers: the denominator of bytes per gradient.
        batches: Number of new batches, received or produced.
        copies: Number of batches that were pushed to this node a second time.
        departure: None until `Finish`.
        waits_for_links: True if the current update is withheld because of the links, even briefly.
    """

    ledger: str
    entries: int
    memory_bytes: int
    authors: int
    own_steps: int
    updates: int
    unpublished: int
    pending: int
    waiting: int
    missing: int
    state_digest: str
    state_at: str
    rounds: int
    density: int
    held_back: HoldReason | None
    paused: bool
    settled: bool
    caught_up: bool
    forked: tuple[PeerId, ...]
    diverged: int
    compacted_entries: int
    compactions: int
    participants: int
    conflicts: tuple[tuple[PeerId, float], ...]
    adoptions: int
    on_probation: tuple[PeerId, ...]
    distrusted: tuple[PeerId, ...]
    link_entries: int
    batches: int
    copies: int
    departure: DepartureStatus | None = None
    waits_for_links: bool = False
