"""Access of a node at its start, from the content of its directory and the settings.

Owns that decision, creating, and the strings to give away. Never lets a node into an open swarm
unless the user said so, and never leaves a swarm that has members.
"""

from __future__ import annotations

import contextlib
import json
import logging
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from p2pnode.config.config import DEFAULT_SWARM, Config, check_join, command
from p2pnode.config.invitation import (
    AUTO,
    CREATED,
    LIFE_S,
    LIFE_S_MAX,
    NAME_BYTES_MAX,
    USES,
    Exchange,
    Invitation,
    check_time,
    decode,
    encode,
    is_invitation,
)
from p2pnode.errors import ConfigError, NotRunning
from p2pnode.network.access import keyring
from p2pnode.network.access.gate import JOINING, WAITING, Access, Change, OpenAccess
from p2pnode.network.access.keyring import Keyring
from p2pnode.network.transport import LOOPBACK
from p2pnode.protocols.api.effects import Recorded
from p2pnode.protocols.api.events import Allow, BanPeers, Event, Renew
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.membership.roster import Roster
from p2pnode.protocols.membership.roster_sync import RosterSync
from p2pnode.protocols.wire.identity import Identity, PeerId, peer_from_text, peer_text
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.members import USES_MAX, creating
from p2pnode.protocols.wire.messages import RecordKind
from p2pnode.storage.store import Store

NOTE = "addresses"  # the store's key for our last addresses

log = logging.getLogger(__name__)


def join_or_create(config: Config, store: Store, creates: str = CREATED) -> Access | OpenAccess:
    """Return the access of the node that `config` describes.

    `creates`: see `Config.exchange`. Raises ConfigError.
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
        return OpenAccess(config.swarm, tuple(plain), config.exchange(creates))
    invitation = _best(invitations)
    try:
        ring = keyring.load(store.directory)
    except keyring.OldSwarm:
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
    known = Exchange(ring.exchange.mode, config.byzantine_max or ring.exchange.byzantine_max)
    if (
        exchange := known if config.mode == AUTO else config.exchange()
    ) != ring.exchange:  # the user's choice, for later invitations too
        ring = replace(ring, exchange=exchange)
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
        roster_of(store, ring),
        allowed,
        invitation=invitation,
        named=named,
        join=tuple(join),
    )


def roster_of(store: Store, ring: Keyring) -> Roster:
    """Return the saved members of a swarm. The creator's own record needn't be saved."""
    records = (
        [(RecordKind.ADMISSION, creating(Identity(store.seed), ring.created))]
        if ring.created
        else []
    )
    return Roster(ring.swarm_id, [*records, *store.records()])


def addresses_of(text: str, access: Access | OpenAccess | None) -> tuple[str, ...]:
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
        if not ring.created or len(roster_of(store, ring).members) > 1:
            raise ConfigError(
                f"{store.directory} belongs to another swarm, '{ring.swarm}'; choose another "
                f"--data-dir, or remove {keyring.FILE} there to leave that swarm"
            )
        log.info(
            "nobody ever came into the swarm '%s' that this node created; it is given up",
            ring.swarm,
        )
    check_time(invitation, time.time())
    if config.mode not in (AUTO, invitation.exchange.mode):
        raise ConfigError(
            f"the members of swarm '{invitation.swarm}' exchange {invitation.exchange.mode}, not "
            f"{config.mode}; leave mode out"
        )
    config.check_joins(invitation.swarm, invitation.exchange.mode)
    ring = Keyring(
        invitation.swarm, invitation.swarm_id, (), invitation, exchange=invitation.exchange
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
    ring = keyring.found(Identity(store.seed), config.swarm, config.exchange(creates))
    _save(store, ring)
    log.info(
        "created swarm '%s'; others come in by invitation (%s)",
        ring.swarm,
        command("invite", store.directory),
    )
    return ring


def _save(store: Store, ring: Keyring) -> None:
    try:
        keyring.save(store.directory, ring)
    except OSError as error:
        raise ConfigError(
            f"{store.directory / keyring.FILE} can't be written ({error.strerror}); fix that"
        ) from None


def settle(store: Store, access: Access | OpenAccess, exchange: Exchange) -> None:
    """Replace what a swarm without other members exchanges. Raises ConfigError."""
    assert isinstance(access, Access), "an open swarm has no creator"
    access.settle(exchange)
    _save(store, access.keyring)


def undo_join(store: Store, former: Keyring | None, access: Access | OpenAccess) -> None:
    """Undo the changes of a failed start: the swarm, what it exchanges, or its creating."""
    if not isinstance(access, Access):
        return
    if former is None:
        if access.keyring.created:
            (store.directory / keyring.FILE).unlink(missing_ok=True)
    elif access.keyring != former:
        _save(store, former)
        if access.keyring.swarm_id != former.swarm_id:
            log.info("this node didn't start, and is still in swarm '%s'", former.swarm)


def save_change(store: Store, access: Access, change: Change) -> None:
    """Make one change durable. Raises OSError or sqlite3.Error."""
    if change.keyring is not None:
        keyring.save(store.directory, access.keyring)  # the newest, whatever the order of the calls
    else:
        store.keep(change)
        store.prune_records(lambda: access.roster.signatures)


# --- strings to give away -------------------------------------------------------------------------


def invite(
    access: Access, addresses: Sequence[str], seconds: float = LIFE_S, uses: int = USES
) -> str:
    """Return a fresh invitation by a member. `addresses`: ours, from the transport.

    Raises ConfigError for an invalid lifetime or number of uses, and if this node may invite no
    more nodes.
    """
    if not 1 <= seconds <= LIFE_S_MAX:
        raise ConfigError(
            f"an invitation lasts from a second to {LIFE_S_MAX // 86_400} days; choose another "
            "--expires"
        )
    if not 1 <= uses <= USES_MAX:
        raise ConfigError(
            f"an invitation admits from 1 to {USES_MAX:,} nodes; choose another --uses"
        )
    one = access.keyring.invite(
        access.identity, _given(addresses), int(time.time() + seconds), uses
    )
    if access.peer in access.roster.members and not access.roster.has_room(one.invite):
        raise ConfigError(
            "the invitation by which this node came has admitted as many as it may, with those "
            "whom they invited; let the member who made it invite the newcomer (`p2pnode invite "
            "--uses`)"
        )
    return encode(one)


def invitation_document(text: str) -> dict[str, Any]:
    """Return an invitation as `p2pnode invite --json` prints it."""
    one = decode(text)
    return {
        "invitation": text,
        "swarm": one.swarm,
        "expires": one.expires,
        "uses": one.uses,
        "addresses": list(one.addresses),
    }


def address_string(access: Access, addresses: Sequence[str]) -> str:
    """Return the string without a secret, for a peer that was allowed by peer id."""
    ring = access.keyring
    return encode(
        Invitation(
            ring.swarm, ring.swarm_id, access.peer, _given(addresses), 0, exchange=ring.exchange
        )
    )


def _given(addresses: Sequence[str]) -> tuple[str, ...]:
    """Return our addresses without their /p2p/ end: those hard to reach come last, loopback only if
    there is no other.
    """
    bare = [address.rpartition("/p2p/")[0] for address in addresses]
    home = ("/ip4/10.", "/ip4/192.168.", "/ip4/172.", "/ip4/169.254.", "/ip6/fe80:", "/ip6/fd")
    far = [address for address in bare if not address.startswith(LOOPBACK)]
    return tuple(sorted(far or bare, key=lambda address: address.startswith(home)))


def note_addresses(store: Store, addresses: Sequence[str]) -> None:
    """Save our addresses, for an invitation made while no daemon runs. Raises sqlite3.Error."""
    store.put_note(NOTE, json.dumps(list(addresses)))


@contextlib.contextmanager
def offline_access(config: Config) -> Iterator[tuple[Access, tuple[str, ...]]]:
    """Yield the access of a node that isn't running, and its last addresses.

    Raises NotRunning when there is none.
    """
    if config.open or not (config.data_dir / keyring.FILE).exists():
        raise NotRunning(
            f"no daemon runs in {config.data_dir}, and none has created or joined a swarm there; "
            f"start one with {command('run', config.data_dir)}"
        )
    with contextlib.closing(Store(config.data_dir)) as store:
        ring = keyring.load(config.data_dir)
        assert ring is not None
        access = Access(Identity(store.seed), ring, roster_of(store, ring), store.allowed())
        access.roster.ends = store.ledger.ends_of
        access.changed = partial(save_change, store, access)
        yield access, tuple(json.loads(store.note(NOTE) or "[]"))


def peer_named(text: str, ourselves: PeerId) -> PeerId:
    """Return the peer with that id. Raises ConfigError for an invalid id, or this node's own."""
    try:
        peer = peer_from_text(text)
    except ValueError as error:
        raise ConfigError(
            f"'{text}' is no member's name and no peer id ({error}); `p2pnode peers` lists the "
            "members"
        ) from None
    if peer == ourselves:
        raise ConfigError("that is this node itself; give another peer's id")
    return peer


# --- admission ------------------------------------------------------------------------------------
# Requests of a person to a running node: invite, allow, ban.
#
# Owns their order: the gate first, then the core, which tells the members. Never shows a secret
# except as a requested invitation.


class Admission:
    """Interface for admitting and banning peers through this node.

    `addresses`: its own. `post_event`: tells its core.
    """

    def __init__(
        self,
        access: Access | OpenAccess,
        addresses: tuple[str, ...],
        post_event: Callable[[Event], None],
    ) -> None:
        self._access = access
        self._addresses = addresses
        self._post_event = post_event

    @property
    def invitation(self) -> str | None:
        """Invitation for others: a member's fresh one, before that the one this node was given.

        None if there is none.
        """
        if isinstance(self._access, OpenAccess):
            return None
        if not self._access.keyring.keys:
            return encode(given) if (given := self._access.unused_invitation) else None
        try:
            return self.invite()
        except ConfigError:  # the invitation by which this node came is used up
            return None

    def invite(self, seconds: float = LIFE_S, uses: int = USES) -> str:
        """Return an invitation for so many nodes and seconds, for their `join`.

        It admits every node that has it: keep it secret.

        Raises ConfigError in an open swarm, and while this node isn't let in itself.
        """
        return invite(self._gate, self._addresses, seconds, uses)

    def allow(self, peer_id: str) -> str:
        """Let a peer in here without an invitation, even if it is banned.

        Return the string for its `join`, which is no secret.

        Raises ConfigError as `invite`, or for an invalid peer id.
        """
        gate = self._gate
        peer = peer_named(peer_id, gate.peer)
        gate.allow(peer)
        self._post_event(Allow(peer))
        return address_string(gate, self._addresses)

    def ban(self, peer_id: str, *, all_invited: bool = False) -> list[str]:
        """Ban a peer from the swarm, for all members, under any id. Ends all present invitations.

        `all_invited`: also ban all peers that came by the same invitation. Returns the ids of the
        banned peers. Raises ConfigError as `allow`.
        """
        gate = self._gate
        peers = [peer_named(peer_id, gate.peer), *(self._came_with(peer_id) if all_invited else ())]
        if next(iter(gate.roster.members), None) in peers:
            raise ConfigError(
                "nobody can ban the creator of a swarm; found a new one without it: `p2pnode "
                "renew NEW_DIR --without ID`"
            )
        for peer in set(peers) & set(gate.allowed):
            gate.disallow(peer)
        self._post_event(BanPeers(tuple(peers), gate.keyring.new_key().encode()))
        return [peer_text(peer) for peer in peers]

    def _came_with(self, peer_id: str) -> list[PeerId]:
        """Return the peers that came by the same invitation, or by one of their invitations, except
        this node.
        """
        gate = self._gate
        return [
            peer
            for peer in gate.roster.came_with(peer_named(peer_id, gate.peer))
            if peer != gate.peer
        ]

    def restore(self) -> None:
        """Tell the core, after a restart, which peers were allowed here."""
        for peer in self._access.allowed:
            self._post_event(Allow(peer))

    @property
    def _gate(self) -> Access:
        if isinstance(self._access, OpenAccess):
            raise ConfigError(
                "this swarm is open: anybody comes in, under any name; start it without --open to "
                "decide who"
            )
        if not self._access.keyring.keys:
            raise ConfigError(
                "this node isn't let in itself yet; try again when it has met a member"
            )
        return self._access

    def do(self, request: dict[str, Any]) -> dict[str, Any]:
        """Carry out a request of the control API. Raises ConfigError."""
        match request:
            case {"do": "invite"}:
                seconds = request.get("seconds", LIFE_S)
                uses = request.get("uses", USES)
                if isinstance(seconds, int | float) and isinstance(uses, int):
                    return invitation_document(self.invite(seconds, uses))
            case {"do": "allow", "peer": str(peer)}:
                return {"allowed": peer, "join": self.allow(peer)}
            case {"do": "ban", "peer": str(peer)}:
                return {"banned": self.ban(peer, all_invited=request.get("all_invited") is True)}
            case {"do": "renew", "invitation": str(invitation), "without": list(without)}:
                left_out = tuple(peer_from_text(peer) for peer in without)
                self._post_event(Renew(invitation, left_out, time.time()))
                return {
                    "invited": len(self._gate.roster.members.keys() - {*left_out, self._gate.peer})
                }
            case {"do": "renewals"}:
                told = self._gate.roster.renewals
                return {
                    "renewals": [
                        {"by": peer_text(one.by), "invitation": one.invitation, "at": one.at}
                        for one in told
                    ]
                }
            case {"do": "came_with", "peer": str(peer)}:
                return {"came_with": [peer_text(other) for other in self._came_with(peer)]}
        raise ConfigError(f"'{request['do']}' lacks its peer")


def refusal_hint(access: Access | OpenAccess) -> str:
    """Return the likely reason why a member doesn't let this node in, with a remedy."""
    if isinstance(access, Access) and access.status == WAITING:
        return f"it must run `p2pnode peers allow {peer_text(access.peer)}`"
    if access.status == JOINING:
        return (
            "the invitation has expired, is used up, or a ban has ended it; ask for a new one "
            "(`p2pnode invite`)"
        )
    return (
        "it may not know this node, or has banned it; if nobody lets it in, ask for an invitation "
        "(`p2pnode invite`)"
    )


def do_offline(config: Config, request: dict[str, Any]) -> dict[str, Any]:
    """Carry out a request in the directory of a node that doesn't run; its core gets it at the next
    start.

    Raises ConfigError.
    """
    with offline_access(config) as (access, addresses):
        return {
            **Admission(access, addresses, partial(_tell_roster, access)).do(request),
            "at_rest": True,
        }


def _tell_roster(access: Access, event: Event) -> None:
    """Do the core's part in the directory of a node that doesn't run."""
    turn = Turn(0.0)
    sync = RosterSync(access.identity, access.roster, LAPTOP, {})
    match event:
        case BanPeers(peers, secret):
            sync.ban(peers, secret, turn)
        case Renew(invitation, without, at):
            sync.renew(invitation, without, at, turn)
    for record in turn.effects:
        assert isinstance(record, Recorded), "nobody is connected"
        access.recorded(record)
