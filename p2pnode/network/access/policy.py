"""The admission check of an invitation-only swarm, and the state that it depends on.

A banned peer is refused. Any other peer is admitted if one of these holds:

1. It proves that it has *all* of this node's keys. A banned peer lacks one, under any peer id.
2. It is a member. Noise has authenticated its peer id, and it may lack keys that were created while
   it was offline.
3. It has an invitation that the creator signed, that was derived from this node's keys, and that
   has neither expired nor been used up.

The dialer checks the listener by the same rules. A node without keys trusts a peer that proves the
secret of its invitation, or the peer that its join string named, and takes that peer's keys. All
later keys come with signed bans, so that no member can plant a key.

Transports call the check from their own threads, so it never blocks, raises, logs or touches a
file. Each part of the state is replaced atomically.
"""

import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field, replace

from p2pnode.config.invitation import Invitation
from p2pnode.config.swarm_mode import MODELS_MODE
from p2pnode.network.access.credentials import Credentials, InvitationProof, parse_credentials
from p2pnode.network.access.keyring import DIALER, LISTENER, Key, Keyring, rendezvous
from p2pnode.network.admission import OpenAdmission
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
    sign_ticket,
)
from p2pnode.status.link_failures import LinkFailure
from p2pnode.status.network import AccessState


@dataclass(frozen=True, slots=True)
class AccessChange:
    """A change that must be saved. Exactly one field is set."""

    keyring: Keyring | None = None
    record: StoreRecord | None = None


@dataclass(frozen=True, slots=True)
class _KnownInvitation:
    """An invitation whose secret this node knows, and the ticket of its holder."""

    invite: Invite
    secret: bytes = field(repr=False)
    ticket: bytes = field(repr=False)


class OpenAccess(OpenAdmission):
    """The access state of an open swarm, which every peer may join."""

    status = AccessState.OPEN

    def __init__(
        self, swarm: str, join: tuple[str, ...] = (), swarm_mode: str = MODELS_MODE
    ) -> None:
        self.swarm = swarm
        self.join = join
        self.swarm_mode = swarm_mode
        self.roster = Roster()

    @property
    def rendezvous(self) -> bytes:
        """The key under which members find each other in mDNS and the DHT."""
        return rendezvous(self.swarm)


class Access:
    """The access state and the `AdmissionCheck` of an invitation-only swarm.

    Args:
        identity: This node's identity.
        keyring: The swarm's keys, as far as this node has them.
        roster: The swarm's members and bans.
        invitation: The invitation to join with. Until this node is a member, it defaults to the
            one in `keyring`.
        named: Peers that the user's join strings name. They are trusted while there are no keys.
        join: Addresses to dial first.
        clock: Returns the time in Unix seconds.

    Attributes:
        changed: Called with each change that must be saved, in the thread that made it.
        admitted: Called with a newly admitted peer, its invite and its ticket.
    """

    def __init__(
        self,
        identity: Identity,
        keyring: Keyring,
        roster: Roster,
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
        self.keyring = keyring
        self._invitation = invitation or self.unused_invitation

    @property
    def swarm(self) -> str:
        return self.keyring.swarm

    @property
    def swarm_mode(self) -> str:
        """The mode and the settings that all members share."""
        return self.keyring.swarm_mode

    def settle(self, swarm_mode: str) -> None:
        """Replace the swarm's mode and settings. The caller saves the keyring."""
        with self._lock:
            self.keyring = replace(self.keyring, swarm_mode=swarm_mode)

    @property
    def tag(self) -> str:
        """See `AdmissionCheck.tag`."""
        return self.keyring.tag

    @property
    def rendezvous(self) -> bytes:
        """The key under which members find each other in mDNS and the DHT."""
        return self.keyring.rendezvous

    @property
    def status(self) -> AccessState:
        """Whether this node is a member, holds an invitation, or still needs one."""
        if self.keyring.keys:
            return AccessState.INVITED
        return AccessState.JOINING if self._invitation else AccessState.WAITING

    @property
    def is_alone(self) -> bool:
        """True if this node created the swarm and is its only member."""
        return bool(self.keyring.created) and len(self.roster.members) <= 1

    @property
    def unused_invitation(self) -> Invitation | None:
        """The invitation that this node still needs to become a member, if any."""
        return None if self.peer in self.roster.members else self.keyring.invitation

    # AdmissionCheck

    def allows(self, peer: PeerId) -> bool:
        """Return False for a banned peer."""
        return peer not in self.roster.banned

    def credentials(self, peer: PeerId) -> bytes:
        """Return a proof for each key, and one for this node's invitation."""
        known = None
        invitation = self._invitation
        if invitation is not None:
            ticket = sign_ticket(invitation.seed, invitation.swarm_id, self.peer, peer)
            known = _KnownInvitation(invitation.invite, invitation.secret, ticket)
        return self._message(self.keyring, DIALER, peer, known, ())

    def verify(self, peer: PeerId, credentials: bytes) -> bytes | None:
        """Return the reply that admits `peer`, or None to refuse it without revealing why."""
        keyring = self.keyring
        received = parse_credentials(credentials)
        if received is None or not keyring.keys or not self.allows(peer):
            return None
        has_all_keys = self._proves_all_keys(keyring, received, DIALER, peer)
        is_member = peer in self.roster.members
        invitation = self._verify_invitation(keyring, received, peer)
        is_trusted = is_member or invitation is not None
        if not (has_all_keys or is_trusted):
            return None

        if invitation is not None and not is_member:
            self.admitted(peer, invitation.invite, invitation.ticket)
        keys = () if received.proofs else keyring.keys
        return self._message(keyring, LISTENER, peer, invitation, keys)

    def would_admit(self, peer: PeerId, credentials: bytes) -> bool:
        """Return True if `peer` is a member or could become one. This changes nothing."""
        keyring = self.keyring
        received = parse_credentials(credentials)
        if received is None or not keyring.keys or not self.allows(peer):
            return False
        is_member = peer in self.roster.members
        return is_member or self._verify_invitation(keyring, received, peer) is not None

    def verify_reply(self, peer: PeerId, reply: bytes) -> str:
        """Check that `peer` is a member, and take its keys if this node has none.

        Returns:
            The reason to refuse the peer, or an empty string.
        """
        keyring = self.keyring
        received = parse_credentials(reply)
        if received is None:
            return LinkFailure.MALFORMED_REPLY
        if not self.allows(peer):
            return LinkFailure.BANNED
        is_inviter = self._is_inviter(keyring, received, peer)
        if keyring.keys:
            has_all_keys = self._proves_all_keys(keyring, received, LISTENER, peer)
            is_member = has_all_keys or is_inviter or peer in self.roster.members
            return "" if is_member else LinkFailure.UNPROVEN_MEMBERSHIP
        if not (is_inviter or peer in self._named):
            return LinkFailure.UNPROVEN_MEMBERSHIP
        if not received.keys:
            return LinkFailure.NO_KEYS
        self._add_keys(received.keys)
        return ""

    def _message(
        self,
        keyring: Keyring,
        role: bytes,
        peer: PeerId,
        invitation: _KnownInvitation | None,
        keys: tuple[Key, ...],
    ) -> bytes:
        """Encode proofs of the keyring and of `invitation`, followed by `keys` for the peer."""
        proofs = {
            key.id: keyring.prove(key.value, role, self.peer, peer)
            for key in reversed(keyring.keys)
        }
        invitation_proof = None
        if invitation is not None:
            proof = keyring.prove(invitation.secret, role, self.peer, peer)
            invitation_proof = InvitationProof(invitation.invite, invitation.ticket, proof)
        return Credentials(proofs, invitation_proof, keys).encode()

    def _proves_all_keys(
        self, keyring: Keyring, received: Credentials, role: bytes, peer: PeerId
    ) -> bool:
        return all(
            keyring.proves(key.value, role, peer, self.peer, received.proofs.get(key.id, b""))
            for key in keyring.keys
        )

    def _verify_invitation(
        self, keyring: Keyring, received: Credentials, peer: PeerId
    ) -> _KnownInvitation | None:
        """Return the invitation in a peer's credentials if it is valid, and otherwise None."""
        claim = received.invitation
        if claim is None or claim.invite.expires + SKEW_S_MAX < self._clock():
            return None
        invite = claim.invite
        secret = keyring.secret(invite.id, invite.expires)
        if not keyring.proves(secret, DIALER, peer, self.peer, claim.proof):
            return None
        if not self.roster.accepts(invite):
            return None
        try:
            check_invite(invite, keyring.swarm_id)
            check_ticket(claim.ticket, peer, self.peer, invite, keyring.swarm_id)
        except RemoteError:
            return None
        return _KnownInvitation(invite, secret, claim.ticket)

    def _is_inviter(self, keyring: Keyring, received: Credentials, peer: PeerId) -> bool:
        """Return True if `peer` knows the secret of this node's invitation.

        Once this node has keys, it trusts only the peer that the invitation names. Members that
        were banned since may know the secret of an old invitation.
        """
        invitation = self._invitation
        claim = received.invitation
        if invitation is None or claim is None or (keyring.keys and peer not in self._named):
            return False
        return keyring.proves(invitation.secret, LISTENER, peer, self.peer, claim.proof)

    # State changes

    def add_key(self, secret: bytes) -> None:
        """Add a key that came with a ban. An invalid key is ignored."""
        with suppress(ValueError):
            self._add_keys((Key.decode(secret),))

    def recorded(self, record: StoreRecord) -> None:
        """Save a new roster record. A ban carries the swarm's next key."""
        self.changed(AccessChange(record=record))
        for ban in self.roster.banned.values():
            self.add_key(ban.secret)
        if isinstance(record.content, Admission) and record.content.member == self.peer:
            self._invitation = None  # It has served its purpose.

    def _add_keys(self, keys: tuple[Key, ...]) -> None:
        with self._lock:
            keyring = self.keyring.plus(keys)
            if keyring == self.keyring:
                return
            self.keyring = keyring
        self.changed(AccessChange(keyring=keyring))
