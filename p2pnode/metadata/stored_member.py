"""Read a stopped node's key and recent peers, to dial as that node would.

Files are opened read-only; not even a database journal is created.
"""

import contextlib
import json
import secrets
import sqlite3
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from p2pnode.config.invitation import Invitation
from p2pnode.network.access.keyring import Keyring
from p2pnode.network.access.policy import Access
from p2pnode.network.admission import AdmissionCheck
from p2pnode.protocols.membership.roster import Roster
from p2pnode.protocols.wire.identity import KEY_BYTES, Identity, PeerId, peer_from_text, peer_text
from p2pnode.protocols.wire.members import sign_creator_admission
from p2pnode.protocols.wire.messages import RecordKind, SignedRecord
from p2pnode.storage.database import STATE_FILE
from p2pnode.storage.directory import KEY_FILE, parse_seed

MAX_RECENT_PEERS = 4
_RECENT_PEERS = "SELECT peer, addresses FROM peers ORDER BY reached DESC, seen DESC, peer LIMIT ?"


def recent_peers(directory: Path) -> tuple[str, ...]:
    """Return one address for each of the peers that the node reached most recently."""
    addresses = []
    try:
        for peer, stored in _query(directory, _RECENT_PEERS, MAX_RECENT_PEERS):
            suffix = f"/p2p/{peer_text(PeerId(peer))}"
            addresses += [
                address.removesuffix(suffix) + suffix for address in json.loads(stored)[:1]
            ]
    except sqlite3.Error, ValueError, TypeError, AttributeError:
        return ()  # The database is missing, or damaged; the next start reports damage.
    return tuple(addresses)


def stored_roster(directory: Path, keyring: Keyring) -> Roster:
    """Return the members and bans that the node has saved, as far as they are readable."""
    records = []
    with contextlib.suppress(sqlite3.Error, OSError, ValueError):
        if keyring.created:
            identity = Identity(parse_seed((directory / KEY_FILE).read_bytes()))
            records.append(
                (RecordKind.ADMISSION, sign_creator_admission(identity, keyring.created))
            )
        for kind, body, signature in _query(directory, "SELECT kind, body, signature FROM records"):
            records.append((RecordKind(kind), SignedRecord(body, signature)))
    return Roster(keyring.swarm_id, records)


def _query(directory: Path, query: str, *parameters: object) -> list[Any]:
    uri = f"{(directory / STATE_FILE).absolute().as_uri()}?mode=ro&immutable=1"
    with contextlib.closing(sqlite3.connect(uri, uri=True)) as database:
        return database.execute(query, parameters).fetchall()


def credentials(
    directory: Path,
    keyring: Keyring | None,
    invitation: Invitation | None,
    addresses: Sequence[str],
) -> tuple[bytes, AdmissionCheck]:
    """Return the key seed and the admission check with which to dial `addresses`.

    If the directory has no key, a temporary key is used.
    """
    try:
        seed = parse_seed((directory / KEY_FILE).read_bytes())
    except OSError, ValueError:
        seed = secrets.token_bytes(KEY_BYTES)
    if keyring is None:
        assert invitation is not None, "addresses come from a membership or an invitation"
        keyring = Keyring(
            invitation.swarm, invitation.swarm_id, (), invitation, swarm_mode=invitation.swarm_mode
        )
    peers = []
    for address in addresses:
        with contextlib.suppress(ValueError):  # The dial will report the missing peer id.
            peers.append(peer_from_text(address.rpartition("/p2p/")[2]))
    roster = Roster(keyring.swarm_id)
    access = Access(Identity(seed), keyring, roster, invitation=invitation, named=peers)
    return seed, access
