"""Keep copies of earlier models, because training again can make a model worse."""

import shutil
from collections.abc import Iterable
from pathlib import Path

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.notices import notify
from p2pnode.paths import exists, is_file, list_directory
from p2pnode.recipes.manifest import MANIFEST_FILE
from p2pnode.storage.durable import write_atomically

PREVIOUS_DIRECTORY = "previous"
PREVIOUS_MAX = 10  # Peers can restart training, and must not fill the disk.


def keep_previous(out: Path, files: Iterable[str]) -> None:
    """Copy the model in `out` to the next `out/previous/N`, unless the last copy has all of it.

    Args:
        out: The output directory.
        files: The names of the model's files, without the manifest.

    Raises:
        ConfigError: The copy can't be written.
    """
    parent = out / PREVIOUS_DIRECTORY
    names = [path.name for path in list_directory(parent) if exists(path / MANIFEST_FILE)]
    last = max((int(name) for name in names if name.isdecimal()), default=0)
    present = [name for name in files if is_file(out / name)]
    directory = parent / str(last + 1)
    try:
        copies = {out / name: parent / str(last) / name for name in present}
        if all(
            exists(copy) and copy.read_bytes() == file.read_bytes() for file, copy in copies.items()
        ):
            return
        directory.mkdir(parents=True, exist_ok=True)
        for name in [*present, MANIFEST_FILE]:  # The manifest comes last.
            if is_file(out / name):
                write_atomically(directory / name, (out / name).read_bytes())
    except OSError as error:
        raise ConfigError(
            f"cannot keep the previous model in {directory}: {error.strerror}",
            "free some space",
            code=ErrorCode.UNWRITABLE_FILE,
            subject=str(directory),
        ) from None
    shutil.rmtree(parent / str(last + 1 - PREVIOUS_MAX), ignore_errors=True)
    notify(f"kept the previous model in {directory}")
