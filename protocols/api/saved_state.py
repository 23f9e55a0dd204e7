"""The part of a core's state that survives a restart, and its encoding.

`Core.saved_state` produces it. The driver stores it with each checkpoint and passes it to the next
core. That core validates it: tables that exceed the current limits lose their oldest rows,
signatures are verified again, and revoked rows are dropped.

`SavedState.merged` belongs to the checkpoint's model, so take the state together with the
checkpoint or after it, never before. A model counts as merged from the moment it is chosen for a
merge, which ensures that no model in the checkpoint is merged again (ARCHITECTURE.md, S2).
"""

from dataclasses import dataclass, field
from typing import Annotated, NamedTuple

from p2pnode.protocols.errors import RemoteError
from p2pnode.protocols.wire.entries import SavedLedger
from p2pnode.protocols.wire.fields import Amount, Cap, RecordDecoder, pack
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import Limits
from p2pnode.protocols.wire.messages import OfferBody, Signature, SignedOffer, SignedRecord

# At the default limits, running statistics take up to 9 MB, a fitted layer 4 MB, and the rest 1 MB.
SAVED_STATE_BYTES_MAX = 15 << 20
# A change of the encoding, or of a record in it, also needs a migration of the checkpoint's note.
FORMAT_VERSION = 7


@dataclass(frozen=True, slots=True, kw_only=True)
class SavedState:
    """The tables that a core passes to its successor, each with its oldest row first.

    Attributes:
        merged: For each author, the newest offer that was chosen for a merge.
        scores: Penalty points of peers.
        statistics: The members' records of their running statistics.
        setups: The records of the run's setup, and of refused members.
        progress: The members and the position of a planned run; see `rounds.planned.saved`.
        refit: The signed result of the latest refit; see `refit.results`.
        ledger: Stored incrementally, separately from checkpoints, and therefore not encoded here.
    """

    merged: tuple[SignedOffer, ...] = ()
    scores: tuple[tuple[PeerId, float], ...] = ()
    statistics: tuple[SignedRecord, ...] = ()
    setups: tuple[SignedRecord, ...] = ()
    progress: bytes = b""
    refit: bytes = field(default=b"", repr=False)
    ledger: SavedLedger = field(default_factory=SavedLedger)


EMPTY_SAVED_STATE = SavedState()


def encode_saved_state(state: SavedState) -> bytes:
    """Encode `state`. For a core within its limits, this takes at most `SAVED_STATE_BYTES_MAX`."""
    merged = [(signed.body, signed.signature) for signed in state.merged]
    records = (state.statistics, state.setups, state.progress, state.refit)
    return pack((FORMAT_VERSION, merged, state.scores, *records))


def saved_state_version(data: bytes) -> int:
    """Return the version of an encoded state: the first item of its array, which takes a byte."""
    return int.from_bytes(data[1:2])


def decode_saved_state(data: bytes, limits: Limits) -> SavedState:
    """Invert `encode_saved_state`. Tables that exceed `limits` keep their newest rows.

    Raises:
        ValueError: The data is damaged, or has another format version.
    """
    if len(data) > SAVED_STATE_BYTES_MAX:
        raise ValueError(f"saved state of {len(data)} bytes is too large")
    try:
        tables = RecordDecoder(_Tables).unpack(data, limits)
        if tables.version != FORMAT_VERSION:
            raise ValueError(f"saved state has unsupported version {tables.version}")
        return SavedState(
            merged=tuple(row.signed(limits) for row in tables.merged[-limits.authors_max :]),
            scores=tables.scores[-limits.scores_max :],
            statistics=tables.statistics,
            setups=tables.setups,
            progress=tables.progress,
            refit=tables.refit,
        )
    except RemoteError as error:
        raise ValueError(f"damaged saved state: {error.reason}") from None


_ANY_SIZE = Cap(SAVED_STATE_BYTES_MAX)


class _ScoreRow(NamedTuple):
    peer: PeerId
    points: Amount


@dataclass(frozen=True, slots=True)
class _OfferRow:
    body: OfferBody
    signature: Signature

    def signed(self, limits: Limits) -> SignedOffer:
        return SignedOffer.parse(self.body, self.signature, pull=False, limits=limits)


@dataclass(frozen=True, slots=True)
class _Tables:
    version: int
    merged: Annotated[tuple[_OfferRow, ...], _ANY_SIZE]
    scores: Annotated[tuple[_ScoreRow, ...], _ANY_SIZE]
    statistics: Annotated[tuple[SignedRecord, ...], _ANY_SIZE]
    setups: Annotated[tuple[SignedRecord, ...], _ANY_SIZE]
    progress: Annotated[bytes, _ANY_SIZE]
    refit: Annotated[bytes, _ANY_SIZE]
