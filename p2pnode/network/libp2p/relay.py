"""The transport of a standalone relay: circuit relay, AutoNAT and DHT, but no links."""

from collections.abc import Sequence

from p2pnode.network.admission import OpenAdmission
from p2pnode.network.libp2p.services.relay_server import RelayLimits
from p2pnode.network.libp2p.transport import Libp2pTransport, Reachability
from p2pnode.network.limits import YAMUX_WINDOW_BYTES, TransportLimits
from p2pnode.protocols.wire.identity import PeerId


class NoAdmission(OpenAdmission):
    """Refuses every link, because a relay belongs to no swarm."""

    tag = "relay"

    def allows(self, peer: PeerId) -> bool:
        return False


def relay_transport(
    seed: bytes, listen: Sequence[str], announce: Sequence[str], limits: RelayLimits
) -> Libp2pTransport:
    """Return a transport that only serves as a relay. The caller starts and stops it.

    Args:
        seed: The 32-byte seed of the relay's Ed25519 key.
        listen: Multiaddrs to listen on.
        announce: Multiaddrs to advertise instead of the listen addresses.
        limits: How much of the relay its clients may use.

    Raises:
        ConfigError: An address is invalid.
    """
    reachability = Reachability(announce=announce, relay=True, relay_limits=limits)
    return Libp2pTransport(
        seed, listen, reachability, limits=_transport_limits(limits), admission=NoAdmission()
    )


def _transport_limits(limits: RelayLimits) -> TransportLimits:
    """Return limits with enough connections for every reservation and circuit."""
    usual = TransportLimits()
    held = limits.reservations_max + limits.circuits_max
    per_address = max(usual.address_connections_max, 2 * limits.reservations_per_address_max)
    return TransportLimits(
        connections_max=held + usual.pending_connections_max,
        address_connections_max=per_address,
        subnet_connections_max=2 * per_address,
        address_accepts_burst=2 * per_address,
        # Windows never grow, so a circuit buffers at most 512 KiB. This allows 4 MB/s at 65 ms.
        stream_window_bytes_max=YAMUX_WINDOW_BYTES,
        socket_read_bytes_max=32 * 1024,  # Every connection keeps its last read.
    )
