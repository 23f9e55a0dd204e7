"""A node's open data directory: identity, known peers, members, ledger and checkpoints.

Damaged state is quarantined and reported, never deleted. All calls block on the disk, so a running
node makes them in `DiskWriter`'s thread.
"""

import json
import logging
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack
from pathlib import Path

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.paths import exists
from p2pnode.protocols.api.effects import StoreRecord
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.messages import CIRCUIT, Contact, RecordKind, SignedRecord
from p2pnode.storage.checkpoints import Checkpoints
from p2pnode.storage.database import LEDGER_FILE, STATE_FILE, insert, open_database, rows
from p2pnode.storage.directory import RUNS, load_seed, prepare_directory, unusable_directory
from p2pnode.storage.ledger_store import LedgerStore
from p2pnode.storage.lock import Lock
from p2pnode.storage.upgrade import prepare_upgrade

log = logging.getLogger(__name__)

RECORDS_MAX = 8192  # Several times the number of valid membership records.
PEERS_MAX = 256  # The size of the core's contact table.


class Store:
    """Locks, upgrades and opens a data directory. A failed write raises `sqlite3.Error`.

    Attributes:
        seed: The node's Ed25519 seed.
        warnings: Messages about damage that was found.
        checkpoints: Those of the run. Like `ledger`, they exist only after `open_run`.

    Raises:
        ConfigError: The directory is unusable, in use, or from a newer p2pnode.
    """

    checkpoints: Checkpoints
    ledger: LedgerStore

    def __init__(self, directory: Path) -> None:
        prepare_directory(directory)
        self.directory = directory
        self._num_logged_warnings = 0
        self.warnings: list[str] = []
        with ExitStack() as opened:
            opened.callback(Lock(directory).release)
            try:
                prepare_upgrade(directory, self.warnings)
                self.seed = load_seed(directory)
                is_new_database = not exists(directory / STATE_FILE)
                self._db = open_database(directory / STATE_FILE, self.warnings)
                opened.callback(self._db.close)
            except OSError as error:
                raise ConfigError(
                    f"{directory} can't be used ({error})",
                    "free disk space or choose another data directory",
                    code=ErrorCode.UNUSABLE_DATA_DIR,
                    subject=str(directory),
                ) from None
            self._opened = opened.pop_all()
        if is_new_database and exists(directory / RUNS):
            self.warnings.append(f"{STATE_FILE} is missing, so the saved peers and bans are lost")

    def open_run(self, directory: Path) -> None:
        """Open the checkpoints and the ledger in a run's directory. Raises `ConfigError`."""
        try:
            self.checkpoints = Checkpoints(directory, self.warnings)
        except OSError as error:
            raise unusable_directory(self.directory, error) from None
        database = open_database(directory / LEDGER_FILE, self.warnings)
        self._opened.callback(database.close)
        self.ledger = LedgerStore(database, directory, self.warnings)

    def peers(self) -> tuple[Contact, ...]:
        """Return the peers known from earlier starts, most recently reached first."""
        known = rows(self._db, "peers", "ORDER BY reached DESC, seen DESC, peer")
        return tuple(
            Contact(PeerId(peer), tuple(json.loads(addresses))) for peer, addresses, *_ in known
        )

    def remember(
        self, contacts: Iterable[Contact], links: Mapping[PeerId, str] | None = None
    ) -> None:
        """Save peers' addresses, and keep only the most recent `PEERS_MAX` peers.

        Args:
            contacts: The peers to save.
            links: The address of each peer that is connected now.
        """
        now = time.time()
        links = links or {}
        # For each peer's last link: its address, direct or relayed, and its time.
        last_links = {peer: last_link for peer, _, _, *last_link in rows(self._db, "peers")}
        with self._db:
            for contact in contacts:
                if not contact.addresses:
                    continue
                last_link = last_links.get(contact.peer, ["", "", 0.0])
                if address := links.get(contact.peer):
                    last_link = [address, "relayed" if CIRCUIT in address else "direct", now]
                insert(
                    self._db, "peers", contact.peer, json.dumps(contact.addresses), now, *last_link
                )
            self._db.execute(
                "DELETE FROM peers WHERE peer NOT IN (SELECT peer FROM peers ORDER BY reached "
                "DESC, seen DESC, peer LIMIT ?)",
                (PEERS_MAX,),
            )

    def records(self) -> list[tuple[RecordKind, SignedRecord]]:
        """Return the signed membership records."""
        return [
            (RecordKind(kind), SignedRecord(body, signature))
            for signature, kind, body in rows(self._db, "records")
        ]

    def keep(self, stored: StoreRecord) -> None:
        """Save a signed membership record."""
        record = stored.record
        with self._db:
            insert(self._db, "records", record.signature, int(stored.kind), record.body)

    def prune_records(self, kept: Callable[[], frozenset[bytes]]) -> None:
        """If there are more than `RECORDS_MAX` records, keep only the signatures from `kept`."""
        ((count,),) = self._db.execute("SELECT count(*) FROM records").fetchall()
        if count > RECORDS_MAX:
            valid = kept()
            with self._db:
                obsolete = [
                    row
                    for row in self._db.execute("SELECT signature FROM records")
                    if row[0] not in valid
                ]
                self._db.executemany("DELETE FROM records WHERE signature = ?", obsolete)

    def note(self, key: str) -> str | None:
        """Return the text saved under `key`, or None."""
        return next((value for _, value in rows(self._db, "notes", "WHERE key = ?", (key,))), None)

    def put_note(self, key: str, value: str) -> None:
        """Save a short text under `key`."""
        with self._db:
            insert(self._db, "notes", key, value)

    def log_warnings(self) -> None:
        """Log the warnings that haven't been logged yet."""
        for warning in self.warnings[self._num_logged_warnings :]:
            log.warning("%s", warning)
        self._num_logged_warnings = len(self.warnings)

    def close(self) -> None:
        """Close the database and release the lock. Calling this again has no effect."""
        self._opened.close()
