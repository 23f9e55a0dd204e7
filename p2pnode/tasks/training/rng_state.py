"""Derive a node's random number generators, and keep the global ones in a checkpoint."""

import random
from enum import IntEnum

import numpy as np
import torch

from p2pnode.ipc.messages import TrainerSettings
from p2pnode.learning.files.checkpoint_file import CheckpointFile
from p2pnode.learning.files.packing import Json, Tensors


class RandomStream(IntEnum):
    """The purpose of a generator. The value is part of its seed."""

    BATCH_ORDER = 3
    MERGE_VALIDATION = 4
    TORCH_SEED = 5
    SCALAR_BATCH_ORDER = 6
    SCORE_VALIDATION = 9


def make_rng(settings: TrainerSettings, stream: RandomStream, *keys: int) -> np.random.Generator:
    """Return a generator that is independent for each shard, purpose and `keys`."""
    return np.random.default_rng([settings.shard_seed, settings.shard_index, stream.value, *keys])


def save_rng_state(device: torch.device, shard_rng: np.random.Generator, tensors: Tensors) -> Json:
    """Return the state of every generator that a task may draw from.

    These are torch's, NumPy's, Python's and the shard's. The large parts are added to `tensors`.
    """
    tensors["rng.torch"] = torch.get_rng_state()
    if device.type != "cpu":
        tensors[f"rng.{device.type}"] = torch.get_device_module(device).get_rng_state(device)
    algorithm, keys, position, has_gauss, gauss = np.random.get_state(legacy=True)
    version, words, next_gauss = random.getstate()
    tensors["rng.numpy"] = torch.from_numpy(np.asarray(keys, np.uint32))
    tensors["rng.python"] = torch.tensor(words, dtype=torch.int64, device="cpu")
    return {
        "numpy": [str(algorithm), int(position), int(has_gauss), float(gauss)],
        "python": [version, next_gauss],
        "shard": dict(shard_rng.bit_generator.state),
    }


def restore_rng_state(
    file: CheckpointFile, state: Json, device: torch.device, shard_rng: np.random.Generator
) -> None:
    """Restore all generators from the result of `save_rng_state`.

    Raises:
        ConfigError: The state is missing or damaged.
    """
    try:
        algorithm, position, has_gauss, gauss = state["numpy"]
        version, next_gauss = state["python"]
        words = tuple(file.tensor("rng.python").tolist())
        torch_state = file.tensor("rng.torch")
        keys = file.tensor("rng.numpy").numpy()
        shard_rng.bit_generator.state = state["shard"]
        np.random.set_state((algorithm, keys, position, has_gauss, gauss))
        random.setstate((version, words, next_gauss))
        torch.set_rng_state(torch_state)
        # It is absent if the checkpoint was written on the CPU or on another kind of device.
        if (name := f"rng.{device.type}") in file.names:
            torch.get_device_module(device).set_rng_state(file.tensor(name), device)
    except (KeyError, TypeError, ValueError, RuntimeError) as error:
        raise file.unreadable(f"a generator's state is damaged ({error})") from None
