"""Effects: what a core asks its driver to do. Frozen data, no logic.

The driver carries them out in order and answers with events. It never waits for a peer: a frame
that doesn't fit into the peer's bounded queue is dropped.
"""

from __future__ import annotations

from dataclasses import field
from enum import Enum

from p2pnode.protocols.errors import Violation

from p2pnode.protocols.api.jobs import (  # isort: skip
    AccountPrivacy as AccountPrivacy,
    Adopt as Adopt,
    Apply as Apply,
    Compact as Compact,
    Fingerprint as Fingerprint,
    MergeInput as MergeInput,
    Merge as Merge,
    Train as Train,
    TrainLocally as TrainLocally,
)
from dataclasses import dataclass

from p2pnode.protocols.wire.entries import EquivocationProof, PrefixHash, SignedBatch
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.members import MembershipRecord
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.protocols.wire.messages import RecordKind, SignedRecord


@dataclass(frozen=True, slots=True)
class Dial:
    """Open a link. Answered by `PeerUp` or `DialFailed`."""

    peer: PeerId
    addresses: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Hangup:
    """Close the link to `peer` after its queued frames have been sent, or after a short
    deadline.
    """

    peer: PeerId
    reason: str


@dataclass(frozen=True, slots=True)
class Send:
    """Queue one control frame for `peer`."""

    peer: PeerId
    data: bytes


@dataclass(frozen=True, slots=True)
class SendBlob:
    """Queue chunks `first` to `first + count - 1` of blob `digest` for `peer`, behind control
    frames.

    `p2pnode.protocols.transfer.transfers.blob_frames` makes the frames. A blob that the driver no
    longer has is answered with `wire.Gone(digest)`.
    """

    peer: PeerId
    digest: Digest
    first: int
    count: int


@dataclass(frozen=True, slots=True)
class WriteChunk:
    """Keep a verified piece of blob `digest` (`size` bytes in all) at byte `offset`.

    `leaf`: its hash in the blob's Merkle tree, so that a whole blob can be served to others without
    reading it once more.
    """

    digest: Digest
    size: int
    offset: int
    data: bytes | memoryview
    leaf: bytes = field(repr=False)


@dataclass(frozen=True, slots=True)
class Discard:
    """Delete blob `digest`, whole or partial."""

    digest: Digest


@dataclass(frozen=True, slots=True)
class StoreRecord:
    """Keep a record of membership with the content `content`. `by_us`: this node has made it."""

    kind: RecordKind
    record: SignedRecord
    content: MembershipRecord
    by_us: bool


@dataclass(frozen=True, slots=True)
class AppendLedger:
    """Keep these batches and proofs.

    The core doesn't wait for it: peers can give back what a crash loses.
    """

    batches: tuple[SignedBatch, ...]
    proofs: tuple[EquivocationProof, ...] = ()


@dataclass(frozen=True, slots=True)
class TrimLedger:
    """Forget the batches below `vector`: a durable ledger checkpoint holds them."""

    vector: tuple[PrefixHash, ...]


class ReportKind(Enum):
    """Subject of a `Report`; the driver turns these into log lines and counters."""

    PEER_FAULT = "peer_fault"  # a peer broke the protocol; text gives the reason and the penalty
    REFUSED = "refused"  # another swarm, schema or version: one sentence, the same on both sides
    BANNED = "banned"  # a peer refuses this node because the swarm has banned it
    OTHER_CLASSES = "other_classes"  # a peer has other names for some classes; learning goes on
    JOINED = "joined"  # a peer entered our active view
    LEFT = "left"  # a peer left our active view
    COPIED = "copied"  # a peer reports another running node with our identity
    # A peer takes this node's models for old ones, and they get higher numbers.
    OUTDATED = "outdated"
    MERGED = "merged"  # a merge was kept
    MERGE_REFUSED = "merge_refused"  # a merge was computed but not kept
    HARMFUL = "harmful"  # a member's models have caused merges to be refused again and again
    TRANSFER_FAILED = "transfer_failed"  # a model could not be fetched from any peer
    FORKED = "forked"  # an author signed two entries at one step; that log ends there
    # The same ledger, another state: a bug or broken hardware, at one of the two nodes.
    DIVERGED = "diverged"


@dataclass(frozen=True, slots=True)
class Report:
    """Notice for people and metrics. `authors`: of the models that it is about."""

    kind: ReportKind
    peer: PeerId | None
    text: str
    penalty: float = 0.0
    authors: tuple[PeerId, ...] = ()
    violation: Violation | None = None


Effect = (
    Dial
    | Hangup
    | Send
    | SendBlob
    | WriteChunk
    | Discard
    | Train
    | Merge
    | Report
    | StoreRecord
    | TrainLocally
    | Apply
    | Fingerprint
    | AppendLedger
    | Compact
    | TrimLedger
    | Adopt
    | AccountPrivacy
)
