"""What a `Replicator` reports to its owner. Nothing else flows in that direction."""

from dataclasses import dataclass

from p2pnode.protocols.wire.entries import PrefixHash, SignedBatch
from p2pnode.protocols.wire.identity import PeerId


@dataclass(frozen=True, slots=True)
class BatchAdded:
    """The ledger has a new batch, of a peer or of this node."""

    batch: SignedBatch


@dataclass(frozen=True, slots=True)
class PeerJoined:
    """The exchange with a peer has begun."""


@dataclass(frozen=True, slots=True)
class CutOff:
    """The last link on which entries were exchanged has broken. It was silent from `since` on."""

    since: float


@dataclass(frozen=True, slots=True)
class HistoryReplaced:
    """The ledger continues from a checkpoint: that of `source`, or else this node's own."""

    vector: tuple[PrefixHash, ...]
    source: PeerId | None


ReplicationEvent = BatchAdded | PeerJoined | CutOff | HistoryReplaced
