"""Model files: blobs for peers and theirs to be merged, models for people, and checkpoints of a
whole learner.

Owns how these files are written and read, and the check whether a file is a peer's model. Its input
comes from strangers: shapes, types and values are checked by `p2pnode.protocols.encoding.tensors`
and the merge rule before anything is touched. Must never leave half a file under a name that is
read, hold a model a second time to write it, or load anything that could run code: safetensors,
JSON and plain buffers only.

A checkpoint has tensors `model.<name>`, `optimizer.<number>`, `rng.<name>`, and, where they exist,
`alone.…`, `alone_optimizer.…`, `merged.…`. Its metadata hold the caller's texts and, under `state`,
as JSON, everything that isn't a tensor. State that can't be written so (an optimizer that keeps
objects of its own) is reported, and begins again after a restart.

A training process begins at the model that an earlier one handed over, at a checkpoint, or
untrained (`load_state`). Shapes and dtypes are compared before a value is touched, and a blob's
bytes with its digest.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from itertools import starmap
from pathlib import Path

from torch import Tensor, nn

from p2pnode.errors import ConfigError
from p2pnode.protocols.encoding.tensors import (
    Model,
    State,
    named_tensors,
    parameters_of,
    state_of,
)
from p2pnode.storage.safetensors import write_tensors
from p2pnode.training.packing import tensor_entry


def save_model(model: nn.Module, path: Path, metadata: dict[str, str]) -> None:
    """Write `model` as safetensors: durable at `path`, or nothing changed. Raises ConfigError.

    Frozen parameters aren't written: the task has them.
    """
    frozen = {name for name, value in parameters_of(model).items() if not value.requires_grad}
    state = {name: value for name, value in named_tensors(model) if name not in frozen}
    write_model(state, path, metadata | partial_metadata(model, state))


def write_model(state: Mapping[str, Tensor], path: Path, metadata: dict[str, str]) -> None:
    """Write tensors as safetensors: durable at `path`, or nothing changed. Raises ConfigError."""
    try:
        write_tensors(path, starmap(tensor_entry, state.items()), metadata)
    except OSError as error:
        raise ConfigError(
            f"the model can't be written to {path}: {error}; give a path that can be written."
        ) from None


def partial_metadata(model: nn.Module, names: Collection[str]) -> dict[str, str]:
    """Return the metadata of a file that lacks some of `model`'s tensors: `load_state_dict` can't
    be strict then.
    """
    return {"partial": "yes"} if any(name not in names for name, _ in named_tensors(model)) else {}


def copy_state(model: nn.Module) -> State:
    """Copy all tensors of `model`."""
    return {name: value.clone() for name, value in state_of(model).items()}


def load_state(model: nn.Module, state: Model) -> None:
    """Copy `state` into the live tensors of `model`."""
    for name, live in state_of(model, state).items():
        live.copy_(state[name])
