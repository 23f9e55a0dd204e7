"""x"""

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path

import torch
from torch import nn

from p2pnode.errors import ConfigError
from p2pnode.protocols.encoding.tensors import (
    ModelError,
    Schema,
    State,
    check,
)
from p2pnode.storage.directory import ADAPTER_FILE, INITIAL_WEIGHTS_FILE
from p2pnode.storage.durable import write_atomically
from p2pnode.training.checkpoint_file import CheckpointFile, write_checkpoint


def read_initial_weights(path: Path, schema: Schema) -> State | None:
    """Return the initial weights in a file, which may be a peer's; None unless they are a valid
    model of `schema`.
    """
    with suppress(ConfigError, ModelError):
        if (file := CheckpointFile(path)).fits(schema, "model"):
            state = {spec.name: file.tensor(f"model.{spec.name}") for spec in schema.tensors}
            check(schema, state)
            return state
    return None


def write_initial_weights(directory: Path, model: nn.Module, schema: Schema, state: State) -> None:
    """Write the weights that this node begins with, unless they are there, and the config of a PEFT
    adapter.

    Raises DiskError.

    Equal weights give equal bytes, so a newcomer that has them fetches nothing.
    """
    config = next(iter(getattr(model, "peft_config", {}).values()), None)
    adapter = (
        ""
        if config is None
        else json.dumps(config.to_dict(), indent=1, sort_keys=True, default=sorted)
    )
    kept = read_initial_weights(directory / INITIAL_WEIGHTS_FILE, schema)
    if kept is None or not all(
        torch.equal(value, state[name].cpu()) for name, value in kept.items()
    ):
        whole = {f"model.{name}": value for name, value in state.items()}
        write_checkpoint(
            directory / INITIAL_WEIGHTS_FILE,
            whole,
            {},
            {"schema": schema.digest.hex(), "adapter": adapter},
            lambda: None,
        )
    if adapter:
        with suppress(OSError):  # only `export` needs it
            write_atomically(directory / ADAPTER_FILE, adapter.encode())
