"""The learning mode and the Byzantine bound, on which all members of a swarm must agree.

The swarm's creator chooses them, and every invitation carries them. A new member therefore doesn't
need to know them: `mode = "auto"` takes them from the invitation.
"""

from __future__ import annotations

from typing import NamedTuple

from p2pnode.protocols.modes import LEARNING_MODES

AUTO = "auto"
DEFAULT_MODE = "sparse"  # by default, where the model suits it
# With more, modest takes fewer bytes for the same accuracy (extrapolated: docs/figures/members.md).
SPARSE_AUTHORS_MAX = 130


class SwarmMode(NamedTuple):
    """Config keys that are the same for all members.

    `mode`: a mode; `byzantine_max`: of sparse updates and scalars.
    """

    mode: str
    byzantine_max: int = 0

    def encode(self) -> bytes:
        """Return the keys as two bytes."""
        return bytes([[*LEARNING_MODES].index(self.mode), self.byzantine_max])

    @classmethod
    def decode(cls, data: bytes) -> SwarmMode:
        """Return the keys in `data`, two bytes. Raises ValueError for an unknown mode."""
        number, byzantine_max = data
        if number >= len(LEARNING_MODES):
            raise ValueError("no such mode")
        return cls([*LEARNING_MODES][number], byzantine_max)


MODELS_MODE = SwarmMode("models")
