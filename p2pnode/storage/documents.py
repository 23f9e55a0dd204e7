"""Write and read the small JSON files of a data directory, with a version and a checksum.

Callers only ever see the current version, because `migrations` converts an older document when it
is read. The file keeps its version until its next write, which is atomic. So reading an older
document needs no disk space, no lock and no writable directory.
"""

import json
from dataclasses import dataclass
from pathlib import Path

from p2pnode import formats
from p2pnode.formats import FIRST_VERSION, VERSION_KEY, Format
from p2pnode.storage import durable
from p2pnode.storage.checksums import add_checksum, remove_checksum
from p2pnode.storage.directory import BUDGET_FILE, ROLLBACK_FILE, RUN_FILE, SWARM_KEY_FILE
from p2pnode.storage.migrations import Document, migrate


@dataclass(frozen=True, slots=True)
class DocumentType:
    """One kind of document.

    Attributes:
        salt: Enters the checksum, so that one kind of file can't pass for another.
        version_key: The field that holds the version.
    """

    format: Format
    salt: str
    version_key: str = VERSION_KEY

    def write(self, path: Path, document: Document) -> None:
        """Write a document atomically, in the current version. Raises `OSError`."""
        text = json.dumps({self.version_key: self.format.version, **document})
        durable.write_atomically(path, add_checksum(self.salt, text))

    def read(self, path: Path, lost: list[str] | None = None) -> Document:
        """Return a document in the current version.

        Args:
            path: The file.
            lost: Receives a phrase for each part that the current version can't hold.

        Raises:
            NewerVersionError: A newer p2pnode has written it.
            ValueError: It is damaged.
            OSError: It can't be read.
        """
        document: Document = json.loads(remove_checksum(self.salt, path.read_bytes()))
        try:
            version = document.pop(self.version_key, FIRST_VERSION)
            self.format.check(version, path)
            migrate(document, self.format, version, [] if lost is None else lost)
        except (LookupError, TypeError, AttributeError) as error:
            raise ValueError(f"its content is invalid ({error!r})") from None
        return document


SWARM_KEYS = DocumentType(formats.SWARM_KEYS, SWARM_KEY_FILE, version_key="format")
PRIVACY_BUDGET = DocumentType(formats.PRIVACY_BUDGET, BUDGET_FILE)
RUN = DocumentType(formats.RUN, RUN_FILE)
ROLLBACK = DocumentType(formats.ROLLBACK, ROLLBACK_FILE)
CHECKPOINT_NOTE = DocumentType(formats.CHECKPOINT_NOTE, "checkpoints")
