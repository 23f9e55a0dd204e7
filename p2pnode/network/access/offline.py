"""Invite or ban peers while the daemon is stopped.

The request is applied to the data directory. The other members learn of it after the next start.
"""

import contextlib
import json
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

from p2pnode.config.config import Config
from p2pnode.errors import NotRunning
from p2pnode.network.access import key_file
from p2pnode.network.access.admin import AccessAdmin
from p2pnode.network.access.inviting import Routes
from p2pnode.network.access.joining import all_relays, load_roster, save_change
from p2pnode.network.access.policy import Access
from p2pnode.paths import exists
from p2pnode.protocols.api.effects import StoreRecord
from p2pnode.protocols.api.events import BanPeer, Event
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.membership.roster_sync import RosterSync
from p2pnode.protocols.wire.identity import Identity
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.storage.last_start import suggest_start
from p2pnode.storage.store import Store

ADDRESSES_NOTE = "addresses"  # The store's key for this node's last known addresses.
RELAYS_NOTE = "relays"  # The key for the last start's relays, including those from --via.


def note_addresses(store: Store, addresses: Sequence[str]) -> None:
    """Save this node's addresses for offline invitations. Raises `sqlite3.Error`."""
    store.put_note(ADDRESSES_NOTE, json.dumps(list(addresses)))


def note_relays(store: Store, relays: Sequence[str]) -> None:
    """Save this node's relays for offline invitations. Raises `sqlite3.Error`."""
    text = json.dumps(list(relays))
    if text != (store.note(RELAYS_NOTE) or "[]"):
        store.put_note(RELAYS_NOTE, text)


@contextlib.contextmanager
def offline_access(config: Config) -> Iterator[tuple[Access, Routes]]:
    """Yield the access state and the last known routes of a stopped node.

    Raises:
        NotRunning: The data directory does not belong to an invitation-only swarm.
    """
    if config.open or not exists(config.data_dir / key_file.FILE):
        raise NotRunning(
            f"no node runs in {config.data_dir}, and none has created or joined a swarm there",
            *suggest_start(config.data_dir),
        )
    with contextlib.closing(Store(config.data_dir)) as store:
        ring = key_file.load(config.data_dir)
        assert ring is not None
        access = Access(Identity(store.seed), ring, load_roster(store, ring))
        access.changed = partial(save_change, store, access)
        addresses = json.loads(store.note(ADDRESSES_NOTE) or "[]")
        relays = json.loads(store.note(RELAYS_NOTE) or "[]") or all_relays(config, ring)
        yield access, Routes(addresses, relays, store.peers())


def do_offline(config: Config, request: dict[str, Any]) -> dict[str, Any]:
    """Handle a request like `AccessAdmin.do`, for a stopped node. Raises `ConfigError`."""
    with offline_access(config) as (access, routes):
        admin = AccessAdmin(access, routes, partial(_apply_to_roster, access))
        return {**admin.do(request), "at_rest": True}


def _apply_to_roster(access: Access, event: Event) -> None:
    """Record an event in the roster, as the core would in a running node."""
    turn = Turn(0.0)
    sync = RosterSync(access.identity, access.roster, LAPTOP, {})
    if isinstance(event, BanPeer):
        sync.ban(event.peer, event.secret, turn)
    for record in turn.effects:
        assert isinstance(record, StoreRecord), "no peer is connected"
        access.recorded(record)
