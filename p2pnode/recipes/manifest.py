"""The file that tells `p2pnode predict` which kind of model a recipe's output directory holds."""

from __future__ import annotations

import json
from enum import StrEnum
from pathlib import Path
from typing import Any

from p2pnode.errors import ConfigError, ErrorCode, first_line
from p2pnode.storage.durable import write_atomically

MANIFEST_FILE = "p2pnode-model.json"


class ModelKind(StrEnum):
    """The kinds of models that recipes produce."""

    TABLE = "table"
    IMAGES = "images"


def write_manifest(directory: Path, kind: ModelKind, details: dict[str, Any]) -> None:
    """Atomically write the manifest. `details` is what the recipe needs to load its model."""
    directory.mkdir(parents=True, exist_ok=True)
    text = json.dumps({"kind": kind, **details}, indent=2)
    write_atomically(directory / MANIFEST_FILE, f"{text}\n".encode())


def read_manifest(directory: Path) -> tuple[ModelKind, dict[str, Any]]:
    """Return the model's kind and the recipe's details.

    Raises:
        ConfigError: The manifest is missing or damaged, or has an unknown kind.
    """
    try:
        details = dict(json.loads((directory / MANIFEST_FILE).read_bytes()))
        return ModelKind(details.pop("kind", None)), details
    except (OSError, ValueError, TypeError, RecursionError) as error:
        raise ConfigError(
            f"{directory} has no usable {MANIFEST_FILE} ({first_line(error)}); name the directory "
            "that `p2pnode train` wrote",
            code=ErrorCode.NO_TRAINED_MODEL,
            subject=str(directory),
        ) from None
