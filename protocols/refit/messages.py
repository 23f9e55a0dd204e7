"""The messages of a refit. Questions, sums and results may exceed a frame, and travel in pieces."""

from dataclasses import dataclass, field
from enum import IntEnum
from typing import Annotated

from p2pnode.protocols.api.refit import (
    ATTACHED_VALUES_MAX,
    COMPARISON,
    EXCHANGES_MAX,
    LAYER_BYTES_MAX,
    LAYER_ID_BYTES,
)
from p2pnode.protocols.wire.fields import Cap, exactly
from p2pnode.protocols.wire.messages import Message, message

ID_BYTES = 8
MODEL_BYTES = 16
LOG_TAG_BYTES = 6
LISTED_LOGS_MAX = 64
WAIT_MS_MAX = 120_000  # For one exchange. The first includes a forward pass over 4,096 samples.
PIECE_BYTES = 32 << 10  # Within a control frame. The pieces of a payload fit in a link's queue.
PAYLOAD_BYTES_MAX = LAYER_BYTES_MAX + (1 << 17)  # With the names, or the sums of each class.
WINDOW_BYTES = 32 * PIECE_BYTES  # For one `ResultWanted`. Other messages wait behind it.
Offset = Annotated[int, Cap(PAYLOAD_BYTES_MAX + 4 * ATTACHED_VALUES_MAX)]

Id = Annotated[bytes, exactly(ID_BYTES)]
ModelId = Annotated[bytes, exactly(MODEL_BYTES)]


@dataclass(frozen=True, slots=True)
class LogCount:
    """The number of entries of the log whose id has the hash `tag`."""

    tag: Annotated[bytes, exactly(LOG_TAG_BYTES)]
    count: int


@message(39)
class FitPoll(Message):
    """Begins a refit, and asks for the sums at the trained layer.

    Attributes:
        number: Above that of all refits that its leader knows. With `id`, it ranks rivals.
        model: Identifies the ledger and the running statistics.
        entries: The number of entries in that ledger.
        counts: The logs that have grown last, if training goes on. Otherwise it is empty.
        layer: A hash of the layer's tensor names, or `COMPARISON` and a hash of the kept model.
        wait_ms: How long the sender waits for each answer.
    """

    number: int
    id: Id
    model: ModelId
    entries: int
    counts: Annotated[tuple[LogCount, ...], Cap(LISTED_LOGS_MAX)]
    layer: Annotated[bytes, Cap(LAYER_ID_BYTES)]
    wait_ms: Annotated[int, Cap(WAIT_MS_MAX)]

    @property
    def is_training(self) -> bool:
        """True if the members go on training during the refit."""
        return bool(self.counts)

    @property
    def is_comparison(self) -> bool:
        """True if the members only compare two models."""
        return self.layer.startswith(COMPARISON)

    @property
    def wait_s(self) -> float:
        """`wait_ms` in seconds."""
        return self.wait_ms / 1000


@message(40)
class FitLeft(Message):
    """The sender takes no part in a refit. If it is the receiver's parent, the refit is over."""

    id: Id


class Payload(IntEnum):
    """What a `FitPiece` belongs to."""

    QUESTION = 0  # The change of the layer at which the next sums are wanted.
    SUMS = 1  # Empty if no member of the subtree has any.
    RESULT = 2  # In a refit, `Result.data`. In answer to a `ResultWanted`, a `Result.window`.


@message(41)
class FitPiece(Message):
    """The bytes of a payload from `offset` on. Only the last piece is shorter than `PIECE_BYTES`.

    Attributes:
        id: That of the refit, or of the result that was asked for.
        exchange: The number of earlier exchanges in the refit.
    """

    MAY_BE_LARGE = True

    id: Id
    kind: Payload
    exchange: Annotated[int, Cap(EXCHANGES_MAX - 1)]
    offset: Offset
    data: Annotated[bytes, Cap(PIECE_BYTES)] = field(repr=False)


@message(42)
class ResultNotice(Message):
    """States the sender's result for a model.

    Attributes:
        id: Identifies the result, or is empty if the sender has none.
        is_final: True if the run has ended with it.
    """

    model: ModelId
    has_layer: bool
    number: int
    id: Annotated[bytes, Cap(ID_BYTES)]
    is_final: bool

    @property
    def rank(self) -> tuple[bool, int, bytes]:
        """See `Result.rank`."""
        return self.has_layer, self.number, self.id

    @property
    def priority(self) -> tuple[bool, bool, int, bytes]:
        """Of several results that peers offer, the highest is fetched first."""
        return self.is_final, *self.rank


@message(43)
class ResultWanted(Message):
    """Asks for one window of the result of a `ResultNotice`."""

    id: Id
    offset: Offset


RefitMessage = FitPoll | FitLeft | FitPiece | ResultNotice | ResultWanted
