"""Keep copies of earlier models, because training again can make a model worse."""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from pathlib import Path

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.notices import notify
from p2pnode.recipes.manifest import MANIFEST_FILE
from p2pnode.storage.durable import write_atomically

PREVIOUS_DIRECTORY = "previous"
PREVIOUS_MAX = 10  # Peers can restart training, and must not fill the disk. Not tuned.


def keep_previous(out: Path, files: Sequence[Path], *, weights: Path) -> None:
    """Copy the model in `out` to the next `out/previous/N`, unless the last copy has its weights.

    Args:
        out: The output directory, which may have no model yet.
        files: The model's files below `out`, without the manifest.
        weights: The file that identifies the model.

    Raises:
        ConfigError: The copy can't be written.
    """
    if not weights.exists():
        return
    parent = out / PREVIOUS_DIRECTORY
    names = [path.parent.name for path in parent.glob(f"*/{MANIFEST_FILE}")]
    last = max((int(name) for name in names if name.isdecimal()), default=0)
    last_weights = parent / str(last) / weights.relative_to(out)
    directory = parent / str(last + 1)
    try:
        if last_weights.exists() and last_weights.read_bytes() == weights.read_bytes():
            return
        for file in filter(Path.is_file, [*files, out / MANIFEST_FILE]):  # The manifest comes last.
            copy = directory / file.relative_to(out)
            copy.parent.mkdir(parents=True, exist_ok=True)
            write_atomically(copy, file.read_bytes())
    except OSError as error:
        raise ConfigError(
            f"cannot keep the previous model in {directory}: {error.strerror}; free some space",
            code=ErrorCode.UNWRITABLE_FILE,
            subject=str(directory),
        ) from None
    shutil.rmtree(parent / str(last + 1 - PREVIOUS_MAX), ignore_errors=True)
    notify(f"kept the previous model in {directory}")
