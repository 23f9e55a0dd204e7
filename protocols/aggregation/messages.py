"""The two messages of in-network aggregation: a poll goes down the overlay, and parts come back."""

from dataclasses import dataclass
from enum import IntEnum
from typing import Annotated

from p2pnode.protocols.aggregation.totals import TOTALS_BYTES
from p2pnode.protocols.sparse.scales import SHIFT_MAX
from p2pnode.protocols.wire.fields import Cap, exactly, pack
from p2pnode.protocols.wire.identity import (
    LOG_ID_BYTES,
    SIGNATURE_BYTES,
    Identity,
    LogId,
    PeerId,
    Verify,
    author_of,
)
from p2pnode.protocols.wire.messages import Message, message
from p2pnode.protocols.wire.signatures import bad_signature

POLL_CONTEXT = b"p2pnode/1 poll\x00"
POLL_ID_BYTES = 8
PART_ENTRIES_MAX = 32  # Per frame.
ENTRY_BYTES_MAX = 2048


class Stage(IntEnum):
    """What an aggregator asks of the members."""

    COUNT = 0  # Only state your totals. Every claim to the role begins like this.
    SUM = 1  # Send your progress too, and publish none yourself.
    END = 2  # We are too few, so publish your own updates.


@dataclass(frozen=True, slots=True)
class Poll:
    """An aggregator's request for one round.

    Attributes:
        log: Where it publishes the sum.
        number: Rises with each of its polls for that log.
        is_weak: True if it would rather leave the role to another member.
        period_ms: The longest time until its next poll.
        shift_max: The largest scale that its next entries may have; see `sparse.scales`.
        totals: The packed `Totals` of its last polls.
    """

    log: Annotated[LogId, exactly(LOG_ID_BYTES)]
    number: int
    stage: Stage
    is_weak: bool
    period_ms: int
    shift_max: Annotated[int, Cap(SHIFT_MAX)]
    totals: Annotated[bytes, exactly(TOTALS_BYTES)]

    @property
    def author(self) -> PeerId:
        """The aggregator."""
        return author_of(self.log)


@message(37)
class SignedPoll(Message):
    """A poll. The sender waits `wait_ms` for a `Part`, or for the same poll from the other side."""

    poll: Poll
    signature: Annotated[bytes, exactly(SIGNATURE_BYTES)]
    wait_ms: int

    @property
    def id(self) -> bytes:
        """The poll's name in a `Part`."""
        return self.signature[:POLL_ID_BYTES]

    def check(self, scope: bytes, verify: Verify) -> None:
        """Raise `RemoteError` unless the aggregator has signed the poll."""
        if not verify(self.poll.author, POLL_CONTEXT + scope, pack(self.poll), self.signature):
            raise bad_signature("poll with a wrong signature")


def sign_poll(identity: Identity, scope: bytes, poll: Poll, wait_s: float) -> SignedPoll:
    """Sign a poll for `scope`, which identifies the swarm and the run."""
    return SignedPoll(poll, identity.sign(POLL_CONTEXT + scope, pack(poll)), round(1000 * wait_s))


@message(38)
class Part(Message):
    """One frame of the answer to a poll: the sum of the updates of a subtree.

    The first frame is empty, and only acknowledges the poll.

    Attributes:
        poll: The `SignedPoll.id`.
        first: The slice of the first entry.
        entries: The results of `SparseCode.pack`, for one entry each.
        totals: The subtree's packed `Totals` in the answer's last frame, and else empty.
    """

    MAY_BE_LARGE = True

    poll: Annotated[bytes, exactly(POLL_ID_BYTES)]
    first: int
    entries: Annotated[tuple[Annotated[bytes, Cap(ENTRY_BYTES_MAX)], ...], Cap(PART_ENTRIES_MAX)]
    totals: Annotated[bytes, Cap(TOTALS_BYTES)]
