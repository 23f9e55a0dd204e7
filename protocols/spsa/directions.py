"""Derive a random direction, ±1 per parameter, from a swarm, a log and a step.

The key of a direction is a hash, so an author cannot choose its direction. The bits are a
counter-based keystream, so any part of a direction can be generated on its own, at one bit per
parameter and identically on every machine.

Bit i of the AES-128-CTR keystream (first counter block 0, bits little-endian in each byte) belongs
to parameter i; a 1 means +1, a 0 means -1.

Sources: Rademacher directions, Spall, SPSA, IEEE TAC 37(3) 1992; the direction from a seed, MeZO,
Malladi et al. 2023, arXiv 2305.17333; a counter-based generator for it, Salmon et al., "Parallel
random numbers: as easy as 1, 2, 3", SC 2011. With hardware support, AES generates 10 GB/s per core,
compared with 3 GB/s for ChaCha20 and 0.25 GB/s for numpy's Philox.
"""

from collections.abc import Iterator, Sequence
from hashlib import sha256

import numpy as np
import torch
from cryptography.hazmat.primitives.ciphers import Cipher, CipherContext
from cryptography.hazmat.primitives.ciphers.algorithms import AES
from cryptography.hazmat.primitives.ciphers.modes import CTR
from numpy.typing import NDArray
from torch import Tensor

from p2pnode.protocols.wire.identity import LogId

KEY_BYTES = 16  # AES-128
ALIGNMENT = 128  # Parameters per AES block. A piece of a direction starts at a block boundary.
CONTEXT = b"p2pnode/1 direction"


def direction_key(swarm: bytes, log: LogId, step: int) -> bytes:
    """Return the 16-byte key of a direction.

    Args:
        swarm: The swarm's 16-byte digest.
        log: The log to which the entry belongs.
        step: The entry's position in the log, from 0 to 2^64 - 1.
    """
    return sha256(CONTEXT + swarm + log + step.to_bytes(8, "big")).digest()[:KEY_BYTES]


def direction_bits(key: bytes, first: int, count: int) -> NDArray[np.uint8]:
    """Return the packed direction bits of `count` parameters, starting at `first`.

    Each byte holds eight bits, in little-endian order. Padding bits are 0.

    Raises:
        ValueError: `first` is not a multiple of `ALIGNMENT`.
    """
    bits = np.frombuffer(bytearray(_keystream(key, first).update(bytes(-(-count // 8)))), np.uint8)
    if count % 8:
        bits[-1] &= (1 << count % 8) - 1
    return bits


def blocks_of_bits(keys: Sequence[bytes], size: int) -> Iterator[NDArray[np.uint8]]:
    """Yield the next `size` bytes of several directions, one per row, without end.

    Each block overwrites the previous block. A direction takes 5 µs to set up.
    """
    streams = [_keystream(key, 0).update_into for key in keys]
    zeros = bytes(size)
    # Rows are padded, because rows a power of two apart would compete for the same cache lines.
    buffer = np.zeros((len(keys), size + 64), np.uint8)
    rows = [row.data[:size] for row in buffer]
    while True:
        for stream, row in zip(streams, rows, strict=True):
            stream(zeros, row)
        yield buffer[:, :size]


def ones(bits: NDArray[np.uint8], count: int, device: torch.device) -> Tensor:
    """Unpack bits of shape (..., bytes) to a uint8 tensor of shape (..., count) on `device`.

    The bits are copied to the device before they are unpacked.
    """
    if device.type == "cpu":
        return torch.from_numpy(np.unpackbits(bits, axis=-1, count=count, bitorder="little"))
    packed = torch.from_numpy(np.ascontiguousarray(bits)).to(device)
    return unpacked(packed)[..., :count]


def unpacked(packed: Tensor) -> Tensor:
    """Unpack a uint8 tensor from shape (..., n) to (..., 8n), with operations all devices have."""
    shifts = torch.arange(8, dtype=torch.uint8, device=packed.device)
    return (packed[..., None] >> shifts & 1).flatten(-2)


def perturbed(values: Tensor, key: bytes, amount: int, first: int, count: int) -> Tensor:
    """Return `count` values from `first` on, plus `amount` times a direction, modulo 2^32.

    The result is a new int32 tensor on the same device.

    Raises:
        ValueError: `first` is not a multiple of `ALIGNMENT`.
    """
    plus = ones(direction_bits(key, first, count), count, values.device)
    return torch.add(values[first : first + count], plus, alpha=signed(2 * amount)).sub_(
        signed(amount)
    )


def signed(weight: int) -> int:
    """Wrap `weight` into the int32 range, modulo 2^32."""
    return (weight + (1 << 31)) % (1 << 32) - (1 << 31)


def _keystream(key: bytes, first: int) -> CipherContext:
    if first % ALIGNMENT:
        raise ValueError(
            f"a piece of a direction begins at a multiple of {ALIGNMENT}, not at {first}"
        )
    return Cipher(AES(key), CTR((first // ALIGNMENT).to_bytes(16, "big"))).encryptor()
