"""The file that marks a directory as a trained model, and records how it was trained."""

import json
from pathlib import Path
from typing import Any

from p2pnode.errors import ConfigError, ErrorCode, first_line
from p2pnode.formats import FIRST_VERSION, TABLE_MODEL, VERSION_KEY
from p2pnode.storage.durable import write_atomically

MANIFEST_FILE = "p2pnode-model.json"


def write_manifest(directory: Path, details: dict[str, Any]) -> None:
    """Atomically write the manifest."""
    text = json.dumps({VERSION_KEY: TABLE_MODEL.version, **details}, indent=2)
    write_atomically(directory / MANIFEST_FILE, f"{text}\n".encode())


def read_manifest(directory: Path) -> dict[str, Any]:
    """Return the details that `write_manifest` saved.

    Raises:
        ConfigError: The manifest is missing, damaged, or from a newer p2pnode.
    """
    try:
        details = dict(json.loads((directory / MANIFEST_FILE).read_bytes()))
        TABLE_MODEL.check(details.get(VERSION_KEY, FIRST_VERSION), directory / MANIFEST_FILE)
        return details
    except (OSError, ValueError, TypeError, RecursionError) as error:
        raise ConfigError(
            f"{directory} has no usable {MANIFEST_FILE} ({first_line(error)})",
            "name the directory that `p2pnode train` wrote",
            code=ErrorCode.UNREADABLE_FILE,
            subject=str(directory),
        ) from None
