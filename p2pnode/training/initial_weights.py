"""Read and write the weights that all members of a swarm start from."""

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path

import torch

from p2pnode.errors import ConfigError
from p2pnode.protocols.encoding.tensors import (
    ModelError,
    Schema,
    State,
    check,
)
from p2pnode.storage.directory import ADAPTER_FILE, INITIAL_WEIGHTS_FILE
from p2pnode.storage.durable import write_atomically
from p2pnode.storage.metadata import header_entries
from p2pnode.training.checkpoint_file import CheckpointFile, write_checkpoint
from p2pnode.training.initial_buffers import InitialBuffers


def read_initial_weights(path: Path, schema: Schema) -> State | None:
    """Return the weights in an untrusted file, or None unless they are valid for `schema`."""
    with suppress(ConfigError, ModelError):
        file = CheckpointFile(path)
        if file.fits(schema, "model"):
            state = {spec.name: file.tensor(f"model.{spec.name}") for spec in schema.tensors}
            check(schema, state)
            return state
    return None


def write_initial_weights(
    directory: Path, buffers: InitialBuffers, schema: Schema, state: State
) -> None:
    """Write this node's initial weights and buffers, and the config of its PEFT adapter if any.

    Equal weights give equal bytes, so a newcomer that already has them fetches nothing. Buffers
    that were stored with the same weights are kept, because a later start may draw others.

    Raises:
        DiskError: The weights could not be written.
    """
    config = next(iter(getattr(buffers.model, "peft_config", {}).values()), None)
    adapter = ""
    if config is not None:
        adapter = json.dumps(config.to_dict(), indent=1, sort_keys=True, default=sorted)
    path = directory / INITIAL_WEIGHTS_FILE
    stored = read_initial_weights(path, schema)
    tensors = {f"model.{name}": value for name, value in state.items()} | buffers.file_tensors()
    is_current = False
    if stored is not None and all(torch.equal(stored[name], state[name].cpu()) for name in stored):
        file = CheckpointFile(path)
        is_current = file.names == tensors.keys()
        if not is_current:  # Other buffers are shared now.
            tensors |= {name: file.tensor(name) for name in file.names & tensors.keys()}
    if not is_current:
        metadata = {"schema": schema.digest.hex(), "adapter": adapter}
        metadata |= header_entries(schema.metadata)
        write_checkpoint(path, tensors, state={}, metadata=metadata, beat=lambda: None)
    if adapter:
        with suppress(OSError):  # Only `p2pnode export` needs it.
            write_atomically(directory / ADAPTER_FILE, adapter.encode())
