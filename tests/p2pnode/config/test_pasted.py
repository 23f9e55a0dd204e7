"""Multiaddrs and peer ids are accepted as people paste them, wherever one is taken."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pnode.cli.node.control import resolve_peer
from p2pnode.config.config import Config
from p2pnode.config.invitation import encode, read_join
from p2pnode.config.loading import assignments, load
from p2pnode.config.pasted import ADDRESS_KEYS
from p2pnode.errors import ErrorCode
from p2pnode.loop.joining import find_invitation
from p2pnode.network.access.joining import join_addresses
from p2pnode.protocols.wire.identity import Identity, peer_text
from tests.p2pnode.config.test_invitation import ONE, broken
from tests.support.errors import raises

PEER, RELAY = (peer_text(Identity(bytes([number]) * 32).peer) for number in range(2))
ADDRESS = f"/ip4/192.0.2.7/tcp/4001/p2p/{PEER}"
ADDRESSES = [
    ADDRESS,
    f"/ip6/2001:db8::/tcp/4001/p2p/{PEER}",
    f"/dns4/p2pnode-1.example.org/tcp/4001/p2p/{PEER}",
    f"/ip4/192.0.2.9/tcp/4001/p2p/{RELAY}/p2p-circuit/p2p/{PEER}",
]
AROUND = [
    *(" {} ", "{}\r\n", "\u200b{}\u00a0", "\ufeff{}", "{}\\n", "\x1b[1m{}\x1b[0m"),
    *('"{}"', "'{}'", "“{}”", "„{}“", "«{}»", "`{}`", "```\n{}\n```", "**{}**", "_{}_"),
    *("<{}>", "({})", "[{}]", '["{}"]', "{},", "{}.", "{};", "{}…", "{}/", "{}。"),
    *("- {}", "> {}", "address:{}", "join={}", "Hi, use {} and tell me. 2 more follow"),
    "p2pnode run --open --data-dir /home/bob/node --join {}",
]


@given(st.sampled_from(ADDRESSES), st.lists(st.sampled_from(AROUND), max_size=3))
def test_finds_an_address_in_any_surroundings(address: str, layers: list[str]) -> None:
    pasted = address
    for layer in layers:
        pasted = layer.format(pasted)
    assert Config(join=(pasted,), via=(pasted,)) == Config(join=(address,), via=(address,))


@pytest.mark.parametrize("address", ADDRESSES)
@pytest.mark.parametrize("separator", ["\n", "\r\n> ", " \\\n  ", "\u00ad"])
def test_joins_a_wrapped_address(address: str, separator: str) -> None:
    for width in range(20, len(address)):
        assert read_join(f"{broken(address, width, separator)}\nBob") == (address,), width


@pytest.mark.parametrize("separator", [",", ", ", " ", "\n", ";", '", "', "\n2. ", " or "])
def test_splits_a_list(separator: str) -> None:
    assert read_join(separator.join(ADDRESSES)) == tuple(ADDRESSES)
    assert read_join(separator.join([ADDRESS, encode(ONE)])) == (encode(ONE), ADDRESS)
    listen = ("/ip4/0.0.0.0/tcp/4001", "/ip6/::/tcp/0")
    assert Config(listen=(separator.join(listen),)).listen == listen


@pytest.mark.parametrize("key", ADDRESS_KEYS)
def test_every_source_of_settings_takes_pasted_text(key: str, tmp_path: Path) -> None:
    pasted = f"Well, it is “{ADDRESS}”, I think."
    file = tmp_path / "other.toml"
    file.write_text(f"{key} = '{pasted}'")
    home = {"HOME": str(tmp_path)}
    configs = [
        load({key: [pasted]}, home),
        load(assignments([f"{key}={pasted}"]), home),
        load({}, {**home, f"P2PNODE_{key.upper()}": pasted}),
        load({}, home, file),
    ]
    assert {getattr(config, key) for config in configs} == {(ADDRESS,)}


@pytest.mark.realtime
def test_a_file_a_running_node_and_peer_commands_take_pasted_text(tmp_path: Path) -> None:
    pasted = f"<{ADDRESS}>,"
    (tmp_path / "mail").write_text(pasted)
    assert read_join(f"@{tmp_path / 'mail'}") == (ADDRESS,)
    assert join_addresses(pasted, None) == (ADDRESS,)
    assert resolve_peer(pasted, tmp_path) == resolve_peer(f"`{PEER}`.", tmp_path) == PEER
    assert resolve_peer(f"{PEER} {RELAY}", tmp_path) == f"{PEER} {RELAY}"


@pytest.mark.parametrize(
    "pasted",
    [
        f'"{ADDRESS[:-1]}" thanks',
        f"<{ADDRESS}x>",
        f"{ADDRESSES[1]}, {ADDRESS[:-9]}",
        f"{ADDRESSES[1]} /ip4/192.0.2.7/tcp/4001",
    ],
)
def test_rejects_a_damaged_address_even_beside_a_good_one(pasted: str) -> None:
    with raises(ErrorCode.INVALID_ADDRESS, "join"):
        Config(join=(pasted,))


def test_a_training_loop_takes_a_pasted_list() -> None:
    found = find_invitation([f"<{ADDRESS}>,", f" “{encode(ONE)}”\n"], "default")
    assert found == (f"{encode(ONE)},{ADDRESS}", ONE.swarm)


def test_rejects_a_damaged_invitation_beside_an_address() -> None:
    with raises(ErrorCode.INVALID_INVITATION):
        Config(join=(f"{encode(ONE)[:-3]}, {ADDRESS}",))
