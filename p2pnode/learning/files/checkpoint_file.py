"""Write and read the checkpoint of a training process.

A checkpoint is a safetensors file with the tensors `model.<name>`, `optimizer.<number>` and
`rng.<name>`, and optionally `alone.*`, `alone_optimizer.*` and `merged.*`. Its metadata has the
caller's strings and, as JSON under `state`, everything that is not a tensor.

Writing is atomic and makes no second copy of the model. Reading cannot run code.
"""

import json
import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, cast

from safetensors import SafetensorError, safe_open
from torch import Tensor

from p2pnode.errors import ConfigError, DiskError, ErrorCode
from p2pnode.ipc.messages import TrainerSettings
from p2pnode.learning.files.packing import DTYPE_NAMES, Json, tensor_entries
from p2pnode.learning.files.tensor_reader import TensorReader
from p2pnode.protocols.encoding.streamed import Source, StreamedModel, StreamedTensor, copy_into
from p2pnode.protocols.encoding.tensors import Schema
from p2pnode.storage.checkpoints import FORM_METADATA, check_form
from p2pnode.storage.safetensors import check_seal, read_header, write_tensors

_DTYPES = {name: dtype for dtype, name in DTYPE_NAMES.items()}
MERGED_PREFIX = "merged"  # Of the tensors to export, if they are not those that training continues.
STRIDES_STATE_KEY = "strides"
ENDING_STATE_KEY = "ending"  # Which weights a loop was left with, once it has left its run.
PLAN_STATE_KEY = "plan"  # Of a loop, which may return with another.
PUBLISHED_STATE_KEY = "published"
LEDGER_STATE_KEY = "probing"  # In `state`: what a learner needs besides the sum of entries.


def write_checkpoint(
    path: Path,
    tensors: Mapping[str, Source],
    state: Mapping[str, Json],
    metadata: Mapping[str, str],
    beat: Callable[[], None],
) -> tuple[bytes, int]:
    """Write a durable checkpoint, and return its SHA-256 and its size in bytes.

    Only one piece of a tensor at a time is computed, or copied from a GPU.

    Raises:
        DiskError: The file could not be written. Nothing at `path` has changed.
    """
    state_json = json.dumps(state, separators=(",", ":"))
    metadata = {**metadata, **FORM_METADATA, "state": state_json}
    try:
        return write_tensors(path, tensor_entries(tensors), metadata, beat)
    except OSError as error:
        raise DiskError(
            f"the checkpoint can't be written to {path.parent}: {error}",
            "free disk space",
            subject=str(path.parent),
        ) from None


class CheckpointFile:
    """An open checkpoint. Tensors are loaded on demand.

    Attributes:
        names: Names of all tensors.
        schema: Digest of the model's schema, in hex.
        steps: Number of local steps that the model has seen.
        state: Everything that is not a tensor.

    Raises:
        ConfigError: The file is missing, damaged, not a checkpoint, or from a newer p2pnode.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        try:
            self._reader = TensorReader(os.open(path, os.O_RDONLY | os.O_CLOEXEC))
            cast(Any, safe_open)(path, framework="numpy")  # It validates the header strictly.
            header = read_header(path)
            metadata = header.metadata
            self._places = header.places
            self.names: frozenset[str] = frozenset(header.places)
            check_seal(path)
            check_form(metadata, path)
            self.schema = metadata.get("schema", "")
            self.steps = int(metadata.get("steps", 0))
            self.state: dict[str, Json] = json.loads(metadata["state"])
            if self.steps < 0 or not isinstance(self.state, dict):
                raise ValueError("its metadata is invalid")
        except (OSError, SafetensorError, ValueError, KeyError) as error:
            raise self.unreadable(error) from None

    def unreadable(self, reason: object) -> ConfigError:
        """Return the error that reports this file as damaged."""
        return ConfigError(
            f"the saved model {self.path} can't be read: {reason}",
            "move it away to start again",
            code=ErrorCode.DAMAGED_FILE,
            subject=str(self.path),
        )

    def tensor(self, name: str) -> Tensor:
        """Return a copy of a tensor that does not keep the file open. Raises ConfigError."""
        source = self.source(name)
        return source.read(0, source.numel()).view(source.shape)

    def source(self, name: str) -> StreamedTensor:
        """Return a tensor that is read when it is used. Both can raise ConfigError."""
        if name not in self._places:
            raise self.unreadable(f"it has no tensor '{name}'")
        dtype_name, shape, offset, _ = self._places[name]
        stored = self._reader.tensor(offset, shape, _DTYPES[dtype_name])

        def read(first: int, last: int) -> Tensor:
            try:
                return stored.read(first, last)
            except OSError as error:
                raise self.unreadable(error) from None

        return StreamedTensor(shape, stored.dtype, read)

    def model(self, schema: Schema) -> StreamedModel:
        """Return the tensors of `schema`, which `fits` the prefix "model", without reading them."""
        names = (spec.name for spec in schema.tensors)
        return StreamedModel({name: self.source(f"model.{name}") for name in names})

    def served(self, name: str) -> StreamedTensor:
        """Return a tensor of the model that the node served, which `export` writes too."""
        merged = f"{MERGED_PREFIX}.{name}"
        return self.source(merged if merged in self.names else f"model.{name}")

    def fits(self, schema: Schema, prefix: str) -> bool:
        """Return True if the tensors under `prefix` match `schema`. This reads no values."""
        if self.schema != schema.digest.hex():
            return False
        for spec in schema.tensors:
            name = f"{prefix}.{spec.name}"
            if name not in self.names:
                return False
            dtype_name, shape, _, _ = self._places[name]
            if shape != spec.shape or dtype_name != DTYPE_NAMES[spec.dtype]:
                return False
        return True

    def copy_into(self, live: Mapping[str, Tensor], prefix: str) -> None:
        """Overwrite the tensors in `live` that the file has under `prefix`. Raises ConfigError."""
        for name, value in live.items():
            if f"{prefix}.{name}" in self.names:
                copy_into(value, self.source(f"{prefix}.{name}"))


def open_checkpoint(settings: TrainerSettings, schema: Schema) -> CheckpointFile | None:
    """Open the checkpoint to resume from, if there is one.

    Raises:
        ConfigError: It cannot be read, or its model does not match `schema`.
    """
    if settings.resume is None:
        return None
    file = CheckpointFile(settings.resume)
    if not file.fits(schema, "model"):
        raise ConfigError(
            f"the layers of task '{settings.task}' differ from those of the saved model "
            f"{file.path}",
            "use the original task",
            f"move the directory {file.path.parent} away to start over",
            code=ErrorCode.CHECKPOINT_MISMATCH,
            subject=str(file.path),
        )
    return file
