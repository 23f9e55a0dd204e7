"""Validate a dial request and choose its addresses and timeouts. All transports share this."""

from collections.abc import Collection, Container
from dataclasses import dataclass

from p2pnode.network.admission import AdmissionCheck
from p2pnode.network.limits import TransportLimits
from p2pnode.protocols.wire.identity import PeerId, peer_from_text
from p2pnode.protocols.wire.messages import CIRCUIT
from p2pnode.status.link_failures import LinkFailure

DIAL_ADDRESSES_MAX = 8  # Further addresses of a dial are ignored.


@dataclass(frozen=True, slots=True)
class DialPlan:
    """The peer and the addresses of a dial.

    Attributes:
        peer: The peer to dial, or None if no address names one.
        addresses: The usable addresses, without their /p2p/ part. Direct addresses come first.
        reason: Why no address is usable, or an empty string.
    """

    peer: PeerId | None
    addresses: tuple[str, ...]
    reason: str = ""


def plan_dial(peer: PeerId | None, addresses: tuple[str, ...]) -> DialPlan:
    """Choose the peer and the addresses of a dial. Never raises.

    Addresses that name another peer are dropped. If `peer` is None, so are addresses before the
    first one that names a peer.
    """
    usable: list[str] = []
    reason = "no address"
    for address in addresses[:DIAL_ADDRESSES_MAX]:
        location, separator, peer_id = address.rpartition("/p2p/")
        try:
            named = peer_from_text(peer_id) if separator else None
        except ValueError as error:
            reason = str(error)
            continue
        if peer is None and named is None:
            reason = f"{address!r} has no /p2p/ part that names the peer"
        elif named is not None and peer is not None and named != peer:
            reason = f"{address!r} belongs to another peer"
        else:
            peer = peer or named
            usable.append(location if separator else address)
    usable.sort(key=lambda location: CIRCUIT in location)  # Direct addresses first.
    return DialPlan(peer, tuple(usable), "" if usable else reason)


def address_timeouts(
    addresses: tuple[str, ...], limits: TransportLimits
) -> list[tuple[str, float]]:
    """Return each address with its timeout in seconds.

    If there are relayed addresses, the direct ones share half of the dial's time.
    """
    num_direct = sum(CIRCUIT not in address for address in addresses)
    direct_s = limits.dial_address_s_max
    if 0 < num_direct < len(addresses):
        direct_s = min(direct_s, limits.dial_s_max / 2 / num_direct)
    return [
        (address, limits.dial_s_max if CIRCUIT in address else direct_s) for address in addresses
    ]


def reason_not_to_dial(
    plan: DialPlan,
    *,
    limits: TransportLimits,
    admission: AdmissionCheck,
    local_peer: PeerId,
    links: Container[PeerId],
    dials: Collection[PeerId],
) -> str:
    """Return why a dial cannot start, or an empty string if it can.

    `links` and `dials` are the peers with an open link and with a dial in progress.
    """
    if plan.peer is None:
        return plan.reason
    if plan.peer == local_peer:
        return LinkFailure.SELF_DIAL
    if not admission.allows(plan.peer):
        return LinkFailure.BANNED
    if plan.peer in links:
        return LinkFailure.ALREADY_CONNECTED
    if plan.peer in dials:
        return LinkFailure.ALREADY_DIALING
    if len(dials) >= limits.dials_max:
        return LinkFailure.TOO_MANY_DIALS
    return plan.reason
