"""What a member remembers of its run across a restart, as a part of `SavedState`."""

from contextlib import suppress
from dataclasses import dataclass, replace
from hashlib import sha256
from typing import Annotated

from p2pnode.protocols.errors import RemoteError
from p2pnode.protocols.rounds.planned.mean import PAST_RESULTS_MAX, PastResult
from p2pnode.protocols.rounds.planned.progress import ProgressRecord
from p2pnode.protocols.wire.fields import Cap, RecordDecoder, pack
from p2pnode.protocols.wire.limits import Limits
from p2pnode.protocols.wire.messages import SignedRecord

_RECORDS_MAX = 4096  # More than the members of a swarm, and its bans.


@dataclass(frozen=True, slots=True)
class SavedProgress:
    """The state of a `ProgressMode`.

    Attributes:
        records: The members' last records, including this member's.
        results: Those of this member's calls.
        witnesses: The signed records of the members that have ended the run. They prove the end to
            those that have missed it. An open-ended run keeps all, because they name its authors.
    """

    records: Annotated[tuple[ProgressRecord, ...], Cap(_RECORDS_MAX)] = ()
    results: Annotated[tuple[PastResult, ...], Cap(PAST_RESULTS_MAX)] = ()
    witnesses: Annotated[tuple[SignedRecord, ...], Cap(_RECORDS_MAX)] = ()


def encode_progress(saved: SavedProgress, scope: bytes) -> bytes:
    """Encode the progress of the run with this signature scope. No call survives a restart."""
    records = tuple(replace(each, call=(), result=(), question=()) for each in saved.records)
    return sha256(scope).digest() + pack(replace(saved, records=records))


def decode_progress(data: bytes, scope: bytes, limits: Limits) -> SavedProgress:
    """Invert `encode_progress`. That of another run, whose checkpoint was copied, is ignored."""
    prefix = sha256(scope).digest()
    if data.startswith(prefix):
        with suppress(RemoteError):  # The other members send their records again.
            return RecordDecoder(SavedProgress).unpack(data.removeprefix(prefix), limits)
    return SavedProgress()
