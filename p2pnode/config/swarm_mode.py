"""The learning mode, on which all members of a swarm must agree.

The swarm's creator chooses it, and every invitation carries it. A new member therefore doesn't need
to know it: `mode = "auto"` takes it from the invitation.
"""

from p2pnode.protocols.modes import LEARNING_MODES

AUTO = "auto"
DEFAULT_MODE = "sparse"  # If the model supports it.
MODELS_MODE = "models"
MODE_BYTES = 2


def encode_mode(mode: str) -> bytes:
    """Return a key of `LEARNING_MODES` in the form that invitations and the key file hold."""
    return [*LEARNING_MODES].index(mode).to_bytes(MODE_BYTES, "little")


def decode_mode(data: bytes) -> str:
    """Reverse `encode_mode`. Raises `ValueError` for an unknown mode."""
    number = int.from_bytes(data, "little")
    if len(data) != MODE_BYTES or number >= len(LEARNING_MODES):
        raise ValueError("no such mode")
    return [*LEARNING_MODES][number]
