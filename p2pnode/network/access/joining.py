"""Access of a node at its start, from the content of its directory and the settings.

Owns that decision, creating, and the strings to give away. Never lets a node into an open swarm
unless the user said so, and never leaves a swarm that has members.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Sequence
from dataclasses import replace

from p2pnode.config.config import DEFAULT_SWARM, Config, check_join, command
from p2pnode.config.invitation import NAME_BYTES_MAX, Invitation, check_time, decode, is_invitation
from p2pnode.config.swarm_mode import AUTO, DEFAULT_MODE, SwarmMode
from p2pnode.errors import ConfigError
from p2pnode.network.access import key_file, keyring
from p2pnode.network.access.keyring import Keyring
from p2pnode.network.access.policy import Access, AccessChange, OpenAccess
from p2pnode.network.status import AccessState
from p2pnode.protocols.membership.roster import Roster
from p2pnode.protocols.wire.identity import Identity, peer_from_text, peer_text
from p2pnode.protocols.wire.members import sign_creator_admission
from p2pnode.protocols.wire.messages import RecordKind
from p2pnode.storage.store import Store


def join_or_create(
    config: Config, store: Store, creates: str = DEFAULT_MODE
) -> Access | OpenAccess:
    """Return the access of the node that `config` describes.

    `creates`: see `Config.swarm_mode`. Raises ConfigError.
    """
    invitations = [decode(text) for text in config.join if is_invitation(text)]
    plain = [text for text in config.join if not is_invitation(text)]
    if config.open:
        if invitations:
            raise ConfigError(
                "open and an invitation don't go together: leave --open out, or join by a multiaddr"
            )
        log.warning(
            "this swarm is OPEN: whoever knows its name and trains the same model comes in, under "
            "any names, and nobody can be banned"
        )
        return OpenAccess(config.swarm, tuple(plain), config.swarm_mode(creates))
    invitation = _best(invitations)
    try:
        ring = key_file.load(store.directory)
    except key_file.OldSwarm:
        if invitation is None:
            raise
        ring = None
    if invitation is not None:
        ring = _invited(config, ring, invitation, store)
    elif ring is None:
        ring = _created(config, plain, store, creates)
    elif ring.invitation is not None and not ring.keys:
        check_time(ring.invitation, time.time())
    if config.swarm not in (DEFAULT_SWARM, ring.swarm):
        raise ConfigError(
            f"{store.directory} belongs to swarm '{ring.swarm}', not '{config.swarm}'; leave "
            "--swarm out or choose another --data-dir"
        )
    known = SwarmMode(ring.swarm_mode.mode, config.byzantine_max or ring.swarm_mode.byzantine_max)
    if (
        swarm_mode := known if config.mode == AUTO else config.swarm_mode()
    ) != ring.swarm_mode:  # the user's choice, for later invitations too
        ring = replace(ring, swarm_mode=swarm_mode)
        _save(store, ring)
    every = [*invitations, *([ring.invitation] if ring.invitation else [])]
    named = {one.peer for one in every} | {
        peer_from_text(text.rpartition("/p2p/")[2]) for text in plain
    }
    join = dict.fromkeys([*plain, *(address for one in every for address in one.join)])
    identity = Identity(store.seed)
    allowed = store.allowed()
    return Access(
        identity,
        ring,
        load_roster(store, ring),
        allowed,
        invitation=invitation,
        named=named,
        join=tuple(join),
    )


log = logging.getLogger(__name__)


def load_roster(store: Store, ring: Keyring) -> Roster:
    """Return the saved members of a swarm. The creator's own record needn't be saved."""
    records = (
        [(RecordKind.ADMISSION, sign_creator_admission(Identity(store.seed), ring.created))]
        if ring.created
        else []
    )
    return Roster(ring.swarm_id, [*records, *store.records()])


def join_addresses(text: str, access: Access | OpenAccess | None) -> tuple[str, ...]:
    """Return the addresses in a join string, for a running node.

    Raises ConfigError for a damaged string or another swarm's.
    """
    if not is_invitation(text):
        check_join(text)
        return (text,)
    invitation = decode(text)
    if not isinstance(access, Access) or access.keyring.swarm_id != invitation.swarm_id:
        raise ConfigError(
            "this node isn't in the swarm of the invitation; start another one with it: `p2pnode "
            "run --data-dir … --join …`"
        )
    return invitation.join


def _best(invitations: Sequence[Invitation]) -> Invitation | None:
    """Return the invitation that is valid for longest.

    Raises ConfigError when they lead to several swarms.
    """
    if len({one.swarm_id for one in invitations}) > 1:
        raise ConfigError(
            "the invitations lead to different swarms; a node is in one: join with those of one "
            "swarm"
        )
    return max(invitations, key=lambda one: (bool(one.secret), one.expires), default=None)


def _invited(config: Config, ring: Keyring | None, invitation: Invitation, store: Store) -> Keyring:
    """Return the keyring of a node with an invitation: the saved one, if it is of that swarm.

    Raises ConfigError.
    """
    if config.swarm not in (DEFAULT_SWARM, invitation.swarm):
        raise ConfigError(
            f"the invitation leads into swarm '{invitation.swarm}', not '{config.swarm}'; leave "
            "--swarm out"
        )
    if ring is not None and ring.keys:
        if ring.swarm_id == invitation.swarm_id:
            return ring  # a member already, even if the invitation has expired
        if not ring.created or len(load_roster(store, ring).members) > 1:
            raise ConfigError(
                f"{store.directory} belongs to another swarm, '{ring.swarm}'; choose another "
                f"--data-dir, or remove {key_file.FILE} there to leave that swarm"
            )
        log.info(
            "nobody ever came into the swarm '%s' that this node created; it is given up",
            ring.swarm,
        )
    check_time(invitation, time.time())
    if config.mode not in (AUTO, invitation.swarm_mode.mode):
        raise ConfigError(
            f"the members of swarm '{invitation.swarm}' exchange {invitation.swarm_mode.mode}, not "
            f"{config.mode}; leave mode out"
        )
    config.check_joins(invitation.swarm, invitation.swarm_mode.mode)
    ring = Keyring(
        invitation.swarm, invitation.swarm_id, (), invitation, swarm_mode=invitation.swarm_mode
    )
    _save(store, ring)
    return ring


def _created(config: Config, plain: Sequence[str], store: Store, creates: str) -> Keyring:
    if plain:
        raise ConfigError(
            "a multiaddr alone lets nobody in: ask a member for an invitation (`p2pnode invite`) "
            "and join with that, or, when that swarm is open, say --open"
        )
    if len(config.swarm.encode()) > NAME_BYTES_MAX:
        raise ConfigError(
            f"swarm has {len(config.swarm.encode())} bytes; an invited swarm's name has at most "
            f"{NAME_BYTES_MAX}"
        )
    ring = keyring.create_keyring(Identity(store.seed), config.swarm, config.swarm_mode(creates))
    _save(store, ring)
    log.info(
        "created swarm '%s'; others come in by invitation (%s)",
        ring.swarm,
        command("invite", store.directory),
    )
    return ring


def _save(store: Store, ring: Keyring) -> None:
    try:
        key_file.save(store.directory, ring)
    except OSError as error:
        raise ConfigError(
            f"{store.directory / key_file.FILE} can't be written ({error.strerror}); fix that"
        ) from None


def settle(store: Store, access: Access | OpenAccess, swarm_mode: SwarmMode) -> None:
    """Replace what a swarm without other members exchanges. Raises ConfigError."""
    assert isinstance(access, Access), "an open swarm has no creator"
    access.settle(swarm_mode)
    _save(store, access.keyring)


def undo_join(store: Store, former: Keyring | None, access: Access | OpenAccess) -> None:
    """Undo the changes of a failed start: the swarm, what it exchanges, or its creating."""
    if not isinstance(access, Access):
        return
    if former is None:
        if access.keyring.created:
            (store.directory / key_file.FILE).unlink(missing_ok=True)
    elif access.keyring != former:
        _save(store, former)
        if access.keyring.swarm_id != former.swarm_id:
            log.info("this node didn't start, and is still in swarm '%s'", former.swarm)


def save_change(store: Store, access: Access, change: AccessChange) -> None:
    """Make one change durable. Raises OSError or sqlite3.Error."""
    if change.keyring is not None:
        # The newest, whatever the order of the calls.
        key_file.save(store.directory, access.keyring)
    else:
        store.keep(change)
        store.prune_records(lambda: access.roster.signatures)


def refusal_hint(access: Access | OpenAccess) -> str:
    """Return the likely reason why a member doesn't let this node in, with a remedy."""
    if isinstance(access, Access) and access.status == AccessState.WAITING:
        return f"it must run `p2pnode peers allow {peer_text(access.peer)}`"
    if access.status == AccessState.JOINING:
        return (
            "the invitation has expired, is used up, or a ban has ended it; ask for a new one "
            "(`p2pnode invite`)"
        )
    return (
        "it may not know this node, or has banned it; if nobody lets it in, ask for an invitation "
        "(`p2pnode invite`)"
    )
