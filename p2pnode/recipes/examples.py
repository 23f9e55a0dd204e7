"""A table's rows as tensors."""

from __future__ import annotations

from dataclasses import dataclass
from hashlib import sha256

import torch
from torch import Tensor


@dataclass(frozen=True, slots=True)
class Examples:
    """Preprocessed examples.

    Attributes:
        inputs: The model's inputs, float32 of shape (examples, features).
        targets: Shape (examples,). Indexes of the classes as int64, or, for regression,
            float32 in the label's units.
    """

    inputs: Tensor
    targets: Tensor

    def __len__(self) -> int:
        return len(self.targets)

    def __add__(self, other: Examples) -> Examples:
        inputs = torch.cat([self.inputs, other.inputs])
        return Examples(inputs, torch.cat([self.targets, other.targets]))

    def digest(self) -> bytes:
        """Return a digest that ignores the examples' order. Never send it to peers."""
        rows = zip(self.inputs.numpy(), self.targets.numpy(), strict=True)
        hashes = (sha256(inputs.tobytes() + target.tobytes()).digest() for inputs, target in rows)
        return sha256(b"".join(sorted(hashes))).digest()
