"""TODO."""

from __future__ import annotations

import secrets
import threading
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from itertools import chain

from p2pnode.config.invitation import EXPIRY_BYTES, SEED_BYTES, USES_BYTES, Invitation
from p2pnode.config.swarm_mode import MODELS_MODE, SwarmMode
from p2pnode.network.access.credentials import VERSION, Credentials, parse_credentials
from p2pnode.network.access.keyring import (
    DIALER,
    EPOCH_JUMP_MAX,
    KEYS_MAX,
    LISTENER,
    Key,
    Keyring,
    rendezvous,
)
from p2pnode.network.admission import CREDENTIALS_BYTES_MAX, OpenAdmission
from p2pnode.network.status import AccessState
from p2pnode.protocols.api.effects import StoreRecord
from p2pnode.protocols.errors import RemoteError
from p2pnode.protocols.membership.roster import Roster
from p2pnode.protocols.wire.identity import Identity, PeerId
from p2pnode.protocols.wire.members import (
    SKEW_S_MAX,
    Admission,
    Invite,
    check_invite,
    check_ticket,
    sign_invite,
    sign_ticket,
)

ALLOWED_MAX = 1024  # people type these


@dataclass(frozen=True, slots=True)
class AccessChange:
    """Change of the state that must be saved: one of these."""

    keyring: Keyring | None = None
    allowed: PeerId | None = None
    disallowed: PeerId | None = None
    record: StoreRecord | None = None


class OpenAccess(OpenAdmission):
    """Gate of an open swarm, as a person has chosen: every peer may join."""

    status = AccessState.OPEN
    allowed: tuple[PeerId, ...] = ()

    def __init__(
        self, swarm: str, join: tuple[str, ...] = (), swarm_mode: SwarmMode = MODELS_MODE
    ) -> None:
        self.swarm = swarm
        self.join = join
        self.swarm_mode = swarm_mode
        self.roster = Roster()

    @property
    def rendezvous(self) -> bytes:
        """Key under which members look for each other in public directories."""
        return rendezvous(self.swarm)


class Access:
    """Gate of an invited swarm (`p2pnode.network.transport.Gate`).

    `allowed`: peers that a person let in by peer id. `join`: addresses to dial first; `named`: the
    peers that a person named, trusted while we have no keys. `clock`: Unix seconds. `admitted`:
    called with a peer that has proved an invitation, and the invitation.
    """

    def __init__(
        self,
        identity: Identity,
        keyring: Keyring,
        roster: Roster,
        allowed: frozenset[PeerId] = frozenset(),
        *,
        invitation: Invitation | None = None,
        named: Iterable[PeerId] = (),
        join: tuple[str, ...] = (),
        clock: Callable[[], float] = time.time,
    ) -> None:
        self.identity = identity
        self.peer = identity.peer
        self.roster = roster
        self.join = join
        self.changed: Callable[[AccessChange], object] = lambda change: None
        self.admitted: Callable[[PeerId, Invite, bytes], object] = lambda peer, invite, ticket: None
        self._named = frozenset(named)
        self._clock = clock
        self._lock = threading.Lock()
        invitation = invitation or keyring.invitation
        self.keyring = keyring
        self._allowed = allowed
        self._invitation = invitation if invitation is not None and invitation.secret else None

    # --- properties -------------------------------------------------------------------------------

    @property
    def swarm(self) -> str:
        """Name of the swarm."""
        return self.keyring.swarm

    @property
    def swarm_mode(self) -> SwarmMode:
        """Protocol and settings that the members exchange by."""
        return self.keyring.swarm_mode

    def settle(self, swarm_mode: SwarmMode) -> None:
        """Replace what the members exchange. The caller saves it."""
        with self._lock:
            self.keyring = replace(self.keyring, swarm_mode=swarm_mode)

    @property
    def tag(self) -> str:
        """Part of our protocols' names."""
        return self.keyring.tag

    @property
    def rendezvous(self) -> bytes:
        """Key under which members look for each other in public directories."""
        return self.keyring.rendezvous

    @property
    def status(self) -> AccessState:
        """Whether this node is a member, holds an invitation, or still needs one."""
        if self.keyring.keys:
            return AccessState.INVITED
        return AccessState.JOINING if self._invitation else AccessState.WAITING

    @property
    def is_alone(self) -> bool:
        """Return True if this node has created a swarm without any other member."""
        return bool(self.keyring.created) and len(self.roster.members) <= 1

    @property
    def unused_invitation(self) -> Invitation | None:
        """Invitation, with its secret, that this node has and still needs."""
        return None if self.peer in self.roster.members else self._invitation

    @property
    def allowed(self) -> tuple[PeerId, ...]:
        """Peers that a person let in by peer id, in order."""
        return tuple(sorted(self._allowed))

    # --- the gate ---------------------------------------------------------------------------------

    def allows(self, peer: PeerId) -> bool:
        """Return False for a banned peer, unless a person allowed it here."""
        return (
            peer not in self.roster.banned or peer in self._allowed or self.roster.may_appeal(peer)
        )

    def credentials(self, peer: PeerId) -> bytes:
        """Return a proof under each key, and one under our invitation."""
        ours = None
        if (one := self._invitation) is not None:
            ours = _Invited(
                one.invite, one.secret, sign_ticket(one.seed, one.swarm_id, self.peer, peer)
            )
        return self._message(self.keyring, DIALER, peer, ours, ())

    def verify(self, peer: PeerId, credentials: bytes) -> bytes | None:
        """Return the answer that lets `peer` in, or None to refuse it, which tells it nothing."""
        keyring = self.keyring
        said = parse_credentials(credentials)
        if said is None or not keyring.keys or not self.allows(peer):
            return None
        has_all = self._proves_all(keyring, said, DIALER, peer)
        is_member = peer in self.roster.members
        invited = self._invitation_behind(keyring, said, peer)
        appeals = self.roster.may_appeal(peer)  # it gets no keys, and the core hears its bans only
        if not (has_all or is_member or invited or peer in self._allowed or appeals):
            return None
        if not (is_member or peer in self.roster.banned) and (invited or peer in self._allowed):
            self.admitted(
                peer, *((invited.invite, invited.ticket) if invited else self._own_invite(peer))
            )
        return self._message(
            keyring,
            LISTENER,
            peer,
            invited,
            () if has_all or peer in self.roster.banned else keyring.keys,
        )

    def _own_invite(self, peer: PeerId) -> tuple[Invite, bytes]:
        """Sign an invitation, and its ticket, for a peer that a person allowed here."""
        seed = secrets.token_bytes(SEED_BYTES)
        swarm_id = self.keyring.swarm_id
        return sign_invite(self.identity, swarm_id, seed, 1, int(self._clock())), sign_ticket(
            seed, swarm_id, peer, self.peer
        )

    def verify_reply(self, peer: PeerId, reply: bytes) -> str:
        """Return '' when `peer` proved to be a member, after taking the keys it gave us; else the
        reason to refuse it.
        """
        keyring = self.keyring
        said = parse_credentials(reply)
        if said is None:
            return "the peer's answer makes no sense"
        if not self.allows(peer):
            return "that peer is shut out"
        keys = keyring.keys
        if keys and self._proves_all(keyring, said, LISTENER, peer):
            # No peer can push out a key of ours.
            good = said.keys if len({*keys, *said.keys}) <= KEYS_MAX else ()
        elif self._made_our_invitation(keyring, said, peer) or (not keys and peer in self._named):
            good = said.keys
        elif peer in self.roster.members:
            good = ()
        else:
            return "the peer let us in, but doesn't prove that it belongs to our swarm"
        if not keys and not good:
            return "the peer let us in, but gave us no keys"
        self._learn(good)
        return ""

    def _message(
        self,
        keyring: Keyring,
        role: bytes,
        peer: PeerId,
        ours: _Invited | None,
        keys: tuple[Key, ...],
    ) -> bytes:
        """Return our message: proofs under our keys, a proof under an invitation's secret, and keys
        to give away.
        """
        proofs = [
            key.id + keyring.prove(key.value, role, self.peer, peer)
            for key in reversed(keyring.keys)
        ]
        invited = b"\x00"
        if ours is not None:
            one = ours.invite
            proof = keyring.prove(ours.secret, role, self.peer, peer)
            uses = one.uses.to_bytes(USES_BYTES, "big")
            expires = one.expires.to_bytes(EXPIRY_BYTES, "big")
            invited = (
                b"\x01" + one.by + one.key + uses + expires + one.signature + ours.ticket + proof
            )
        head = bytes([VERSION, len(proofs)]) + b"".join(proofs)
        words = head + invited + bytes([len(keys)]) + b"".join(key.encode() for key in keys)
        assert len(words) <= CREDENTIALS_BYTES_MAX, "KEYS_MAX keys fit"
        return words

    def _proves_all(self, keyring: Keyring, said: Credentials, role: bytes, peer: PeerId) -> bool:
        """Return True if `peer` has proved to know each of our keys."""
        return all(
            keyring.proves(key.value, role, peer, self.peer, said.proofs.get(key.id, b""))
            for key in keyring.keys
        )

    def _invitation_behind(
        self, keyring: Keyring, said: Credentials, peer: PeerId
    ) -> _Invited | None:
        """Return the invitation that `peer` proved to have, if a member made it with our keys and
        it is still valid.
        """
        if said.invited is None or said.invited.invite.expires + SKEW_S_MAX < self._clock():
            return None
        one = said.invited.invite
        secret = keyring.secret(one.id, one.expires)
        if not keyring.proves(secret, DIALER, peer, self.peer, said.invited.proof):
            return None
        if one.by not in self.roster.members or not self.roster.has_room(one):
            return None
        try:
            check_invite(one, keyring.swarm_id)
            check_ticket(said.invited.ticket, peer, self.peer, one, keyring.swarm_id)
        except RemoteError:
            return None
        return _Invited(one, secret, said.invited.ticket)

    def _made_our_invitation(self, keyring: Keyring, said: Credentials, peer: PeerId) -> bool:
        """Return True if `peer` knows the secret of the invitation that we have.

        Once we have keys, only its maker is trusted: members that were banned since may know the
        secret of an old invitation.
        """
        ours = self._invitation
        if ours is None or said.invited is None or (keyring.keys and peer not in self._named):
            return False
        return keyring.proves(ours.secret, LISTENER, peer, self.peer, said.invited.proof)

    # --- changes ----------------------------------------------------------------------------------

    def add_key(self, secret: bytes) -> None:
        """Add a key that came with a ban. An invalid key is left out."""
        try:
            key = Key.decode(secret)
        except ValueError:
            return
        keys = self.keyring.keys
        if not keys or key.epoch <= keys[-1].epoch + EPOCH_JUMP_MAX:  # else no member made it
            self._learn((key,))

    def allow(self, peer: PeerId) -> None:
        """Let `peer` in here from now on, whatever it proves, even if it is banned."""
        with self._lock:
            if len(self._allowed) >= ALLOWED_MAX:
                return
            self._allowed |= {peer}
        self.changed(AccessChange(allowed=peer))

    def disallow(self, peer: PeerId) -> None:
        """End an `allow`."""
        with self._lock:
            self._allowed -= {peer}
        self.changed(AccessChange(disallowed=peer))

    def recorded(self, record: StoreRecord) -> None:
        """Save a new record of the members. A ban brings the swarm's next key."""
        self.changed(AccessChange(record=record))
        # Those that don't count bring no key.
        for ban in chain.from_iterable(self.roster.banned.values()):
            self.add_key(ban.secret)
        if (
            isinstance(record.content, Admission)
            and record.content.member == self.peer
            and self.keyring.invitation is not None
        ):
            with self._lock:  # the invitation is used, with a secret or without
                self.keyring = replace(self.keyring, invitation=None)
                self._invitation = None
            self.changed(AccessChange(keyring=self.keyring))

    def _learn(self, keys: tuple[Key, ...]) -> None:
        with self._lock:
            keyring = self.keyring.plus(keys)
            if keyring == self.keyring:
                return
            self.keyring = keyring
        self.changed(AccessChange(keyring=keyring))


@dataclass(frozen=True, slots=True)
class _Invited:
    """An invitation whose secret is known, and the ticket of who has it."""

    invite: Invite
    secret: bytes = field(repr=False)
    ticket: bytes = field(repr=False)
