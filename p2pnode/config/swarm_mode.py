"""The learning mode, on which all members of a swarm must agree.

The swarm's creator chooses it, and every invitation carries it. A new member therefore doesn't need
to know it: `mode = "auto"` takes it from the invitation.
"""

from __future__ import annotations

from typing import NamedTuple

from p2pnode.protocols.modes import LEARNING_MODES

AUTO = "auto"
DEFAULT_MODE = "sparse"  # If the model supports it.
# With more authors, updates cannot get any sparser, so rounds get longer.
SPARSE_AUTHORS_MAX = 512


class SwarmMode(NamedTuple):
    """The settings that are the same for all members. The fields are named like the config keys.

    Attributes:
        mode: A key of `LEARNING_MODES`.
    """

    mode: str

    def encode(self) -> bytes:
        """Return the two bytes that an invitation carries."""
        return bytes([[*LEARNING_MODES].index(self.mode), 0])

    @classmethod
    def decode(cls, data: bytes) -> SwarmMode:
        """Reverse `encode`. Raises `ValueError` for an unknown mode."""
        number, _ = data
        if number >= len(LEARNING_MODES):
            raise ValueError("no such mode")
        return cls([*LEARNING_MODES][number])


MODELS_MODE = SwarmMode("models")
