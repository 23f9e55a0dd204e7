"""Store of a node: its key, known peers, members, ledger and checkpoints.

Owns the data directory as a whole: `state.db`, checkpoints and what belongs to them
(`checkpoints.py`). Unreadable state is put aside and reported, never deleted. Calls block on the
disk: the driver makes them in a thread of its own.
"""

from __future__ import annotations

import json
import logging
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Protocol

from p2pnode.config.addresses import CIRCUIT
from p2pnode.errors import ConfigError
from p2pnode.protocols.api.effects import StoreRecord
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.messages import Contact, RecordKind, SignedRecord
from p2pnode.storage.checkpoints import Checkpoints
from p2pnode.storage.database import (
    STATE_FILE,
    insert,
    open_state,
    rows,
)
from p2pnode.storage.directory import Lock, load_seed, prepare_directory
from p2pnode.storage.ledger_store import (
    LedgerStore,
)


class AccessChange(Protocol):
    """A change of who may join the swarm. At most one attribute is not None."""

    @property
    def allowed(self) -> PeerId | None: ...

    @property
    def disallowed(self) -> PeerId | None: ...

    @property
    def record(self) -> StoreRecord | None: ...


log = logging.getLogger(__name__)

RECORDS_MAX = 8192  # of the members: several times the valid ones
PEERS_MAX = 256  # remembered between runs: as many as a core's table of contacts


class Store:
    """Open data directory of one node. Raises ConfigError when it can't be used."""

    def __init__(self, directory: Path) -> None:
        prepare_directory(directory)
        self.directory = directory
        self._told = 0  # warnings that were logged
        self.warnings: list[str] = []  # about the state that was found, for people
        with ExitStack() as opened:
            opened.callback(Lock(directory).release)
            try:
                self.seed = load_seed(directory)
                fresh = not (directory / STATE_FILE).exists()
                self._db = opened.enter_context(closing(open_state(directory, self.warnings)))
                self.checkpoints = Checkpoints(directory, self.warnings)
            except OSError as error:
                raise ConfigError(
                    f"{directory} can't be used ({error}); free the disk or choose another "
                    "--data-dir"
                ) from None
            self._opened = opened.pop_all()
        self.ledger = LedgerStore(self._db, directory)
        if fresh and self.checkpoints.newest:
            self.warnings.append(
                f"{STATE_FILE} is lost, and with it remembered peers, bans and the ledger"
            )

    # --- peers and notes --------------------------------------------------------------------------

    def peers(self) -> tuple[Contact, ...]:
        """Return the peers known from earlier runs, the last reached first."""
        found = rows(self._db, "peers", "ORDER BY reached DESC, seen DESC, peer")
        return tuple(
            Contact(PeerId(peer), tuple(json.loads(addresses))) for peer, addresses, *_ in found
        )

    def remember(
        self, contacts: Iterable[Contact], links: Mapping[PeerId, str] | None = None
    ) -> None:
        """Save the addresses of peers, the latest `PEERS_MAX` of them. Raises sqlite3.Error.

        `links`: the connected peers and their addresses.
        """
        now = time.time()
        links = links or {}
        # Of the last link: address, via, time.
        before = {peer: how for peer, _, _, *how in rows(self._db, "peers")}
        with self._db:
            for contact in contacts:
                if not contact.addresses:
                    continue
                how = before.get(contact.peer, ["", "", 0.0])
                if address := links.get(contact.peer):
                    how = [address, "relayed" if CIRCUIT in address else "direct", now]
                insert(self._db, "peers", contact.peer, json.dumps(contact.addresses), now, *how)
            self._db.execute(
                "DELETE FROM peers WHERE peer NOT IN (SELECT peer FROM peers ORDER BY reached "
                "DESC, seen DESC, peer LIMIT ?)",
                (PEERS_MAX,),
            )

    def records(self) -> list[tuple[RecordKind, SignedRecord]]:
        """Return the records of the members."""
        return [
            (RecordKind(kind), SignedRecord(body, signature))
            for signature, kind, body in rows(self._db, "records")
        ]

    def allowed(self) -> frozenset[PeerId]:
        """Return the peers that a person let in here by peer id."""
        return frozenset(peer for peer, _ in rows(self._db, "allowed"))

    def keep(self, change: AccessChange) -> None:
        """Make a change of access durable, except for keys. Raises sqlite3.Error."""
        with self._db:
            if change.allowed is not None:
                insert(self._db, "allowed", change.allowed, time.time())
            if change.disallowed is not None:
                self._db.execute("DELETE FROM allowed WHERE peer = ?", (change.disallowed,))
            if (told := change.record) is not None:
                insert(self._db, "records", told.record.signature, int(told.kind), told.record.body)

    def prune_records(self, kept: Callable[[], frozenset[bytes]]) -> None:
        """Forget records when there are more than `RECORDS_MAX`.

        `kept`: the signatures of the others. Raises sqlite3.Error.
        """
        ((count,),) = self._db.execute("SELECT count(*) FROM records").fetchall()
        if count > RECORDS_MAX:
            good = kept()
            with self._db:
                every = [
                    row
                    for row in self._db.execute("SELECT signature FROM records")
                    if row[0] not in good
                ]
                self._db.executemany("DELETE FROM records WHERE signature = ?", every)

    def note(self, key: str) -> str | None:
        """Return the text under `key`, kept between runs; None if there is none."""
        return next((value for _, value in rows(self._db, "notes", "WHERE key = ?", (key,))), None)

    def put_note(self, key: str, value: str) -> None:
        """Save a short text under `key`. Raises sqlite3.Error."""
        with self._db:
            insert(self._db, "notes", key, value)

    def log_warnings(self) -> None:
        """Log the warnings, each once."""
        for warning in self.warnings[self._told :]:
            log.warning("%s", warning)
        self._told = len(self.warnings)

    # --- the end ----------------------------------------------------------------------------------

    def close(self) -> None:
        """Close everything and release the directory. May be called twice."""
        self._opened.close()
