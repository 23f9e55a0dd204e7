"""The gradients that members exchange with `share_gradients`; see `rounds.planned.gradients`.

A gradient consists of *blocks* of `BLOCK_SIZE` values. Its bytes are the scale of each block as a
little-endian float32, and then all values as int8. Each tensor begins a new block, and a large
matrix is replaced by its factors; see `p2pnode.learning.gradients`. A tensor without a gradient
has zeros, and the scale `NO_GRADIENT`.
"""

from dataclasses import dataclass, field
from enum import Enum, auto

BLOCK_SIZE = 256
SCALE_BYTES = 4
BLOCK_BYTES = SCALE_BYTES + BLOCK_SIZE
NO_GRADIENT = -1.0
SCALE_MAX = 1e12  # The square of a mean's norm is then finite in float32.


@dataclass(frozen=True, slots=True, kw_only=True)
class Gradient:
    """One member's part of a step.

    Attributes:
        data: Nothing if the gradient is *empty*: skipped, malformed or not finite.
        samples: The size of the member's data set, which is its weight.
        compute_ms: How long the member has worked since its previous gradient.
    """

    data: bytes = field(default=b"", repr=False)
    samples: int = 0
    compute_ms: int = 0


class StepKind(Enum):
    """Which gradient a member steps on."""

    SHARED = auto()  # The members' weighted mean.
    MISSED = auto()  # None, because the others have gone on, and no longer keep theirs.
    OWN = auto()  # Its own, because the step doesn't count.
    CAPPED = auto()  # Its own, because its data cap is nearly used up.


@dataclass(frozen=True, slots=True, kw_only=True)
class GradientStatus:
    """What `share_gradients` has done since the node's start.

    Attributes:
        shared_steps: Steps on the members' mean.
        missed_steps: Steps without a gradient, while this member was catching up.
        skipped: Gradients of any member that were left out, because it had none to send.
        invalid: Those that were left out as malformed or not finite.
    """

    shared_steps: int = 0
    missed_steps: int = 0
    skipped: int = 0
    invalid: int = 0
