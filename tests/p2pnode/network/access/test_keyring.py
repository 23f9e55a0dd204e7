"""The keyring and its file."""

import random
import stat
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pnode.config.invitation import decode
from p2pnode.config.swarm_mode import MODELS_MODE
from p2pnode.errors import ErrorCode
from p2pnode.network.access import key_file
from p2pnode.network.access.key_file import create_swarm_ahead
from p2pnode.network.access.keyring import Key, Keyring, create_keyring, rendezvous
from p2pnode.protocols.wire.identity import Identity, peer_text
from p2pnode.storage.directory import peer_id
from tests.support.errors import raises

US = Identity(b"p" * 32)


@given(st.permutations(range(5)))
def test_key_order_does_not_matter(order: list[int]) -> None:
    ring = create_keyring(US, "x")
    made = [Key(2 + n // 2, bytes([n]) * 16) for n in range(5)]
    assert ring.plus(made[n] for n in order).invitation_key == ring.plus(made).invitation_key


def test_key_file_round_trips_and_is_private(tmp_path: Path) -> None:
    assert key_file.load(tmp_path) is None
    ours = create_keyring(US, "greenhouse")
    guest = Keyring(
        "greenhouse",
        ours.swarm_id,
        (),
        ours.invite(US, ("/ip4/192.0.2.7/tcp/4001",), 1_800_000_000),
    )
    for ring in (ours, guest, ours.plus([Key(2, random.Random(1).randbytes(16))])):
        key_file.save(tmp_path, ring)
        assert key_file.load(tmp_path) == ring
        assert stat.S_IMODE((tmp_path / key_file.FILE).stat().st_mode) == 0o600
    assert [path.name for path in tmp_path.iterdir()] == [key_file.FILE]


@pytest.mark.parametrize(
    "text", ["", "{", "[]", "{}", '{"format": 2}', '{"format": 2, "keys": [], "invitation": null}']
)
def test_damaged_key_file_is_rejected(tmp_path: Path, text: str) -> None:
    (tmp_path / key_file.FILE).write_text(text)
    (tmp_path / key_file.FILE).chmod(0o600)
    with raises(ErrorCode.DAMAGED_FILE):
        key_file.load(tmp_path)


def test_swarm_created_ahead_is_reused(tmp_path: Path) -> None:
    directory = tmp_path / "node1"
    invitation = decode(create_swarm_ahead(directory, "demo", MODELS_MODE))
    ring = key_file.load(directory)
    assert ring is not None
    assert peer_text(invitation.peer) == peer_id(directory)
    assert (invitation.swarm, invitation.swarm_id, invitation.secret) == (
        "demo",
        ring.swarm_id,
        ring.secret(invitation.invite.id, invitation.expires),
    )
    assert decode(create_swarm_ahead(directory, "demo", MODELS_MODE)).swarm_id == ring.swarm_id, (
        "a second time it is the same"
    )


def test_tag_and_rendezvous_identify_swarm_and_survive_bans() -> None:
    ring = create_keyring(US, "x")
    other = create_keyring(US, "x")
    assert len({ring.tag, other.tag, Keyring("y", ring.swarm_id).tag}) == 3
    assert (
        len({ring.rendezvous, other.rendezvous, rendezvous("x"), rendezvous("y", ring.swarm_id)})
        == 4
    )
    more = ring.plus([Key(2, bytes(16))])
    assert (more.tag, more.rendezvous) == (ring.tag, ring.rendezvous), "they outlast a ban"
    assert more.invitation_key != ring.invitation_key
