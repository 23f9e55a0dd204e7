"""An invitation's reach is derived from its addresses and the local interfaces."""

import pytest

from p2pnode.config.invitation import Invitation
from p2pnode.config.multiaddr import EVERY_IPV4, EVERY_IPV6, is_vpn, network_ips, with_ipv6
from p2pnode.protocols.wire.identity import Identity, peer_text
from p2pnode.protocols.wire.messages import Contact
from p2pnode.status.network import Reach
from p2pnode.status.reach import invitation_reach, inviter_warning
from tests.support.invitations import UNSIGNED
from tests.support.namespaces import namespace as namespace
from tests.support.namespaces import shell

INVITER, MEMBER, RELAY = (Identity(bytes([number]) * 32).peer for number in range(3))
HOME = "/ip4/192.168.1.2/tcp/1"


@pytest.mark.parametrize(
    ("address", "reach"),
    [
        ("/ip4/127.0.0.1/tcp/1", Reach.MACHINE),
        ("/ip6/::1/tcp/1", Reach.MACHINE),
        ("/dns4/localhost/tcp/1", Reach.MACHINE),
        (HOME, Reach.LOCAL),
        ("/ip4/172.17.0.1/tcp/1", Reach.LOCAL),
        ("/ip4/100.70.0.1/tcp/1", Reach.LOCAL),
        ("/ip6/fd00::1/tcp/1", Reach.LOCAL),
        ("/dns4/raspberrypi.local/tcp/1", Reach.LOCAL),
        ("/dns4/trainer/tcp/1", Reach.LOCAL),
        ("/dns4/laptop.tail1234.ts.net/tcp/1", Reach.VPN),
        ("/ip4/172.217.0.1/tcp/1", Reach.INTERNET),
        ("/ip6/2a00:1450::1/tcp/1", Reach.INTERNET),
        ("/dns4/example.org/tcp/1", Reach.INTERNET),
    ],
)
def test_warns_unless_an_address_is_public(address: str, reach: Reach) -> None:
    invitation = Invitation("x", bytes(8), INVITER, (address,), 0, **UNSIGNED)
    assert invitation_reach(invitation) is reach
    assert (inviter_warning(invitation) is None) == (reach is Reach.INTERNET)


@pytest.mark.parametrize(
    ("host", "reach"), [("45.0.0.1", Reach.INTERNET), ("10.0.0.1", Reach.LOCAL)]
)
def test_relay_or_member_helps_only_if_it_is_public(host: str, reach: Reach) -> None:
    address = f"/ip4/{host}/tcp/1"
    relays = (f"{address}/p2p/{peer_text(RELAY)}",)
    members = (Contact(MEMBER, (address,)),)
    assert (
        invitation_reach(Invitation("x", bytes(8), INVITER, (HOME,), 0, **UNSIGNED, relays=relays))
        is reach
    )
    assert (
        invitation_reach(
            Invitation("x", bytes(8), INVITER, (HOME,), 0, **UNSIGNED, members=members)
        )
        is reach
    )


def test_local_warning_is_short_and_names_the_remedies() -> None:
    warning = inviter_warning(Invitation("x", bytes(8), INVITER, (HOME,), 0, **UNSIGNED))
    assert warning is not None
    assert len(warning) < 200
    assert all(remedy in warning for remedy in ("VPN", "port", "relay"))


def add_interface(name: str, mode: str, address: str) -> None:
    """Add a point-to-point (`tun`) or an Ethernet (`tap`) interface."""
    if not shell(f"ip tuntap add dev {name} mode {mode}"):
        pytest.skip("TUN devices are unavailable")
    assert shell(f"ip address add {address} dev {name} && ip link set {name} up")


@pytest.mark.realtime
@pytest.mark.usefixtures("namespace")
def test_vpn_addresses_precede_bridges_and_differ_from_carrier_nat() -> None:
    add_interface("docker0", "tap", "172.17.0.1/16")
    add_interface("eth1", "tap", "100.72.0.9/24")  # Behind a carrier's NAT.
    add_interface("office", "tun", "10.8.0.1/24")
    add_interface("tailscale0", "tun", "100.101.102.103/32")
    add_interface("eth0", "tap", "192.168.1.2/24")
    assert shell("ip route add default dev eth0")
    ips = network_ips(4)
    assert (ips[0], ips[-2:]) == ("192.168.1.2", ["100.72.0.9", "172.17.0.1"])
    assert set(filter(is_vpn, ips)) == {"10.8.0.1", "100.101.102.103"}
    assert with_ipv6((EVERY_IPV4,)) == (EVERY_IPV4,)


@pytest.mark.realtime
@pytest.mark.usefixtures("namespace")
def test_listens_on_ipv6_for_a_vpn_without_ipv4() -> None:
    add_interface("eth0", "tap", "192.168.1.2/24")
    assert shell("ip route add default dev eth0")
    add_interface("tailscale0", "tun", "fd7a:115c:a1e0::1/128")
    assert is_vpn("fd7a:115c:a1e0::1")
    assert EVERY_IPV6 in with_ipv6((EVERY_IPV4,))
