"""Messages of `modest` mode.

A round is announced to every member, at about 250 bytes per link. All other messages follow the
links of that announcement: trainers report up to the aggregator, and its heartbeats travel down to
them. Models are offered as in `models` mode, with `SignedOffer` and `ForwardedOffer`.
"""

from dataclasses import dataclass, field
from hashlib import sha256
from typing import Annotated

from p2pnode.protocols.modest.sampling import NUM_POSITIONS
from p2pnode.protocols.wire.fields import Cap, RecordDecoder, exactly, pack
from p2pnode.protocols.wire.identity import Identity, PeerId
from p2pnode.protocols.wire.merkle import DIGEST_BYTES, Digest
from p2pnode.protocols.wire.messages import Message, Signature, message

SIGNING_CONTEXT = b"p2pnode/1 round\x00"
BRANCHES_MAX = 8
BRANCH_TAG_BYTES = 4
ROUND_ID_BYTES = 16
ATTEMPTS_MAX = 1 << 20
ROUND_BODY_BYTES_MAX = 256
HEARTBEAT_BODY_BYTES_MAX = 8192
TRAINERS_MAX = 64  # Trainers tracked per round: six times the usual sample size.
# Interval between an aggregator's heartbeats to all participants of the round.
BEAT_S = 0.5


@dataclass(frozen=True, slots=True)
class Branch:
    """A sequence of consecutive rounds that ends with round number `last`.

    A node that replaces a failed aggregator starts a new branch.
    """

    tag: Annotated[bytes, exactly(BRANCH_TAG_BYTES)]
    last: int


@dataclass(frozen=True, slots=True)
class Round:
    """An aggregator's call to train a model.

    Attributes:
        aggregator: The member that merges the trained models.
        number: The round number. It wraps around.
        attempt: How often this round has been restarted.
        share: Members whose `sample_position` is below this value train.
        base: Digest of the model to start from.
        size: Size of that model, in bytes.
        age: Age of that model, in optimizer steps.
        branches: The latest branches in the history of `base`. The last one contains this round.
        is_last: True if nobody trains, and all members adopt `base` exactly.
    """

    aggregator: PeerId
    number: int
    attempt: Annotated[int, Cap(ATTEMPTS_MAX)]
    share: Annotated[int, Cap(NUM_POSITIONS, minimum=1)]
    base: Digest
    size: int
    age: int
    branches: Annotated[tuple[Branch, ...], Cap(BRANCHES_MAX, minimum=1)]
    is_last: bool = False


@dataclass(frozen=True, slots=True)
class Contribution:
    """A trained model that went into a round's result."""

    author: PeerId
    digest: Digest


@dataclass(frozen=True, slots=True)
class RoundHeartbeat:
    """An aggregator's periodic report to the trainers of its round.

    Attributes:
        round: The `SignedRound.id` of the round.
        sequence: Counts the heartbeats of this round.
        result: Digest of the aggregated model, or empty before the merge.
        share: The share for the next round.
        inputs: The models that were merged with the aggregator's local model.
    """

    round: Annotated[bytes, exactly(ROUND_ID_BYTES)]
    sequence: int
    result: Annotated[bytes, Cap(DIGEST_BYTES)]
    share: Annotated[int, Cap(NUM_POSITIONS)]
    inputs: Annotated[tuple[Contribution, ...], Cap(TRAINERS_MAX)]


ROUND_DECODER = RecordDecoder(Round)
HEARTBEAT_DECODER = RecordDecoder(RoundHeartbeat)


@message(30)
class SignedRound(Message):
    """An encoded `Round`, signed by its aggregator."""

    body: Annotated[bytes, Cap(ROUND_BODY_BYTES_MAX)]
    signature: Signature = field(repr=False)

    @property
    def id(self) -> bytes:
        """The identifier by which other messages refer to this round."""
        return sha256(self.body).digest()[:ROUND_ID_BYTES]


@message(31)
class JoinRound(Message):
    """Reports toward the aggregator that `trainer` takes part in a round."""

    round: Annotated[bytes, exactly(ROUND_ID_BYTES)]
    trainer: PeerId


@message(32)
class SignedHeartbeat(Message):
    """An encoded `RoundHeartbeat`, signed by the aggregator."""

    body: Annotated[bytes, Cap(HEARTBEAT_BODY_BYTES_MAX)]
    signature: Signature = field(repr=False)


@message(33)
class OfferRequest(Message):
    """Asks a peer to offer a model, after fetching it first if necessary."""

    digest: Digest


def sign_round(identity: Identity, scope: bytes, round_: Round) -> SignedRound:
    """Sign a round for the swarm and schema that `scope` identifies."""
    body = pack(round_)
    return SignedRound(body, identity.sign(SIGNING_CONTEXT + scope, body))


def sign_heartbeat(identity: Identity, scope: bytes, heartbeat: RoundHeartbeat) -> SignedHeartbeat:
    """Sign a heartbeat for the swarm and schema that `scope` identifies."""
    body = pack(heartbeat)
    return SignedHeartbeat(body, identity.sign(SIGNING_CONTEXT + scope, body))
