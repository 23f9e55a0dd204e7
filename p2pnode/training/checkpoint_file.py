"""x"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from itertools import starmap
from pathlib import Path
from typing import Any, cast

from safetensors import SafetensorError, safe_open
from torch import Tensor

from p2pnode.errors import ConfigError, DiskError
from p2pnode.protocols.encoding.tensors import (
    Schema,
)
from p2pnode.storage.safetensors import write_tensors
from p2pnode.training.messages import TrainerSettings
from p2pnode.training.packing import DTYPE_NAMES, Json, tensor_entry

CHECKPOINT_FORMAT = "p2pnode checkpoint 1"


def write_checkpoint(
    path: Path,
    tensors: Mapping[str, Tensor],
    state: Mapping[str, Json],
    metadata: Mapping[str, str],
    beat: Callable[[], None],
) -> tuple[bytes, int]:
    """Write a checkpoint: durable at `path`, or nothing changed.

    Return SHA-256 and size of the file. Raises DiskError.

    Tensors are written from where they lie. A tensor on a device, or one that isn't contiguous, is
    copied while it is written.
    """
    texts = {
        **metadata,
        "form": CHECKPOINT_FORMAT,
        "state": json.dumps(state, separators=(",", ":")),
    }
    try:
        return write_tensors(path, starmap(tensor_entry, tensors.items()), texts, beat)
    except OSError as error:
        raise DiskError(
            f"the checkpoint can't be written to {path.parent}: {error}; make room there."
        ) from None


class CheckpointFile:
    """Opened checkpoint.

    `steps`: local steps of the model in it; `state`: everything that isn't a tensor.

    Raises ConfigError, one sentence, when it can't be read. Nothing is loaded before a call of
    `tensor`.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        try:
            self._file = cast(Any, safe_open(path, framework="pt"))
            metadata = self._file.metadata() or {}
            self.names: frozenset[str] = frozenset(self._file.keys())
            if metadata.get("form") != CHECKPOINT_FORMAT:
                raise ValueError("it is no checkpoint")
            self.schema = metadata.get("schema", "")
            self.steps = int(metadata.get("steps", 0))
            self.state: dict[str, Json] = json.loads(metadata["state"])
            if self.steps < 0 or not isinstance(self.state, dict):
                raise ValueError("its metadata make no sense")
        except (OSError, SafetensorError, ValueError, KeyError) as error:
            raise self.unreadable(error) from None

    def unreadable(self, why: object) -> ConfigError:
        """Return the error for people."""
        return ConfigError(
            f"the saved model {self.path} can't be read: {why}; move it away to start again."
        )

    def tensor(self, name: str) -> Tensor:
        """Return a copy of a tensor, in host memory: nothing keeps the file open afterwards.

        Raises ConfigError.
        """
        try:
            value: Tensor = self._file.get_tensor(name)
        except (OSError, SafetensorError, RuntimeError) as error:
            raise self.unreadable(error) from None
        return value.clone()

    def fits(self, schema: Schema, prefix: str) -> bool:
        """Return True if the file has a model of that schema under `prefix`. Reads no element."""
        if self.schema != schema.digest.hex():
            return False
        for spec in schema.tensors:
            name = f"{prefix}.{spec.name}"
            if name not in self.names:
                return False
            part = self._file.get_slice(name)
            if (tuple(part.get_shape()), part.get_dtype()) != (spec.shape, DTYPE_NAMES[spec.dtype]):
                return False
        return True

    def into(self, live: Mapping[str, Tensor], prefix: str) -> None:
        """Copy a model that `fits` into the tensors `live`, one by one.

        Tensors that the file lacks stay. Raises ConfigError.
        """
        for name, value in live.items():
            if f"{prefix}.{name}" in self.names:
                value.copy_(self.tensor(f"{prefix}.{name}"))


# Protocols in which all nodes start from one model, and the ledger has the rest.
FROM_ONE_MODEL = ("scalars", "sparse")


def open_checkpoint(
    settings: TrainerSettings, schema: Schema, warnings: list[str], *, needed: bool
) -> CheckpointFile | None:
    """Open the file to resume from.

    Raises ConfigError when it can't be used but is `needed`; else adds a warning.
    """
    if settings.resume is None:
        return None
    try:
        saved = CheckpointFile(settings.resume)
        if not saved.fits(schema, "model"):
            raise ConfigError(
                f"task '{settings.task}' has other layers than the saved model {saved.path}; name "
                "the task that it is from (--task), bring the layers back, or move the directory "
                f"{saved.path.parent} away to start again."
            )
    except ConfigError as error:
        if needed and settings.mode not in FROM_ONE_MODEL:
            raise
        warnings.append(str(error))
        return None
    return saved
