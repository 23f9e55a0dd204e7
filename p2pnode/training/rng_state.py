"""x"""

from __future__ import annotations

import random

import numpy as np
import torch

from p2pnode.training.checkpoint_file import CheckpointFile
from p2pnode.training.packing import Json, Tensors


def save_rng_state(device: torch.device, shard: np.random.Generator, tensors: Tensors) -> Json:
    """Return the state of every generator that a task may draw from: torch's, numpy's, Python's and
    the shard's.
    """
    tensors["rng.torch"] = torch.get_rng_state()
    if device.type == "cuda":
        tensors["rng.cuda"] = torch.cuda.get_rng_state(device)
    kind, keys, at, has_gauss, gauss = np.random.get_state(legacy=True)
    version, words, next_gauss = random.getstate()
    tensors["rng.numpy"] = torch.from_numpy(np.asarray(keys, np.uint32))
    tensors["rng.python"] = torch.tensor(words, dtype=torch.int64)
    return {
        "numpy": [str(kind), int(at), int(has_gauss), float(gauss)],
        "python": [version, next_gauss],
        "shard": dict(shard.bit_generator.state),
    }


def restore_rng_state(
    file: CheckpointFile, tree: Json, device: torch.device, shard: np.random.Generator
) -> None:
    """Restore the state of all generators. Raises ConfigError when `tree` has none."""
    try:
        kind, at, has_gauss, gauss = tree["numpy"]
        version, next_gauss = tree["python"]
        words = tuple(file.tensor("rng.python").tolist())
        torch_state = file.tensor("rng.torch")
        numpy_state = file.tensor("rng.numpy").numpy()
        shard.bit_generator.state = tree["shard"]
        np.random.set_state((kind, numpy_state, at, has_gauss, gauss))
        random.setstate((version, words, next_gauss))
        torch.set_rng_state(torch_state)
        if device.type == "cuda" and "rng.cuda" in file.names:
            torch.cuda.set_rng_state(file.tensor("rng.cuda"), device)
    except (KeyError, TypeError, ValueError, RuntimeError) as error:
        raise file.unreadable(f"a generator's state is damaged ({error})") from None
