"""Multiaddrs are accepted alone or in lists, but not inside other text."""

from pathlib import Path

import pytest

from p2pnode.config.addresses import ADDRESS_KEYS
from p2pnode.config.config import Config
from p2pnode.config.invitation import encode, read_join
from p2pnode.config.loading import assignments, load
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.loop.link.joining import find_invitation
from p2pnode.network.access.joining import join_addresses
from p2pnode.protocols.wire.identity import Identity, peer_text
from tests.support.errors import raises
from tests.support.invitations import ONE, broken

PEER, RELAY = (peer_text(Identity(bytes([number]) * 32).peer) for number in range(2))
ADDRESS = f"/ip4/192.0.2.7/tcp/4001/p2p/{PEER}"
ADDRESSES = [
    ADDRESS,
    f"/ip6/2001:db8::/tcp/4001/p2p/{PEER}",
    f"/dns4/p2pnode-1.example.org/tcp/4001/p2p/{PEER}",
    f"/ip4/192.0.2.9/tcp/4001/p2p/{RELAY}/p2p-circuit/p2p/{PEER}",
]


@pytest.mark.parametrize("key", ["join", "via"])
@pytest.mark.parametrize(
    "text", [f"<{ADDRESS}>", f"use {ADDRESS}", f"{ADDRESS} or {ADDRESS}", broken(ADDRESS, 50, "\n")]
)
def test_rejects_an_address_in_other_text(key: str, text: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError) as caught:
        load({key: [text]}, {"HOME": str(tmp_path)})
    assert caught.value.subject == key


@pytest.mark.parametrize("separator", [",", ", ", " ", "\n", ";"])
def test_splits_a_list(separator: str) -> None:
    assert read_join(separator.join(ADDRESSES)) == tuple(ADDRESSES)
    assert read_join(separator.join([ADDRESS, encode(ONE)])) == (encode(ONE), ADDRESS)
    listen = ("/ip4/0.0.0.0/tcp/4001", "/ip6/::/tcp/0")
    assert Config(listen=(separator.join(listen),)).listen == listen


@pytest.mark.parametrize("key", ADDRESS_KEYS)
def test_every_source_of_settings_takes_a_list(key: str, tmp_path: Path) -> None:
    pasted = ", ".join(ADDRESSES)
    file = tmp_path / "other.toml"
    file.write_text(f"{key} = '{pasted}'")
    home = {"HOME": str(tmp_path)}
    configs = [
        load({key: [pasted]}, home),
        load(assignments([f"{key}={pasted}"]), home),
        load({}, {**home, f"P2PNODE_{key.upper()}": pasted}),
        load({}, home, file),
    ]
    assert {getattr(config, key) for config in configs} == {tuple(ADDRESSES)}


@pytest.mark.realtime
def test_a_file_and_a_running_node_take_an_address(tmp_path: Path) -> None:
    pasted = f"{ADDRESS}\n"
    (tmp_path / "mail").write_text(pasted)
    assert read_join(f"@{tmp_path / 'mail'}") == (ADDRESS,)
    assert join_addresses(pasted, None) == (ADDRESS,)


@pytest.mark.parametrize(
    "pasted",
    [
        f"{ADDRESSES[1]}, {ADDRESS[:-9]}",
        f"{ADDRESSES[1]} /ip4/192.0.2.7/tcp/4001",
    ],
)
def test_rejects_a_damaged_address_even_beside_a_good_one(pasted: str) -> None:
    with raises(ErrorCode.INVALID_ADDRESS, "join"):
        Config(join=(pasted,))


def test_a_training_loop_takes_a_pasted_list() -> None:
    found = find_invitation([ADDRESS, f" “{encode(ONE)}”\n"], "default")
    assert found == (f"{encode(ONE)},{ADDRESS}", ONE.swarm)


def test_rejects_a_damaged_invitation_beside_an_address() -> None:
    with raises(ErrorCode.INVALID_INVITATION):
        Config(join=(f"{encode(ONE)[:-3]}, {ADDRESS}",))
