"""TODO."""

from __future__ import annotations

from collections.abc import Collection, Container
from dataclasses import dataclass

from p2pnode.config.addresses import CIRCUIT
from p2pnode.network.admission import AdmissionCheck
from p2pnode.network.limits import TransportLimits
from p2pnode.network.reasons import LinkFailure
from p2pnode.protocols.wire.identity import PeerId, peer_from_text


@dataclass(frozen=True, slots=True)
class DialPlan:
    """Peer to dial and its addresses, without their /p2p/ part.

    `reason`: why there is no peer or no address, else ''.
    """

    peer: PeerId | None
    addresses: tuple[str, ...]
    reason: str = ""


def plan_dial(peer: PeerId | None, addresses: tuple[str, ...], limits: TransportLimits) -> DialPlan:
    """Choose peer and addresses of a dial.

    Drops addresses that name another peer, or none where one is needed. Never raises.
    """
    usable: list[str] = []
    reason = "no address"
    for address in addresses[: limits.dial_addresses_max]:
        where, mark, text = address.rpartition("/p2p/")
        try:
            named = peer_from_text(text) if mark else None
        except ValueError as error:
            reason = str(error)
            continue
        if peer is None and named is None:
            reason = f"'{address}' has no /p2p/ part that names the peer"
        elif named is not None and peer is not None and named != peer:
            reason = f"'{address}' belongs to another peer"
        else:
            peer = peer or named
            usable.append(where if mark else address)
    usable.sort(key=lambda where: CIRCUIT in where)  # direct addresses first
    return DialPlan(peer, tuple(usable), "" if usable else reason)


def address_timeouts(
    addresses: tuple[str, ...], limits: TransportLimits
) -> list[tuple[str, float]]:
    """Return each address with its timeout (s).

    Direct addresses that don't answer leave half of a dial's time to relays.
    """
    direct = sum(CIRCUIT not in address for address in addresses)
    share = limits.dial_address_s_max
    if 0 < direct < len(addresses):
        share = min(share, limits.dial_s_max / 2 / direct)
    return [(address, limits.dial_s_max if CIRCUIT in address else share) for address in addresses]


def reason_not_to_dial(
    plan: DialPlan,
    limits: TransportLimits,
    admission: AdmissionCheck,
    ourselves: PeerId,
    links: Container[PeerId],
    dials: Collection[PeerId],
) -> str:
    """Return why a dial can't begin, '' when it can. `links`, `dials`: peers that have one."""
    if plan.peer is None:
        return plan.reason
    if plan.peer == ourselves:
        return LinkFailure.SELF_DIAL
    if not admission.allows(plan.peer):
        return LinkFailure.BANNED
    if plan.peer in links:
        return LinkFailure.ALREADY_CONNECTED
    if plan.peer in dials:
        return LinkFailure.ALREADY_DIALING
    return plan.reason if len(dials) < limits.dials_max else "too many dials at once"
