"""Check the versions in a data directory, and upgrade an older directory.

An upgrade commits in one transaction, which raises the version in `state.db`. Until then, the older
p2pnode can use the directory as it was. From then on, it refuses the directory, whose files take
their current version as they are written; see `documents`.
"""

import json
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from p2pnode import formats
from p2pnode.formats import VERSION_KEY, Format
from p2pnode.storage import documents, durable
from p2pnode.storage.database import LEDGER_FILE, STATE_FILE, read_version
from p2pnode.storage.directory import (
    BAN_FILE,
    BUDGET_FILE,
    CHOICES_FILE,
    EPOCHS_FILE,
    FROZEN_FILE,
    KEY_FILE,
    LAST_START_FILE,
    ROLLBACK_FILE,
    RUN_FILE,
    RUNS,
    SAMPLES_FILE,
    SWARM_KEY_FILE,
)
from p2pnode.storage.documents import DocumentType

KEPT_SUFFIX = ".before-upgrade"  # Of the copy of a file with a part that was not carried over.
HEAD_BYTES = 1 << 16  # A file states its version within this many bytes.

# Each table is keyed by a glob pattern. Files of weights are checked when they are opened.
DATABASES = (STATE_FILE, f"{RUNS}/*/{LEDGER_FILE}")
DOCUMENTS: Mapping[str, DocumentType] = {
    SWARM_KEY_FILE: documents.SWARM_KEYS,
    BUDGET_FILE: documents.PRIVACY_BUDGET,
    f"{RUNS}/*/{RUN_FILE}": documents.RUN,
    f"{RUNS}/*/{ROLLBACK_FILE}": documents.ROLLBACK,
    f"{RUNS}/*/checkpoints/*.note": documents.CHECKPOINT_NOTE,
}
# From its second version on, each of these must begin with a JSON object that has the version.
OTHER_FILES: Mapping[str, Format] = {
    KEY_FILE: formats.IDENTITY,
    BAN_FILE: formats.BAN,
    SAMPLES_FILE: formats.SAMPLES,
    LAST_START_FILE: formats.LAST_START,
    f"{RUNS}/*/metrics*.jsonl": formats.HISTORY,
    f"{RUNS}/*/{EPOCHS_FILE}": formats.RUN_DETAIL,
    f"{RUNS}/*/{FROZEN_FILE}": formats.RUN_DETAIL,
    f"{RUNS}/*/{CHOICES_FILE}": formats.RUN_DETAIL,
}


def check_versions(directory: Path) -> None:
    """Raise `NewerVersionError` if a newer p2pnode has written any file of a data directory.

    This changes nothing, and needs no lock. Damage is left for each file's reader to report.
    """
    for pattern in DATABASES:
        for path in directory.glob(pattern):
            formats.DATA_DIRECTORY.check(read_version(path), path)
    for pattern, stored_format in OTHER_FILES.items():
        for path in directory.glob(pattern):
            stored_format.check(_stated_version(path), path)
    list(_find_losses(directory))  # It reads each document.


def prepare_upgrade(directory: Path, warnings: list[str]) -> None:
    """Do all that must precede the opening of `state.db`, which commits the upgrade.

    Args:
        directory: A locked data directory, of any version.
        warnings: Receives a message for each part that can't be carried over.

    Raises:
        NewerVersionError: The directory or one of its files is newer than this p2pnode.
        OSError: The disk is full. The directory is still usable in its old version.
    """
    check_versions(directory)
    if read_version(directory / STATE_FILE) == formats.DATA_DIRECTORY.version:
        return
    for path, lost in _find_losses(directory):
        kept = path.with_name(path.name + KEPT_SUFFIX)
        durable.write_atomically(kept, path.read_bytes())
        warnings.append(
            f"the upgrade has not carried over {', and '.join(lost)}; {kept} keeps a copy, "
            "which p2pnode doesn't need"
        )


def _find_losses(directory: Path) -> Iterator[tuple[Path, list[str]]]:
    """Yield each document whose migration loses parts, with those parts."""
    for pattern, document_type in DOCUMENTS.items():
        for path in sorted(directory.glob(pattern)):
            lost: list[str] = []
            with suppress(OSError, ValueError):
                document_type.read(path, lost)
            if lost:
                yield path, lost


def _stated_version(path: Path) -> int:
    with suppress(OSError, ValueError, RecursionError), path.open("rb") as file:
        head, _ = json.JSONDecoder().raw_decode(file.read(HEAD_BYTES).decode(errors="replace"))
        if isinstance(head, dict) and isinstance(version := head.get(VERSION_KEY), int):
            return version
    return formats.FIRST_VERSION
