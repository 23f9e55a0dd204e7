"""Decode sparse entries to tensors on the model's device."""

from __future__ import annotations

import torch
from torch import Tensor

from p2pnode.protocols.sparse.code import SparseCode


def decode(
    code: SparseCode, codes: bytes, first: int, device: torch.device
) -> tuple[Tensor, Tensor]:
    """Decode consecutive entries of any densities, starting at step `first`.

    Returns:
        The int64 indices of the changed parameters, and their int32 changes in units of 2^-24.
        Both are on `device`, and in the order of the entries.
    """
    indices, values = code.integers(codes, first)
    return torch.from_numpy(indices).to(device), torch.from_numpy(values).to(device)
