"""What the core, the trainer and the status know about a refit; see `protocols.refit`."""

from dataclasses import dataclass, field
from enum import Enum, IntEnum
from hashlib import sha256
from typing import Annotated, Self

from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.fields import Cap

LAYER_VALUES_MAX = 1 << 20  # Such as 1,000 classes with 1,024 features, or 100 with 10,000.
LAYER_FEATURES_MAX = 1 << 14
LAYER_CLASSES_MAX = 1 << 12
LAYER_BYTES_MAX = 4 * LAYER_VALUES_MAX
WHOLE_MODEL = "*"  # In place of a name: the values are those of all shared parameters.
ATTACHED_VALUES_MAX = 120 << 20  # Of a kept model. It must fit in one message of the trainer.
ATTACHED = "#"  # In place of the bias: the values are the attachment's SHA-256, in hexadecimal.
WITH_AVERAGES = "+"  # Before a name, if the values end with pooled averages.
LAYER_ID_BYTES = 8
COMPARISON = b"\x00cmp"  # The start of a `FitPoll.layer` that asks for a comparison.
AVERAGES = b"\x00avg"  # Likewise, for a refit whose first exchange pools moving averages.
TENSOR_NAME_BYTES_MAX = 512
NAMED_CLASSES_MAX = 8
EXCHANGES_MAX = 10  # In one refit.
LOSS_UNITS = 1000  # Per nat.


class RefitOutcome(IntEnum):
    """How a refit has ended. With `KEPT`, the fitted layer replaces the trained one."""

    KEPT = 0
    NO_GAIN = 1
    LACKS_MEMBERS = 2  # Too few of those that have trained the model have sent sums.
    LACKS_CLASSES = 3
    HARMS_CLASSES = 4
    EARLIER_IS_BETTER = 5  # The model that members have kept from an earlier refit.
    # A comparison ends with that outcome, or with one of these.
    LATEST_IS_BEST = 6
    UNCOMPARED = 7  # Also for pooled averages without a layer.

    @property
    def lacks_sums(self) -> bool:
        """True if a refit has failed because of a member or a class."""
        return self in (RefitOutcome.LACKS_MEMBERS, RefitOutcome.LACKS_CLASSES)


class RefitObstacle(Enum):
    """Why a member sends no sums. It still uses the layer that the others have fitted."""

    NONE = "none"
    OFF = "off"  # By a setting, a privacy budget or a data cap.
    UNTRAINED = "untrained"  # It has not published a step yet, or only evaluates.
    DROPS_ROUNDS = "drops-rounds"
    OTHER_MODEL = "other-model"  # Without a ledger, it has not come to agree with the others.
    NO_LAYER = "no-layer"  # The last layer is not linear, shared, untied and small enough.
    NO_INPUTS = "no-inputs"  # The script's inputs can't be passed to its model again.
    OTHER_LOSS = "other-loss"  # The gradients are not those of a known cross-entropy.
    FEW_SAMPLES = "few-samples"

    @property
    def is_silencing(self) -> bool:
        """False if at most the last layer is in the way, so that the member sends other sums."""
        return self in (
            RefitObstacle.OFF,
            RefitObstacle.UNTRAINED,
            RefitObstacle.DROPS_ROUNDS,
            RefitObstacle.OTHER_MODEL,
        )


@dataclass(frozen=True, slots=True)
class FittedLayer:
    """The values of a last layer.

    Attributes:
        weight: The name of its matrix, `WHOLE_MODEL`, or empty if there is no layer.
        bias: The name of its bias, `ATTACHED`, or empty if the bias is not trained.
        values: The matrix and then the bias, as little-endian 32-bit floats, or else a hash.
    """

    weight: Annotated[str, Cap(TENSOR_NAME_BYTES_MAX)] = ""
    bias: Annotated[str, Cap(TENSOR_NAME_BYTES_MAX)] = ""
    values: Annotated[bytes, Cap(LAYER_BYTES_MAX)] = field(default=b"", repr=False)

    @property
    def is_whole(self) -> bool:
        """True if it holds a whole model that a member has kept."""
        return self.weight.removeprefix(WITH_AVERAGES) == WHOLE_MODEL

    @property
    def is_attached(self) -> bool:
        """True if it holds only the hash of a kept model, whose values are an attachment."""
        return self.is_whole and self.bias == ATTACHED

    @classmethod
    def naming(cls, attachment: bytes) -> Self:
        """Return what stands for the values of a large model."""
        return cls(WHOLE_MODEL, ATTACHED, sha256(attachment).hexdigest().encode())

    def names(self, attachment: bytes) -> bool:
        """Return True if this stands for the attachment. Averages may follow the hash."""
        return self.is_attached and self.values.startswith(self.naming(attachment).values)


@dataclass(frozen=True, slots=True)
class RefitReport:
    """What a refit has found.

    Attributes:
        members: The number of members that have sent sums.
        loss_before: The trained layer's loss on their held-out samples, in `LOSS_UNITS`.
        loss_after: That of the best fitted layer.
        classes: The first few that are lacking or would be harmed.
    """

    outcome: RefitOutcome
    members: int = 0
    loss_before: int = 0
    loss_after: int = 0
    classes: Annotated[tuple[int, ...], Cap(NAMED_CLASSES_MAX)] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelCut:
    """Names one shared model exactly: the trainer's sum, without its latest entries.

    Attributes:
        position: The next position of this node's log. A loop may have published beyond it.
        beyond: The entries to leave out, in the order of their logs.
        is_copied: True if the model must outlast further updates.
    """

    position: int
    beyond: tuple[EntryRange, ...] = ()
    is_copied: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class RefitStatus:
    """A member's view of the refit.

    Attributes:
        report: On the latest refit, or None if there was none.
        is_used: True if the trainer was asked to serve a fitted layer.
        serves_earlier: True if it serves an earlier model, which is better on everyone's data.
        obstacle: Why this member sends no sums.
    """

    report: RefitReport | None = None
    is_used: bool = False
    serves_earlier: bool = False
    obstacle: RefitObstacle = RefitObstacle.UNTRAINED
