"""State of a core that survives its process: its model's history, its ledger, and its knowledge of
peers.

Owns the data and its bytes: models of other authors merged into ours (`merged`; S2 over restarts),
penalty points (`scores`), models kept for absent peers (`carried`) and models fetched in part
(`partials`). `Core.saved_state` makes it. The driver stores it with each checkpoint and passes it
to the next core, `after_downtime` by the downtime. The parts of that core check it: a table that is
longer than today's limits loses its oldest rows, signatures are verified once more, and rows that
were revoked meanwhile are dropped.

`merged` belongs to the checkpoint's model: ask for the memory together with the checkpoint, or
after, never before. A model that was chosen for a merge counts as merged from then on, so none that
is in the checkpoint is merged again.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Annotated, NamedTuple

from p2pnode.protocols.errors import RemoteError
from p2pnode.protocols.wire.entries import SavedLedger
from p2pnode.protocols.wire.fields import Amount, Cap, RecordDecoder, pack
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import Limits
from p2pnode.protocols.wire.merkle import Digest, chunk_count
from p2pnode.protocols.wire.messages import OfferBody, Signature, SignedOffer, SignedRecord

# Four tables at LAPTOP's limits come to 300 KB, the longest records of budgets to 5 MB.
MEMORY_BYTES_MAX = 6 << 20
VERSION = 1
SEVEN_FIELDS = b"\x97"  # in msgpack; a swarm without private members has six


@dataclass(slots=True)
class ModelState:
    """Model of the node, with its history.

    `age`: local updates it has seen; `steps`: optimizer steps that this node did itself.

    `sequence`: the newest number that this node has published a model under. A new core begins with
    the number of this start (`p2pnode.node.assembly.start_number`), so nothing has to be remembered
    of earlier starts. `raises`: how often it was raised since, because peers knew higher ones.
    `is_held`: its privacy budget allows no local steps and no new offer now.
    """

    digest: Digest
    size: int
    age: int = 0
    steps: int = 0
    sequence: int = 0
    raises: int = 0
    is_held: bool = False


@dataclass(frozen=True, slots=True)
class Carried:
    """Model kept for absent peers; its blob is `signed.offer.digest`.

    `age_s`: seconds since the first peer other than its author had it, as reported by its carriers.
    """

    signed: SignedOffer
    age_s: float


@dataclass(frozen=True, slots=True)
class Partial:
    """Model fetched in part; `chunks`: indices whose bytes were verified and are on the driver's
    disk.

    The rest as `Carried`.
    """

    signed: SignedOffer
    age_s: float
    chunks: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class SavedState:
    """All tables, oldest row first.

    `merged`: the newest offer of each author given to a merge. `scores`: penalty points.

    `budgets`: the records of private members. `ledger` is stored as it grows, apart from
    checkpoints, so `encode_saved_state` leaves it out.
    """

    merged: tuple[SignedOffer, ...] = ()
    scores: tuple[tuple[PeerId, float], ...] = ()
    carried: tuple[Carried, ...] = ()
    partials: tuple[Partial, ...] = ()
    apart_s: float = 0.0  # how long the node had been short of peers
    ledger: SavedLedger = field(default_factory=SavedLedger)
    budgets: tuple[SignedRecord, ...] = ()

    @property
    def blobs(self) -> tuple[Digest, ...]:
        """Digests of the blobs that the driver has on its disk for this state, whole or in part."""
        signed = [one.signed for one in self.carried] + [one.signed for one in self.partials]
        return tuple(dict.fromkeys(one.offer.digest for one in signed))


def after_downtime(memory: SavedState, downtime_s: float) -> SavedState:
    """Return `memory` as it is after `downtime_s` seconds off (by the wall clock; below zero counts
    as zero).
    """
    off_s = max(0.0, downtime_s)
    return replace(
        memory,
        carried=tuple(replace(one, age_s=one.age_s + off_s) for one in memory.carried),
        partials=tuple(replace(one, age_s=one.age_s + off_s) for one in memory.partials),
        apart_s=memory.apart_s + off_s,
    )


EMPTY_SAVED_STATE = SavedState()


def encode_saved_state(memory: SavedState) -> bytes:
    """Encode `memory` as a `_Memory`: at most `MEMORY_BYTES_MAX` bytes for that of a core within
    its limits.
    """
    merged = [(signed.body, signed.signature) for signed in memory.merged]
    carried = [(one.signed.body, one.signed.signature, one.age_s) for one in memory.carried]
    partials = [
        (one.signed.body, one.signed.signature, one.age_s, _bits(one.chunks))
        for one in memory.partials
    ]
    tables = VERSION, merged, memory.scores, carried, partials, memory.apart_s
    return pack((*tables, memory.budgets) if memory.budgets else tables)


def decode_saved_state(data: bytes, limits: Limits) -> SavedState:
    """Decode the bytes that `encode_saved_state` made; of tables longer than `limits`, the newest
    rows.

    Raises ValueError when damaged.
    """
    if len(data) > MEMORY_BYTES_MAX:
        raise ValueError(f"a memory of {len(data)} bytes")
    try:
        read = RecordDecoder(_WithBudgets if data.startswith(SEVEN_FIELDS) else _Memory).unpack(
            data, limits
        )
        if read.version != VERSION:
            raise ValueError(f"a memory of version {read.version}")
        return SavedState(
            tuple(row.signed(limits) for row in read.merged[-limits.authors_max :]),
            read.scores[-limits.scores_max :],
            tuple(Carried(row.signed(limits), row.age_s) for row in read.carried)[
                -limits.carry_models_max :
            ],
            tuple(row.partial(limits) for row in read.partials)[-limits.parked_fetches_max :],
            read.apart_s,
            budgets=getattr(read, "budgets", ()),
        )
    except RemoteError as fault:
        raise ValueError(f"damaged memory: {fault.reason}") from None


# --- on the disk ----------------------------------------------------------------------------------

_ANY_SIZE = Cap(MEMORY_BYTES_MAX)


class _Score(NamedTuple):
    peer: PeerId
    points: Amount


@dataclass(frozen=True, slots=True)
class _OfferRow:
    body: OfferBody
    signature: Signature

    def signed(self, limits: Limits) -> SignedOffer:
        return SignedOffer.parse(self.body, self.signature, False, limits)


@dataclass(frozen=True, slots=True)
class _CarriedRow(_OfferRow):
    age_s: Amount


@dataclass(frozen=True, slots=True)
class _PartialRow(_CarriedRow):
    bitmap: Annotated[bytes, _ANY_SIZE]

    def partial(self, limits: Limits) -> Partial:
        signed = self.signed(limits)
        chunks = tuple(
            8 * at + bit
            for at, byte in enumerate(self.bitmap)
            for bit in range(8)
            if byte >> bit & 1
        )
        if chunks and chunks[-1] >= chunk_count(signed.offer.size):
            raise ValueError("damaged memory: a chunk beyond the end of its model")
        return Partial(signed, self.age_s, chunks)


@dataclass(frozen=True, slots=True)
class _Memory:
    version: int
    merged: Annotated[tuple[_OfferRow, ...], _ANY_SIZE]
    scores: Annotated[tuple[_Score, ...], _ANY_SIZE]
    carried: Annotated[tuple[_CarriedRow, ...], _ANY_SIZE]
    partials: Annotated[tuple[_PartialRow, ...], _ANY_SIZE]
    apart_s: Amount


@dataclass(frozen=True, slots=True)
class _WithBudgets(_Memory):
    budgets: Annotated[tuple[SignedRecord, ...], _ANY_SIZE]


def _bits(chunks: tuple[int, ...]) -> bytes:
    """Return indices as a bitmap: chunk i is bit i mod 8 of byte i div 8."""
    return sum({1 << index for index in chunks}).to_bytes(
        max(chunks, default=-1) // 8 + 1, "little"
    )
