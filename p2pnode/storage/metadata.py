"""Store a run's metadata in the header of its initial weights, which newcomers download."""

import base64
import json
from contextlib import suppress
from pathlib import Path

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.protocols.encoding.metadata import Metadata
from p2pnode.storage.directory import INITIAL_WEIGHTS_FILE, METADATA_FILE, NEW_RUN_HINT
from p2pnode.storage.safetensors import HEADER_BYTES_MAX, LENGTH_BYTES

HEADER_KEY = "swarm_metadata"
STATISTICS_KEY = "shared_statistics"  # A name in the metadata. Its value is None until it is fixed.
ADAPTER_KEY = "subspace_adapter"  # A name in the metadata; see `tasks.adapter`.


def validate_metadata(values: object, argument: str = "metadata") -> Metadata:
    """Validate the metadata that a user passed as `argument`. Raises ConfigError."""
    try:
        return Metadata.of({} if values is None else values)
    except ValueError as error:
        raise ConfigError(
            f"invalid {argument}: {error}",
            "pass a mapping such as {'vocabulary': ['a', 'the']}, and serialize other objects to "
            "a string or bytes",
            code=ErrorCode.INVALID_VALUE,
            subject=argument,
        ) from None


def header_entries(metadata: Metadata) -> dict[str, str]:
    """Return the entries with which a safetensors header holds `metadata`."""
    return {HEADER_KEY: base64.b64encode(metadata.encoded).decode()} if metadata.encoded else {}


def header_with(metadata: Metadata) -> bytes:
    """Return the content of a safetensors file that holds only `metadata`."""
    header = json.dumps({"__metadata__": header_entries(metadata)}).encode()
    return len(header).to_bytes(LENGTH_BYTES, "little") + header


def is_provisional(metadata: Metadata) -> bool:
    """Return True for the metadata of a creator that is still collecting statistics."""
    return STATISTICS_KEY in dict(metadata.digests) and metadata.to_dict()[STATISTICS_KEY] is None


def parse_metadata(header: bytes) -> Metadata | None:
    """Return the metadata in an untrusted safetensors header, or None if that is invalid."""
    with suppress(ValueError, RecursionError):
        return _decode(_parse_entries(header[LENGTH_BYTES:]).get(HEADER_KEY, ""))
    return None


def read_metadata(path: Path) -> Metadata | None:
    """Return the metadata of an untrusted file of weights, or None if it is missing or invalid."""
    with suppress(OSError, ValueError, RecursionError):
        return _decode(read_entries(path).get(HEADER_KEY, ""))
    return None


def read_entries(path: Path) -> dict[str, str]:
    """Return a header's entries; its tensors may be missing. Raises OSError or ValueError."""
    with path.open("rb") as file:
        length = int.from_bytes(file.read(LENGTH_BYTES), "little")
        return _parse_entries(file.read(min(length, HEADER_BYTES_MAX)))


def _parse_entries(text: bytes) -> dict[str, str]:
    with suppress(RecursionError):
        match json.loads(text):
            case {"__metadata__": dict(entries)}:
                return {key: str(value) for key, value in entries.items()}
    raise ValueError("the header has no entries")


def _decode(text: str) -> Metadata:
    return Metadata.decode(base64.b64decode(text))


def stored_metadata(directory: Path) -> Metadata | None:
    """Return the metadata of the run in `directory`, if it is known yet."""
    metadata = read_metadata(directory / INITIAL_WEIGHTS_FILE)
    return read_metadata(directory / METADATA_FILE) if metadata is None else metadata


def has_adapter(directory: Path) -> bool:
    """Return True if the run in `directory` trains a `SubspaceAdapter`."""
    metadata = stored_metadata(directory)
    return metadata is not None and ADAPTER_KEY in dict(metadata.digests)


def check_metadata(metadata: Metadata, directory: Path) -> None:
    """Compare a starting node's metadata with that of the run in `directory`.

    Raises:
        ConfigError: A value differs. Its name is the error's subject.
    """
    stored = stored_metadata(directory)
    if stored is not None and (difference := metadata.difference(stored)):
        name, detail = difference
        raise ConfigError(
            f"your metadata differs from the run's: {detail}",
            "build your model and data from the result of p2pnode.swarm_metadata() and pass that "
            "as metadata",
            NEW_RUN_HINT,
            code=ErrorCode.METADATA_MISMATCH,
            subject=name,
        )
