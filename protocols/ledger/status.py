"""Status of a node's ledger: frozen data for people, metrics and checks. Never sent to peers."""

from __future__ import annotations

from dataclasses import dataclass

from p2pnode.protocols.wire.identity import PeerId


@dataclass(frozen=True, slots=True)
class LedgerStatus:
    """State of learning by a ledger. Digests are in hex, empty where there is none yet."""

    ledger: str  # digest of all signed entries that count
    entries: int  # signed entries that count, compacted ones too
    held: int  # bytes of memory that the ledger takes, about
    authors: int
    own_steps: int  # entries of our own, of all our starts, unpublished ones too
    updates: int  # local updates of others for their entries (estimate)
    unpublished: int  # entries of our own that aren't signed yet
    pending: int  # entries that count and aren't in the sum yet
    waiting: int  # entries that don't count yet: larger, or more, than those of other authors
    missing: int  # entries that peers report and we lack
    state_digest: str  # of the sum, when it was last hashed
    state_at: str  # the ledger's digest at that time
    rounds: int  # of probes
    # The reason why none of our entries are published, in a sentence; empty where all is well.
    held_back: str
    paused: bool
    # Nothing pending, unpublished or known to be missing; the last hash is of the present ledger.
    settled: bool
    forked: tuple[PeerId, ...]  # authors who signed two entries at one step of a log
    diverged: int  # times that a peer had another state for the same ledger
    compacted_entries: int  # compacted entries
    epoch: int
    # The sum over new entries of the number of active peers: the denominator of bytes per gradient.
    link_entries: int
    batches: int  # batches that were new here, or our own
    copies: int  # batches that were pushed here a second time
