"""Store a swarm's metadata in the header of its initial weights, which newcomers download."""

from __future__ import annotations

import base64
import json
from contextlib import suppress
from pathlib import Path

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.protocols.encoding.metadata import Metadata
from p2pnode.storage import durable
from p2pnode.storage.directory import INITIAL_WEIGHTS_FILE, SWARM_WEIGHTS_FILE
from p2pnode.storage.safetensors import LENGTH_BYTES, read_header

HEADER_KEY = "swarm_metadata"
STATISTICS_KEY = "shared_statistics"  # A name in the metadata. Its value is None until it is fixed.


def validate_metadata(values: object, argument: str = "metadata") -> Metadata:
    """Validate the metadata that a user passed as `argument`. Raises ConfigError."""
    try:
        return Metadata.of({} if values is None else values)
    except ValueError as error:
        raise ConfigError(
            f"invalid {argument}: {error}; pass a mapping such as {{'vocabulary': ['a', 'the']}}, "
            "and serialize other objects to a string or bytes",
            code=ErrorCode.INVALID_VALUE,
            subject=argument,
        ) from None


def header_entries(metadata: Metadata) -> dict[str, str]:
    """Return the entries with which a safetensors header holds `metadata`."""
    return {HEADER_KEY: base64.b64encode(metadata.encoded).decode()} if metadata.encoded else {}


def write_metadata(path: Path, metadata: Metadata) -> None:
    """Write a safetensors file that holds only `metadata`. Raises ConfigError."""
    header = json.dumps({"__metadata__": header_entries(metadata)}).encode()
    try:
        durable.write_atomically(path, len(header).to_bytes(LENGTH_BYTES, "little") + header)
    except OSError as error:
        raise ConfigError(
            f"{path} can't be written ({error.strerror}); free disk space or use another data_dir",
            code=ErrorCode.UNWRITABLE_FILE,
            subject=str(path),
        ) from None


def is_provisional(metadata: Metadata) -> bool:
    """Return True for the metadata of a creator that is still collecting statistics."""
    return STATISTICS_KEY in dict(metadata.digests) and metadata.to_dict()[STATISTICS_KEY] is None


def parse_metadata(header: bytes) -> Metadata | None:
    """Return the metadata in an untrusted safetensors header, or None if that is invalid."""
    with suppress(ValueError, RecursionError):
        match json.loads(header):
            case {"__metadata__": dict(entries)}:
                return _decode(str(entries.get(HEADER_KEY, "")))
    return None


def read_metadata(path: Path) -> Metadata | None:
    """Return the metadata of an untrusted file of weights, or None if it is missing or invalid."""
    with suppress(OSError, ValueError, RecursionError):
        return _decode(read_header(path).metadata.get(HEADER_KEY, ""))
    return None


def _decode(text: str) -> Metadata:
    return Metadata.decode(base64.b64decode(text))


def stored_metadata(directory: Path) -> Metadata | None:
    """Return the metadata of the swarm that the member in `directory` belongs to, if known."""
    swarm = read_metadata(directory / SWARM_WEIGHTS_FILE)
    return read_metadata(directory / INITIAL_WEIGHTS_FILE) if swarm is None else swarm


def check_metadata(metadata: Metadata, directory: Path, *, has_checkpoint: bool) -> None:
    """Compare a starting node's metadata with the swarm's, and with that of its earlier runs.

    Raises:
        ConfigError: A value differs. Its name is the error's subject.
    """
    swarm = read_metadata(directory / SWARM_WEIGHTS_FILE)
    if swarm is not None and (difference := metadata.difference(swarm)):
        name, detail = difference
        raise ConfigError(
            f"your metadata differs from the swarm's: {detail}; build your model and data from "
            "the result of p2pnode.swarm_metadata(), and pass that as metadata",
            code=ErrorCode.METADATA_MISMATCH,
            subject=name,
        )
    earlier = read_metadata(directory / INITIAL_WEIGHTS_FILE) if has_checkpoint else None
    if earlier is not None and (difference := metadata.difference(earlier)):
        name, detail = difference
        remedy = "use another data directory"
        if swarm is None:  # The invited swarm's values are fetched only after this check.
            remedy = (
                "to join or create another swarm, for example after a first run without the "
                "invitation, use another data directory or delete this one; to continue the saved "
                "model, pass the result of p2pnode.swarm_metadata()"
            )
        raise ConfigError(
            f"your metadata differs from that of the model saved in {directory}: {detail}; "
            f"{remedy}",
            code=ErrorCode.METADATA_MISMATCH,
            subject=name,
        )
