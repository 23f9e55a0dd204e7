"""Creating, joining and resuming a swarm at startup, and offline requests."""

import json
import stat
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from p2pnode.config.config import Config
from p2pnode.config.invitation import LIFE_S_MAX, Invitation, decode, encode
from p2pnode.config.template import render_config_file
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.network.access import key_file, keyring
from p2pnode.network.access.admin import AccessAdmin
from p2pnode.network.access.inviting import Routes, invite, pass_on
from p2pnode.network.access.joining import (
    explain_refusal,
    join_addresses,
    join_or_create,
    save_change,
)
from p2pnode.network.access.key_file import FILE
from p2pnode.network.access.offline import _apply_to_roster, do_offline, note_addresses
from p2pnode.network.access.policy import Access, OpenAccess
from p2pnode.protocols.api.effects import StoreRecord
from p2pnode.protocols.membership.roster import Roster
from p2pnode.protocols.wire.identity import Identity, PeerId, peer_text
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.members import USES_MAX, Invite, sign_creator_admission
from p2pnode.protocols.wire.messages import RecordKind, SignedRecord
from p2pnode.status.network import AccessState
from p2pnode.storage.directory import KEY_FILE, prepare_directory
from p2pnode.storage.store import Store
from tests.support.access import sync_roster
from tests.support.errors import raises
from tests.support.invitations import UNSIGNED
from tests.support.processes import p2pnode

HERE = "/ip4/192.0.2.7/tcp/4001"


class Directory:
    """A node's data directory, which can be entered repeatedly with a config."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.store = Store(path)

    def again(self) -> None:
        self.store.close()
        self.store = Store(self.path)

    def config(self, **settings: Any) -> Config:
        return Config(data_dir=self.path, **settings)

    def enter(self, **settings: Any) -> Access:
        access = join_or_create(self.config(**settings), self.store)
        assert isinstance(access, Access)
        access.changed = lambda change: save_change(self.store, access, change)
        access.admitted = partial(admit, access)
        return access

    @staticmethod
    def ban(access: Access, peer: PeerId) -> None:
        AccessAdmin(access, Routes(), partial(_apply_to_roster, access)).ban(
            peer_text(peer), force=True
        )

    @property
    def peer(self) -> PeerId:
        return Identity(self.store.seed).peer

    @property
    def address(self) -> str:
        return f"{HERE}/p2p/{peer_text(self.peer)}"


@pytest.fixture
def directory(tmp_path: Path) -> Iterator[Callable[[str], Directory]]:
    made: list[Directory] = []

    def make(name: str) -> Directory:
        made.append(Directory(tmp_path / name))
        return made[-1]

    yield make
    for node in made:
        node.store.close()


@pytest.fixture
def alice(directory: Callable[[str], Directory]) -> Directory:
    return directory("alice")


@pytest.fixture
def bob(directory: Callable[[str], Directory]) -> Directory:
    return directory("bob")


def admit(member: Access, peer: PeerId, invite: Invite, ticket: bytes) -> None:
    """Admit a newcomer as a member's core does."""
    record = member.roster.admission(member.identity, peer, invite, ticket, time.time())
    assert record is not None
    take(member, record)


def take(access: Access, record: SignedRecord) -> None:
    for signed, content in access.roster.add(RecordKind.ADMISSION, [record])[0]:
        access.recorded(StoreRecord(RecordKind.ADMISSION, signed, content))


def meet(dialer: Access, listener: Access) -> bool:
    """Return True if the node is admitted, in which case it also receives the roster."""
    answer = listener.verify(dialer.peer, dialer.credentials(listener.peer))
    is_in = answer is not None and dialer.verify_reply(listener.peer, answer) == ""
    for held in (
        listener.roster.records_for(RecordKind.ADMISSION, dialer.peer).values() if is_in else ()
    ):
        take(dialer, held.signed)
    return is_in


def test_new_node_creates_swarm_and_resumes_it(alice: Directory) -> None:
    access = alice.enter(swarm="greenhouse")
    assert (access.swarm, access.status, access.join) == ("greenhouse", AccessState.INVITED, ())
    assert [*access.roster.members] == [alice.peer]
    assert stat.S_IMODE((alice.path / FILE).stat().st_mode) == 0o600
    alice.again()
    again = alice.enter()
    assert again.keyring == access.keyring
    assert [*again.roster.members] == [alice.peer]
    assert again.swarm == "greenhouse", "the name is remembered"


def test_invitation_is_saved_for_the_next_start(alice: Directory, bob: Directory) -> None:
    host = alice.enter(swarm="greenhouse")
    text = invite(host, Routes([alice.address]))
    guest = bob.enter(join=[text])
    assert (guest.swarm, guest.status, guest.join) == (
        "greenhouse",
        AccessState.JOINING,
        (alice.address,),
    )
    bob.again()
    assert bob.enter().status == AccessState.JOINING, "a restart keeps trying to join"
    guest = bob.enter()
    assert meet(guest, host)
    bob.again()
    member = bob.enter()
    assert member.keyring.keys == host.keyring.keys
    assert member.status == AccessState.INVITED
    assert [*member.roster.members] == [alice.peer, bob.peer]
    alice.again()
    assert [*alice.enter().roster.members] == [alice.peer, bob.peer]


def test_member_starts_with_expired_invitation(alice: Directory, bob: Directory) -> None:
    host = alice.enter()
    text = invite(host, Routes([alice.address]))
    assert meet(bob.enter(join=[text]), host)
    old = encode(replace(decode(text), expires=1_600_000_000))
    with raises(ErrorCode.EXPIRED_INVITATION) as caught:
        enter_without_key_file(bob, old)
    assert "2020-09-13" in str(caught.value)
    assert bob.enter(join=[old]).status == AccessState.INVITED


def enter_without_key_file(node: Directory, text: str) -> None:
    """Enter as a node that is not a member yet."""
    (node.path / FILE).rename(node.path / "aside")
    try:
        node.enter(join=[text])
    finally:
        (node.path / "aside").rename(node.path / FILE)


def test_saved_invitation_that_expired_is_reported(alice: Directory, bob: Directory) -> None:
    ring = alice.enter().keyring
    stale = ring.invite(Identity(alice.store.seed), (), int(time.time()) - 3600)
    key_file.save(bob.path, keyring.Keyring(ring.swarm, ring.swarm_id, (), stale))
    with raises(ErrorCode.EXPIRED_INVITATION):
        bob.enter()
    fresh = invite(alice.enter(), Routes([alice.address]))
    assert bob.enter(join=[fresh]).status == AccessState.JOINING


def test_creator_may_switch_swarms_only_while_alone(
    directory: Callable[[str], Directory], alice: Directory, bob: Directory
) -> None:
    carol = directory("carol")
    bob.enter(swarm="mine")
    text = invite(alice.enter(swarm="greenhouse"), Routes([alice.address]))
    with raises(ErrorCode.CONFLICTING_SETTINGS, "swarm"):
        bob.enter(join=[text], swarm="mine")
    assert bob.enter(join=[text]).swarm == "greenhouse"
    (bob.path / FILE).unlink()
    bobs_swarm = bob.enter(swarm="mine")
    assert meet(carol.enter(join=[invite(bobs_swarm, Routes([bob.address]))]), bobs_swarm)
    with raises(ErrorCode.WRONG_SWARM, "data_dir"):
        bob.enter(join=[text])


def test_open_swarm_logs_warning(
    alice: Directory, bob: Directory, caplog: pytest.LogCaptureFixture
) -> None:
    access = join_or_create(alice.config(open=True, swarm="yard", join=[bob.address]), alice.store)
    assert isinstance(access, OpenAccess)
    assert (access.status, access.swarm, access.tag, access.join) == (
        AccessState.OPEN,
        "yard",
        "",
        (bob.address,),
    )
    assert not (alice.path / FILE).exists()
    assert [record.levelname for record in caplog.records] == ["WARNING"]
    assert "OPEN" in caplog.text
    assert access.rendezvous != bob.enter(swarm="yard").rendezvous


@pytest.mark.parametrize(
    ("settings", "code", "subject"),
    [
        ({"join": ["{address}"]}, ErrorCode.INVITATION_REQUIRED, "join"),
        ({"join": ["{invitation}"], "open": True}, ErrorCode.CONFLICTING_SETTINGS, "open"),
        ({"join": ["{invitation}", "{other}"]}, ErrorCode.CONFLICTING_SETTINGS, "join"),
        ({"swarm": "x" * 65}, ErrorCode.INVALID_VALUE, "swarm"),
    ],
)
def test_invalid_join_settings_are_rejected(
    directory: Callable[[str], Directory],
    alice: Directory,
    bob: Directory,
    settings: dict[str, Any],
    code: ErrorCode,
    subject: str,
) -> None:
    carol = directory("carol")
    texts = {
        "{address}": alice.address,
        "{invitation}": invite(alice.enter(), Routes([alice.address])),
        "{other}": invite(carol.enter(), Routes([carol.address])),
    }
    if "join" in settings:
        settings = {**settings, "join": [texts[text] for text in settings["join"]]}
    with raises(code, subject) as caught:
        bob.enter(**settings)
    for text in texts.values():
        assert text[20:60] not in str(caught.value)
    assert not (bob.path / FILE).exists()


def test_data_directory_of_other_swarm_is_rejected(alice: Directory) -> None:
    alice.enter(swarm="greenhouse")
    with raises(ErrorCode.WRONG_SWARM, "swarm"):
        alice.enter(swarm="yard")


@pytest.mark.parametrize(
    ("name", "mode"), [(FILE, 0o640), (KEY_FILE, 0o604), (".", 0o750), (".", 0o702)]
)
def test_insecure_permissions_are_corrected(alice: Directory, name: str, mode: int) -> None:
    alice.enter()
    alice.store.close()
    (alice.path / name).chmod(mode)
    alice.again()
    alice.enter()
    assert not (alice.path / name).stat().st_mode & 0o077


def test_banned_peers_survive_restart(alice: Directory) -> None:
    other = Identity(b"2" * 32).peer
    access = alice.enter()
    alice.ban(access, other)
    alice.again()
    again = alice.enter()
    assert {*again.roster.banned} == {other}
    assert again.keyring.keys == access.keyring.keys
    assert len(again.keyring.keys) == 2


def test_used_up_invitation_is_reported(
    directory: Callable[[str], Directory], alice: Directory, bob: Directory
) -> None:
    host = alice.enter()
    carol = directory("carol")
    text = invite(host, Routes([alice.address]), uses=1)
    guest = bob.enter(join=[text])
    late = carol.enter(join=[text])
    assert meet(guest, host)
    assert not meet(late, host)
    assert "is used up" in explain_refusal(late)[0]
    assert meet(directory("dave").enter(join=[invite(host, Routes([bob.address]))]), guest)
    assert decode(invite(host, Routes([alice.address]), uses=7)).uses == 7


@pytest.mark.parametrize("uses", [-1, 0, USES_MAX + 1])
def test_out_of_range_uses_are_rejected(alice: Directory, uses: int) -> None:
    with raises(ErrorCode.INVALID_VALUE, "--uses"):
        invite(alice.enter(), Routes([alice.address]), uses=uses)


def test_offline_invite_and_ban(alice: Directory, tmp_path: Path) -> None:
    config = alice.config(swarm="greenhouse")
    alice.store.close()
    with raises(ErrorCode.NOT_RUNNING):
        do_offline(config, {"do": "invite"})
    alice.again()
    access = alice.enter(swarm="greenhouse")
    note_addresses(alice.store, [alice.address])
    peer = peer_text(Identity(b"s" * 32).peer)
    alice.store.close()
    made = do_offline(config, {"do": "invite", "seconds": 3600, "uses": 3})
    invitation = decode(made["invitation"])
    assert (invitation.join, invitation.uses, made["uses"]) == ((alice.address,), 3, 3)
    assert invitation.secret == access.keyring.secret(invitation.invite.id, invitation.expires)
    assert do_offline(config, {"do": "ban", "peer": peer, "force": True}) == {
        "banned": peer,
        "members": 1,
        "at_rest": True,
    }
    for request, code, subject in (
        ({"do": "ban", "peer": "p2pnode1" + "x" * 44}, ErrorCode.UNKNOWN_PEER, "peer"),
        ({"do": "ban", "peer": peer_text(alice.peer)}, ErrorCode.INVALID_VALUE, "peer"),
        ({"do": "invite", "seconds": LIFE_S_MAX + 1}, ErrorCode.INVALID_VALUE, "--expires"),
        ({"do": "invite", "uses": USES_MAX + 1}, ErrorCode.INVALID_VALUE, "--uses"),
    ):
        with raises(code, subject):
            do_offline(config, request)
    alice.again()
    again = alice.enter()
    assert [peer_text(banned) for banned in again.roster.banned] == [peer]
    assert len(again.keyring.keys) == 2


@pytest.mark.slow
def test_only_the_creator_signs_invitations_and_bans(alice: Directory, bob: Directory) -> None:
    host = alice.enter()
    assert meet(bob.enter(join=[invite(host, Routes([alice.address]))]), host)
    for node in (alice, bob):
        node.store.close()
    for arguments in (("peers", "ban", peer_text(alice.peer)), ("invite", "--uses", "5")):
        done = p2pnode(*arguments, "--data-dir", bob.path, "--json")
        assert done.returncode
        assert ErrorCode.CREATOR_ONLY in done.stderr
    ban = ("peers", "ban", peer_text(bob.peer), "--data-dir", alice.path, "--json")
    assert ErrorCode.NOT_CONNECTED in p2pnode(*ban).stderr
    assert json.loads(p2pnode(*ban, "--force").stdout)["members"] == 1


def test_member_passes_on_its_longest_invitation_until_it_expires(
    alice: Directory, bob: Directory, monkeypatch: pytest.MonkeyPatch
) -> None:
    host = alice.enter()
    short, long = (invite(host, Routes([alice.address]), seconds) for seconds in (600, 3600))
    assert meet(bob.enter(join=[short]), host)
    for join in ([long], [short], []):
        bob.again()
        passed_on = decode(pass_on(bob.enter(join=join), Routes([bob.address])))
        assert (passed_on.invite, passed_on.join) == (decode(long).invite, (bob.address,))

    monkeypatch.setattr(time, "time", lambda: passed_on.expires + 1)
    with raises(ErrorCode.CREATOR_ONLY):
        pass_on(bob.enter(), Routes([bob.address]))


def test_full_swarm_refuses_invitations_and_guests(
    directory: Callable[[str], Directory], alice: Directory, bob: Directory
) -> None:
    host = alice.enter()
    own_record = sign_creator_admission(host.identity, host.keyring.created)
    limits = replace(LAPTOP, roster_max=2, bans_max=1)
    host.roster = Roster(host.keyring.swarm_id, [(RecordKind.ADMISSION, own_record)], limits)
    admin = AccessAdmin(host, Routes([alice.address]), partial(_apply_to_roster, host))
    invitation = admin.invite()
    assert meet(bob.enter(join=[invitation]), host)
    carol = directory("carol")
    assert not meet(carol.enter(join=[invitation]), host)
    with raises(ErrorCode.SWARM_FULL):
        admin.invite()

    admin.ban(peer_text(bob.peer), force=True)
    assert meet(carol.enter(join=[admin.invite()]), host)
    with raises(ErrorCode.SWARM_FULL):
        admin.ban(peer_text(carol.peer))


def test_running_node_accepts_only_own_swarms_invitation(alice: Directory, bob: Directory) -> None:
    host = alice.enter()
    text = invite(host, Routes([alice.address]))
    assert join_addresses(text, host) == (alice.address,)
    assert join_addresses(alice.address, None) == (alice.address,)
    for other in (bob.enter(), OpenAccess("x"), None):
        with raises(ErrorCode.WRONG_SWARM, "join"):
            join_addresses(text, other)


@pytest.mark.realtime
def test_invitation_lists_public_addresses_first(alice: Directory) -> None:
    host = alice.enter()
    end = f"/p2p/{peer_text(alice.peer)}"
    given = ["/ip4/127.0.0.1/tcp/1", "/ip4/192.168.1.5/tcp/1", "/ip4/45.0.0.5/tcp/1"]
    assert decode(invite(host, Routes([address + end for address in given]))).addresses == (
        given[2],
        given[1],
    )
    assert decode(invite(host, Routes([given[0] + end]))).addresses == (given[0],)


def test_config_repr_and_errors_hide_invitation(alice: Directory, tmp_path: Path) -> None:
    text = invite(alice.enter(), Routes([alice.address]))
    config = Config(join=[text], data_dir=tmp_path)  # type: ignore[arg-type]
    assert text[20:60] not in repr(config)
    for wrong in (
        {"join": text[:-5]},
        {"swarm": text + "\n"},
        {"alpha": text},
        {"listen": [text]},
        {"limits": text},
    ):
        with pytest.raises(ConfigError) as caught:
            Config(**wrong)  # type: ignore[arg-type]
        assert text[20:60] not in str(caught.value)
    assert text in render_config_file(config), "the user's own file may contain it"


def test_new_directory_is_private_and_key_file_is_json(alice: Directory, tmp_path: Path) -> None:
    prepare_directory(tmp_path / "new")
    assert stat.S_IMODE((tmp_path / "new").stat().st_mode) == 0o700
    access = alice.enter()
    document = json.loads((alice.path / FILE).read_text().splitlines()[0])  # then its checksum
    assert document["keys"] == [access.keyring.keys[0].encode().hex()]
    assert Invitation("x", b"", alice.peer, (), 0, **UNSIGNED).join == ()


def test_member_that_lost_its_keys_returns_with_a_used_invitation(
    alice: Directory, bob: Directory
) -> None:
    host = alice.enter()
    text = invite(host, Routes([alice.address]), uses=1)
    guest = bob.enter(join=[text])
    assert meet(guest, host)
    sync_roster(host, guest)
    (bob.store.directory / key_file.FILE).unlink()
    assert bob.enter(join=[text]).status is AccessState.JOINING
    assert bob.enter().status is AccessState.WAITING
    assert meet(bob.enter(join=[text]), host)
