"""A table's rows as tensors."""

from dataclasses import dataclass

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
