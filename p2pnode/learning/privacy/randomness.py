"""Generators for the noise and the sampling of DP-SGD, which peers cannot predict.

Torch's global generator won't do: peers know its seed, and a checkpoint replays it. These
generators are seeded by the operating system and never saved. They are not cryptographically
secure.
"""

import os

import torch

# The 624 words of the Mersenne Twister, in the bytes of a CPU generator's state.
TWISTER_WORDS = slice(24, 24 + 624 * 8)


def unpredictable_generator(device: torch.device) -> torch.Generator:
    """Return a new generator on `device`, seeded from `os.urandom`."""
    generator = torch.Generator(device)
    generator.manual_seed(int.from_bytes(os.urandom(8)))
    if device.type == "cpu":  # It uses only 32 bits of a seed, and a peer could try them all.
        state = generator.get_state()
        words = state[TWISTER_WORDS]
        words.copy_(torch.frombuffer(bytearray(os.urandom(len(words))), dtype=torch.uint8))
        generator.set_state(state)
    return generator
