"""Seed and restore the global random generators of Python, NumPy and torch."""

import random
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
import torch
from torch import nn


def seed_python_and_numpy(seed: int) -> None:
    """Seed the global generators from which scikit-learn, pandas and many transforms draw."""
    random.seed(seed)
    np.random.seed(seed % (1 << 32))


@contextmanager
def keeping_random_state(model: nn.Module | None = None) -> Iterator[None]:
    """Restore the global generators of Python, NumPy and torch, also on the device of `model`."""
    device = torch.device("cpu") if model is None else next(model.parameters()).device
    accelerators = [] if device.type == "cpu" else [device]
    python_state = random.getstate()
    numpy_state = np.random.get_state()
    try:
        with torch.random.fork_rng(accelerators, device_type=device.type):
            yield
    finally:
        random.setstate(python_state)
        np.random.set_state(numpy_state)
