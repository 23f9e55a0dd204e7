"""Decide at startup whether a node creates, joins or resumes a swarm.

The decision depends on the settings and on the data directory. A node enters an open swarm only if
the user asked for it, and it never abandons a swarm that has other members.
"""

import logging
import time
from collections.abc import Sequence
from dataclasses import replace

from p2pnode.config.config import DEFAULT_SWARM, Config, check_join, command
from p2pnode.config.invitation import (
    NAME_BYTES_MAX,
    Invitation,
    check_time,
    decode,
    find_targets,
    is_invitation,
)
from p2pnode.config.public_network import PUBLIC_NETWORK_REVEALS
from p2pnode.config.swarm_mode import AUTO
from p2pnode.errors import ConfigError, ErrorCode, with_hints
from p2pnode.network.access import key_file, keyring
from p2pnode.network.access.keyring import Keyring
from p2pnode.network.access.policy import Access, AccessChange, OpenAccess
from p2pnode.protocols.membership.roster import Roster
from p2pnode.protocols.wire.identity import Identity, PeerId, peer_from_text, peer_text
from p2pnode.protocols.wire.members import sign_creator_admission
from p2pnode.protocols.wire.messages import RecordKind
from p2pnode.status.network import AccessState
from p2pnode.storage.runs import read_runs
from p2pnode.storage.store import Store


def join_or_create(config: Config, store: Store) -> Access | OpenAccess:
    """Return a starting node's access state, and save its keyring if that changes.

    Args:
        config: The node's settings.
        store: The node's database.

    Raises:
        ConfigError: The settings contradict each other, an invitation or the data directory.
    """
    invitations = [decode(text) for text in config.join if is_invitation(text)]
    multiaddrs = [text for text in config.join if not is_invitation(text)]
    if config.open:
        if invitations:
            raise ConfigError(
                "`open` can't be combined with an invitation",
                "turn it off",
                "join by a multiaddr",
                code=ErrorCode.CONFLICTING_SETTINGS,
                subject="open",
            )
        log.warning(
            "this swarm is OPEN: anyone who can reach this node can join, under any peer id, and "
            "nobody can be banned"
        )
        return OpenAccess(config.swarm, tuple(multiaddrs), config.swarm_mode())

    if config.public_network:
        log.warning("using the public libp2p network. %s", PUBLIC_NETWORK_REVEALS)
    invitation = _longest_valid(invitations)
    ring = key_file.load(store.directory)
    if invitation is not None:
        ring = _accept_invitation(config, ring, invitation, store)
    elif ring is None:
        ring = _create_swarm(config, multiaddrs, store)
    elif ring.invitation is not None and not ring.keys:
        check_time(ring.invitation, time.time())
    if config.swarm not in (DEFAULT_SWARM, ring.swarm):
        raise ConfigError(
            f"{store.directory} belongs to swarm '{ring.swarm}', not '{config.swarm}'",
            "omit the swarm's name",
            "choose another data directory",
            code=ErrorCode.WRONG_SWARM,
            subject="swarm",
        )
    ring = _apply_configured_mode(config, ring, store)
    if invitation is not None:
        ring = _keep_relays(ring, invitation, store)
        ring = _keep_invitation(ring, invitation, store)

    identity = Identity(store.seed)
    roster = load_roster(store, ring)
    if ring.invitation and identity.peer not in roster.members:
        invitations.append(ring.invitation)
    named = {source.peer for source in invitations}
    named |= {peer_from_text(address.rpartition("/p2p/")[2]) for address in multiaddrs}
    addresses = multiaddrs + [address for source in invitations for address in source.join]
    return Access(
        identity,
        ring,
        roster,
        invitation=invitation,
        named=named,
        join=tuple(dict.fromkeys(addresses)),
    )


log = logging.getLogger(__name__)


def load_roster(store: Store, ring: Keyring) -> Roster:
    """Load a swarm's members and bans. The creator derives its own record from its keyring."""
    records = list(store.records())
    if ring.created:
        records.insert(
            0, (RecordKind.ADMISSION, sign_creator_admission(Identity(store.seed), ring.created))
        )
    return Roster(ring.swarm_id, records)


def join_addresses(text: str, access: Access | OpenAccess | None) -> tuple[str, ...]:
    """Return the addresses in a join string that is given to a running node.

    Raises:
        ConfigError: The string is invalid, or it is an invitation to another swarm.
    """
    targets = find_targets(text) or (text,)
    if not is_invitation(targets[0]):
        for address in targets:
            check_join(address)
        return targets
    invitation = decode(targets[0])
    if not isinstance(access, Access) or access.keyring.swarm_id != invitation.swarm_id:
        raise ConfigError(
            "the invitation is for another swarm",
            "start a second node with it, in its own data directory",
            code=ErrorCode.WRONG_SWARM,
            subject="join",
        )
    return invitation.join


def _apply_configured_mode(config: Config, ring: Keyring, store: Store) -> Keyring:
    """Save the mode that the user chose, unless members or a run rely on another."""
    if config.mode == AUTO:
        return ring
    swarm_mode = config.swarm_mode()
    if swarm_mode == ring.swarm_mode:
        return ring
    has_trained = any(run.swarm_id == ring.swarm_id for run in read_runs(store.directory))
    if has_trained or not ring.created:
        raise ConfigError(
            f"swarm '{ring.swarm}' uses mode {ring.swarm_mode}, not {config.mode}",
            "remove the mode setting",
            "to change the mode, create a new swarm in another data directory",
            code=ErrorCode.CONFLICTING_SETTINGS,
            subject="mode",
        )
    ring = replace(ring, swarm_mode=swarm_mode)
    _save(store, ring)
    return ring


def _keep_relays(ring: Keyring, invitation: Invitation, store: Store) -> Keyring:
    """Save the invitation's relays, so that this node stays reachable without the inviter."""
    peer = Identity(store.seed).peer
    relays = tuple(relay for relay in invitation.relays if not relay.endswith(peer_text(peer)))
    if invitation.peer != peer and relays != ring.relays:
        ring = replace(ring, relays=relays)
        _save(store, ring)
    return ring


def _keep_invitation(ring: Keyring, invitation: Invitation, store: Store) -> Keyring:
    """Save an invitation that lasts longer than the saved one, so that this node can pass it on."""
    is_better = ring.invitation is None or _validity(invitation) > _validity(ring.invitation)
    if is_better and not ring.created:
        ring = replace(ring, invitation=invitation)
        _save(store, ring)
    return ring


def all_relays(config: Config, ring: Keyring | None) -> tuple[str, ...]:
    """Return the relays in `via`, followed by those that the node keeps from its invitation."""
    return tuple(dict.fromkeys((*config.via, *(ring.relays if ring else ()))))


def _longest_valid(invitations: Sequence[Invitation]) -> Invitation | None:
    """Return the invitation that stays valid longest."""
    if len({invitation.swarm_id for invitation in invitations}) > 1:
        raise ConfigError(
            "the invitations are for different swarms, but a node joins only one",
            "keep one",
            code=ErrorCode.CONFLICTING_SETTINGS,
            subject="join",
        )
    return max(invitations, key=_validity, default=None)


def _validity(invitation: Invitation) -> tuple[int, int]:
    return invitation.epoch, invitation.expires


def _accept_invitation(
    config: Config, ring: Keyring | None, invitation: Invitation, store: Store
) -> Keyring:
    """Return the saved keyring if it belongs to the invitation's swarm, or else a new one."""
    if config.swarm not in (DEFAULT_SWARM, invitation.swarm):
        raise ConfigError(
            f"the invitation is for swarm '{invitation.swarm}', not '{config.swarm}'",
            "omit the swarm's name",
            code=ErrorCode.CONFLICTING_SETTINGS,
            subject="swarm",
        )
    if ring is not None and ring.keys:
        if ring.swarm_id == invitation.swarm_id:
            return ring  # Already a member, so the invitation may have expired.
        if not ring.created or len(load_roster(store, ring).members) > 1:
            raise ConfigError(
                f"{store.directory} belongs to another swarm, '{ring.swarm}'",
                "choose another data directory",
                f"remove {key_file.FILE} there to leave that swarm",
                code=ErrorCode.WRONG_SWARM,
                subject="data_dir",
            )
        log.info(
            "abandoning the swarm '%s', which this node created and nobody joined",
            ring.swarm,
        )
    check_time(invitation, time.time())
    config.check_loop_mode(invitation.swarm_mode)
    if config.base_mode not in (AUTO, invitation.swarm_mode):
        raise ConfigError(
            f"swarm '{invitation.swarm}' uses mode {invitation.swarm_mode}, not {config.mode}",
            "remove the mode setting",
            code=ErrorCode.CONFLICTING_SETTINGS,
            subject="mode",
        )
    config.check_joins(invitation.swarm, invitation.swarm_mode)
    ring = Keyring(
        invitation.swarm, invitation.swarm_id, (), invitation, swarm_mode=invitation.swarm_mode
    )
    _save(store, ring)
    return ring


def _create_swarm(config: Config, multiaddrs: Sequence[str], store: Store) -> Keyring:
    if multiaddrs:
        raise ConfigError(
            "a multiaddr alone does not grant access",
            "ask a member for an invitation (`p2pnode invite`)",
            "set `open` if that swarm is open",
            code=ErrorCode.INVITATION_REQUIRED,
            subject="join",
        )
    if len(config.swarm.encode()) > NAME_BYTES_MAX:
        raise ConfigError(
            f"the swarm name is {len(config.swarm.encode())} bytes long; the limit for an "
            f"invitation-only swarm is {NAME_BYTES_MAX}",
            code=ErrorCode.INVALID_VALUE,
            subject="swarm",
        )
    ring = keyring.create_keyring(Identity(store.seed), config.swarm, config.swarm_mode())
    _save(store, ring)
    log.info(
        with_hints(
            "created swarm '%s', which others join by invitation (%s)",
            "to return to an existing swarm instead, start this node with a member's invitation",
        ),
        ring.swarm,
        command("invite", store.directory),
    )
    return ring


def _save(store: Store, ring: Keyring) -> None:
    try:
        key_file.save(store.directory, ring)
    except OSError as error:
        path = store.directory / key_file.FILE
        raise ConfigError(
            f"{path} can't be written ({error.strerror})",
            "check its permissions and the free disk space",
            code=ErrorCode.UNWRITABLE_FILE,
            subject=str(path),
        ) from None


def settle(store: Store, access: Access | OpenAccess, swarm_mode: str) -> None:
    """Replace and save the swarm's mode. Raises `ConfigError`."""
    assert isinstance(access, Access), "an open swarm has no creator"
    access.settle(swarm_mode)
    _save(store, access.keyring)


def undo_join(store: Store, previous: Keyring | None, access: Access | OpenAccess) -> None:
    """Restore the `previous` keyring after a failed start, except for keys that have arrived."""
    if not isinstance(access, Access):
        return
    ring = access.keyring
    if previous is None:
        if ring.created:
            (store.directory / key_file.FILE).unlink(missing_ok=True)
    elif not ring.keys:
        _save(store, previous)
        if ring.swarm_id != previous.swarm_id:
            log.info("this node didn't start, and is still in swarm '%s'", previous.swarm)
    elif ring.swarm_id == previous.swarm_id and ring.swarm_mode != previous.swarm_mode:
        settle(store, access, previous.swarm_mode)


def save_change(store: Store, access: Access, change: AccessChange) -> None:
    """Save one change. Raises `OSError` or `sqlite3.Error`."""
    if change.keyring is not None:
        # Save the latest keyring, because changes may arrive out of order.
        key_file.save(store.directory, access.keyring)
    if change.record is not None:
        store.keep(change.record)
        store.prune_records(lambda: access.roster.signatures)


def is_stranger(access: Access | OpenAccess, peer: PeerId) -> bool:
    """Return True if this node is a member, and `peer` is neither one nor in a join string."""
    if not isinstance(access, Access) or access.peer not in access.roster.members:
        return False
    is_named = any(address.endswith(peer_text(peer)) for address in access.join)
    return peer not in access.roster.members and not is_named


def explain_refusal(access: Access | OpenAccess) -> tuple[str, str]:
    """Return the likely reason why a member did not admit this node, and a hint."""
    if access.status == AccessState.JOINING:
        return (
            "the invitation has expired, is used up or was revoked by a ban, or the swarm is full",
            "ask the swarm's creator for a new invitation (`p2pnode invite`)",
        )
    return (
        "it may not know this node, or this node is banned",
        "if no member admits this node, ask the creator for an invitation (`p2pnode invite`)",
    )
