"""The summaries of the frozen parameters in the header of a run's initial weights.

They only explain a difference: the schema's digest decides whether a model fits. They omit the
magnitudes, which depend on the precision and the CPU, so equal setups write equal bytes.
"""

from collections.abc import Mapping
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple

import msgspec

from p2pnode.errors import with_hints
from p2pnode.protocols.encoding.frozen import FrozenSummary
from p2pnode.protocols.encoding.tensors import list_names
from p2pnode.storage.directory import INITIAL_WEIGHTS_FILE
from p2pnode.storage.metadata import read_entries

HEADER_KEY = "frozen"
ENTRY_LENGTH_MAX = 4 << 20  # Enough for about 40,000 tensors.
NAME_LENGTH_MAX = 200  # In a message.
HASH_DIGITS = 8

QUANTIZATION_HINT = "load the base model with the same quantization at all sites"
SEED_HINT = (
    "if they are randomly initialized, such as a new pooler, call torch.manual_seed(0) at all "
    "sites before you build the model"
)
CHECKPOINT_HINT = "if they are pretrained, load the same checkpoint and revision at all sites"


class _Hashes(NamedTuple):
    compared: str  # Of what counts in the digest.
    quantized: str  # Of the bytes. Empty unless the tensor is quantized.


def frozen_entries(frozen: Mapping[str, FrozenSummary]) -> dict[str, str]:
    """Return the header entries for the result of `summarize_frozen`."""
    text = msgspec.json.encode(_shorten(frozen)).decode()
    return {HEADER_KEY: text} if frozen else {}


def describe_frozen_mismatch(
    path: Path, frozen: Mapping[str, FrozenSummary]
) -> tuple[str, list[str]] | None:
    """Return how `frozen` differs from untrusted initial weights, and hints, if that is known."""
    ours = _shorten(frozen)
    theirs = _read(path)
    if theirs is None:
        return None
    common = ours.keys() & theirs.keys()
    if names := [name for name in common if ours[name].quantized and not theirs[name].quantized]:
        return f"only yours quantizes {list_names(names)}", [QUANTIZATION_HINT]
    if names := [name for name in common if theirs[name].quantized and not ours[name].quantized]:
        return f"only the run's quantizes {list_names(names)}", [QUANTIZATION_HINT]
    if names := [name[:NAME_LENGTH_MAX] for name in theirs if name not in ours]:
        return f"yours lacks the frozen parameters {list_names(names)}", []
    if names := [name for name in ours if name not in theirs]:
        return f"only yours has the frozen parameters {list_names(names)}", []
    if names := [name for name in common if ours[name].compared != theirs[name].compared]:
        hints = [SEED_HINT, CHECKPOINT_HINT]
        if len(names) > len(common) / 2:
            hints.reverse()
        return f"the frozen parameters {list_names(names)} have other values or shapes", hints
    return None


def quantization_warnings(directory: Path, frozen: Mapping[str, FrozenSummary]) -> list[str]:
    """Return one warning if quantized tensors have other bytes in the run in `directory`."""
    theirs = _read(directory / INITIAL_WEIGHTS_FILE) or {}
    names = [
        name
        for name, own in _shorten(frozen).items()
        if own.quantized and own.quantized != theirs.get(name, own).quantized
    ]
    if not names:
        return []
    warning = with_hints(
        f"the quantized parameters {list_names(names)} differ from the run's, which is expected "
        "if sites load one checkpoint in different precisions",
        "check that all sites load the same checkpoint, with the same quantization",
    )
    return [warning]


def _shorten(frozen: Mapping[str, FrozenSummary]) -> dict[str, _Hashes]:
    return {
        name: _Hashes(
            compared=sha256(f"{each.source} {each.signs}".encode()).hexdigest()[:HASH_DIGITS],
            quantized=each.quantized[:HASH_DIGITS],
        )
        for name, each in frozen.items()
    }


def _read(path: Path) -> dict[str, _Hashes] | None:
    """Return None if the file is missing, or its entry is invalid or too long."""
    with suppress(OSError, ValueError, msgspec.DecodeError):
        text = read_entries(path).get(HEADER_KEY, "{}")
        if len(text) <= ENTRY_LENGTH_MAX:
            return msgspec.json.decode(text, type=dict[str, _Hashes])
    return None
