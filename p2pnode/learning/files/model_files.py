"""Export a model as safetensors, and copy its tensors in and out."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from pathlib import Path

from torch import nn

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.learning.files.packing import tensor_entries
from p2pnode.protocols.encoding.streamed import Source, copy_into, sources_of
from p2pnode.protocols.encoding.tensors import Model, State, named_tensors, parameters_of, state_of
from p2pnode.storage.durable import write_atomically
from p2pnode.storage.safetensors import encode_file


def save_model(model: nn.Module, path: Path, metadata: dict[str, str]) -> None:
    """Atomically write `model`, except for its frozen parameters. Raises ConfigError."""
    frozen = {name for name, value in parameters_of(model).items() if not value.requires_grad}
    state = {name: value for name, value in named_tensors(model) if name not in frozen}
    write_model(state, path, metadata | partial_metadata(model, state))


def write_model(state: Mapping[str, Source], path: Path, metadata: dict[str, str]) -> None:
    """Atomically write tensors as safetensors. Raises ConfigError."""
    try:
        write_atomically(path, encode_file(tensor_entries(state), metadata))
    except OSError as error:
        raise ConfigError(
            f"the model can't be written to {path}: {error}",
            "choose a writable path",
            code=ErrorCode.UNWRITABLE_FILE,
            subject=str(path),
        ) from None


def partial_metadata(model: nn.Module, names: Collection[str]) -> dict[str, str]:
    """Return metadata that marks a file as needing `strict=False`, if `names` are incomplete."""
    return {"partial": "yes"} if any(name not in names for name, _ in named_tensors(model)) else {}


def copy_trained_state(model: nn.Module) -> State:
    """Copy all tensors of `model` except for its frozen parameters."""
    frozen = {name for name, value in parameters_of(model).items() if not value.requires_grad}
    return {name: value.clone() for name, value in state_of(model).items() if name not in frozen}


def load_state(model: nn.Module, state: Model) -> None:
    """Copy `state` into the live tensors of `model`."""
    sources = sources_of(state)
    for name, live in state_of(model, state).items():
        copy_into(live, sources[name])
