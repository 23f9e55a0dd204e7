"""The current version of each format that p2pnode stores.

A file that states no version has the first one. Every later p2pnode reads every earlier version,
and refuses a newer one without changing the file. CONTRIBUTING.md explains how to change a format.
"""

from dataclasses import dataclass
from pathlib import Path

from p2pnode.errors import ConfigError, ErrorCode

FIRST_VERSION = 1
VERSION_KEY = "version"


class NewerVersionError(ConfigError):
    """A newer p2pnode has written a file. It is neither damaged nor to be removed."""

    def __init__(self, path: Path, *, found: int, known: int) -> None:
        super().__init__(
            f"{path} was written by a newer p2pnode: it has version {found} of its format, and "
            f"this p2pnode reads up to version {known}",
            "upgrade p2pnode",
            code=ErrorCode.NEWER_VERSION,
            subject=str(path),
        )


@dataclass(frozen=True, slots=True)
class Format:
    """One kind of stored file, and the version in which it is written."""

    name: str
    version: int

    def check(self, found: int, path: Path) -> None:
        """Raise `NewerVersionError` if this p2pnode can't read version `found` of `path`."""
        if found > self.version:
            raise NewerVersionError(path, found=found, known=self.version)


# Both databases state this version. Raise it with any format in a data directory, so that an older
# p2pnode refuses the directory before it reads or removes a file.
DATA_DIRECTORY = Format("data directory", 5)

IDENTITY = Format("identity", 1)
SWARM_KEYS = Format("swarm keys", 2)
PRIVACY_BUDGET = Format("privacy budget", 1)
SAMPLES = Format("samples", 1)
LAST_START = Format("last start", 1)
BAN = Format("ban", 1)

RUN = Format("run", 2)
ROLLBACK = Format("rollback", 1)
CHECKPOINT = Format("checkpoint", 1)  # Also of the initial weights, and of an adapter's base.
CHECKPOINT_NOTE = Format("checkpoint note", 3)
SEALED_MODEL = Format("sealed model", 2)  # A dated model, or the best model of `train` so far.
HISTORY = Format("history", 1)
RUN_DETAIL = Format("run detail", 1)  # A script's epochs and frozen tensors; the flags of `train`.

CONFIG = Format("config file", 1)
SCENARIO = Format("scenario", 1)
TABLE_MODEL = Format("table model", 2)
