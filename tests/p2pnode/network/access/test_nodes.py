"""Nodes of an invitation-only swarm over the in-memory transport: joining, bans and absences."""

import asyncio
import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from p2pnode import Config, ConfigError, Node
from p2pnode.config.invitation import decode, encode
from p2pnode.errors import ErrorCode
from p2pnode.network.access.key_file import load
from p2pnode.network.access.offline import do_offline
from p2pnode.network.access.policy import Access
from p2pnode.protocols.wire.identity import Identity, peer_text
from p2pnode.status.link_failures import LinkFailure
from p2pnode.status.network import AccessState
from p2pnode.storage.directory import RUNS
from tests.support.errors import raises
from tests.support.memory_transport import MemoryNetwork, MemoryTransport
from tests.support.nodes import QUICK
from tests.support.random_trainer import RandomModelTrainer
from tests.support.runs import run_directory
from tests.support.threaded_trainer import ThreadedTrainer
from tests.support.waiting import until

pytestmark = pytest.mark.realtime

Make = Callable[..., Node]
SETTINGS: dict[str, Any] = {**QUICK, "open": False, "evaluate_every_s": 1.0, "cycle_s": 0.2}


@pytest.fixture
def make(tmp_path: Path) -> Make:
    network = MemoryNetwork()

    def make_node(name: str, **settings: Any) -> Node:
        config = Config(**{**SETTINGS, "name": name, "data_dir": tmp_path / name, **settings})
        return Node(
            config,
            transport=lambda seed, admission: MemoryTransport(network, seed, admission=admission),
            # Training is irrelevant here.
            trainer=lambda settings, blobs: RandomModelTrainer(settings, blobs, 1024),
        )

    return make_node


def peers(node: Node) -> set[str]:
    return {row.peer_id for row in node.status().peer_list}


def keys(node: Node) -> int:
    access = node._running.access
    assert isinstance(access, Access)
    return len(access.keyring.keys)


@pytest.mark.long
async def test_ban_reaches_all_members_including_absent_ones(
    make: Make, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    alice = make("alice", swarm="greenhouse")
    async with alice:
        invitation = alice.admission.invite()
        bob, eve, carol = (make(name, join=[invitation]) for name in ("bob", "eve", "carol"))
        async with bob:
            async with eve:
                async with carol:
                    all_ids = {node.peer_id for node in (alice, bob, eve, carol)}
                    for node in (alice, bob, eve, carol):
                        await until(lambda node=node: peers(node) == all_ids - {node.peer_id})
                        assert node.status().access == AccessState.INVITED
                        assert node.status().swarm == "greenhouse"
                        await until(
                            lambda node=node: {row["peer_id"] for row in node.roster} == all_ids
                        )
                    carol_id = carol.peer_id
                    eve_id = eve.peer_id
                alice.admission.ban(eve_id)
                await until(lambda: not peers(eve))
                await until(lambda: bob.status().banned == (eve_id,))
                await eve.join(alice.addresses[0])
                await eve.join(bob.addresses[0])
                await asyncio.sleep(0.7)
                assert eve_id not in peers(alice) | peers(bob)
                assert keys(eve) == 1, "it did not receive the new key"
                await until(lambda: eve.status().access == AccessState.BANNED)
                with raises(ErrorCode.CREATOR_ONLY):
                    eve.admission.invite()
                await until(lambda: keys(alice) == keys(bob) == 2)
            shutil.copytree(
                tmp_path / "eve",
                tmp_path / "renamed",
                ignore=shutil.ignore_patterns("identity.key", "*.sock", "lock"),
            )
            renamed = make("renamed")
            stale = make("stale", join=[invitation])
            async with renamed, stale:
                await renamed.join(alice.addresses[0])
                await renamed.join(bob.addresses[0])
                await asyncio.sleep(0.7)
                assert not peers(renamed), "a new name with the old keys"
                assert not peers(stale), "an invitation from before the ban"
                assert stale.status().access == AccessState.JOINING
                refused = "the invitation has expired, is used up or was revoked"
                await until(lambda: refused in caplog.text)
                logged = [
                    line for line in caplog.messages if refused in line and "[link-refused]" in line
                ]
                assert len(logged) == 1, "logged only once"
                with raises(ErrorCode.NOT_ADMITTED):
                    stale.admission.invite()
            async with make("carol") as carol:
                assert carol.peer_id == carol_id
                await until(lambda: peers(carol) == {alice.peer_id, bob.peer_id})
                await until(lambda: keys(carol) == 2)
                await until(lambda: carol.status().banned == (eve_id,))
                with raises(ErrorCode.CREATOR_ONLY):
                    carol.admission.invite()  # The ban has revoked her invitation.
                async with make("dave", join=[alice.admission.invite()]) as dave:
                    await until(lambda: peers(dave) == {alice.peer_id, bob.peer_id, carol.peer_id})
    for name in ("alice", "bob", "carol", "dave"):
        ring = load(tmp_path / name)
        assert ring is not None
        assert len(ring.keys) == 2
    async with make("alice") as alice:
        assert alice.status().banned == (eve_id,)
        assert alice.status().errors == 0


async def test_single_use_invitation_admits_one_node(
    make: Make, caplog: pytest.LogCaptureFixture
) -> None:
    async with make("alice", swarm="greenhouse") as alice:
        invitation = alice.admission.invite(uses=1)
        async with make("bob", join=[invitation]) as bob:
            await until(lambda: len(alice.roster) == len(bob.roster) == 2)
            assert [row["is_creator"] for row in bob.roster] == [True, False]
            async with make("carol", join=[invitation]) as carol:
                await until(
                    lambda: (
                        "the invitation has expired, is used up or was revoked by a ban"
                        in caplog.text
                    )
                )
                assert not peers(carol)
                assert carol.status().access == AccessState.JOINING


async def test_members_pass_their_invitation_on_while_the_creator_is_offline(make: Make) -> None:
    async with make("alice") as alice:
        invitation = alice.admission.invite(uses=3)
        async with make("bob", join=[invitation]) as bob:
            await until(lambda: len(bob.roster) == 2)
    async with make("bob") as bob, make("carol", join=[bob.admission.invite()]) as carol:
        await until(lambda: len(carol.roster) == 3)
        async with make("dave", join=[carol.admission.invite()]) as dave:
            await until(lambda: len(bob.roster) == 4 and dave.peer_id in peers(bob))
        for request in (
            bob.admission.invite,  # It is used up.
            lambda: bob.admission.invite(uses=5),
            lambda: bob.admission.ban(carol.peer_id),
        ):
            with raises(ErrorCode.CREATOR_ONLY):
                request()
        assert bob.admission.invitation is None
        assert bob.status().errors == 0


async def test_member_that_a_ban_removed_returns_with_a_new_invitation(make: Make) -> None:
    async with make("alice") as alice, make("bob", join=[alice.admission.invite()]) as bob:
        await until(lambda: len(bob.roster) == 2)
    do_offline(
        alice.config, {"do": "ban", "peer": peer_text(Identity(bytes(32)).peer), "force": True}
    )
    async with make("bob") as bob:
        async with make("carol", join=[bob.admission.invite()]) as carol:
            await until(lambda: len(carol.roster) == 3)
        async with make("alice") as alice:
            await alice.join(bob.addresses[0])
            await until(lambda: bob.status().banned)
            assert len(alice.roster) == len(bob.roster) == 2
            async with make("carol", join=[alice.admission.invite()]) as carol:
                await until(lambda: peers(carol) == {alice.peer_id, bob.peer_id})
                await until(lambda: carol.status().banned)
                assert decode(carol.admission.invite()).epoch == 1


async def test_failed_task_load_keeps_previous_swarm(make: Make, tmp_path: Path) -> None:
    async with make("alice", swarm="greenhouse") as alice, make("bob", swarm="farm"):
        invitation = alice.admission.invite()
    lost = Node(
        make("bob", join=[invitation]).config,
        "nowhere.py:make_task",
        transport=lambda seed, admission: MemoryTransport(MemoryNetwork(), seed),
        trainer=ThreadedTrainer,
    )
    with pytest.raises(ConfigError, match="nowhere"):
        await lost.start()
    kept = load(tmp_path / "bob")
    assert kept is not None
    assert (kept.swarm, len(kept.keys)) == ("farm", 1)


async def test_failed_storage_setup_keeps_previous_swarm(make: Make, tmp_path: Path) -> None:
    async with make("alice", swarm="greenhouse") as alice, make("bob", swarm="farm"):
        invitation = alice.admission.invite()
    shutil.rmtree(tmp_path / "bob" / RUNS)
    (tmp_path / "bob" / RUNS).touch()
    with raises(ErrorCode.UNUSABLE_DATA_DIR):
        await make("bob", join=[invitation]).start()
    kept = load(tmp_path / "bob")
    assert kept is not None
    assert (kept.swarm, len(kept.keys)) == ("farm", 1)


async def test_joining_another_swarm_starts_another_run(make: Make, tmp_path: Path) -> None:
    async with make("bob", swarm="farm"):
        previous = run_directory(tmp_path / "bob")
    async with (
        make("alice", swarm="greenhouse") as alice,
        make("bob", join=[alice.admission.invite()]) as bob,
    ):
        await until(lambda: peers(bob) == {alice.peer_id})
    assert run_directory(tmp_path / "bob") != previous


async def test_offline_ban_spreads_after_restart(make: Make) -> None:
    alice = make("alice")
    await alice.start()
    invitation = alice.admission.invite()
    async with make("bob", join=[invitation]) as bob, make("eve", join=[invitation]) as eve:
        await until(lambda: len(peers(alice)) == len(peers(bob)) == len(peers(eve)) == 2)
        await alice.stop()
        made = do_offline(alice.config, {"do": "ban", "peer": eve.peer_id, "force": True})
        assert made == {"banned": eve.peer_id, "members": 2, "at_rest": True}
        assert eve.peer_id in peers(bob), "Bob has not received the ban yet"
        async with make("alice") as alice:
            await alice.join(bob.addresses[0])
            await until(lambda: bob.status().banned == (eve.peer_id,))
            await until(lambda: not peers(eve))
            await until(lambda: keys(bob) == keys(alice) == 2)


async def test_ban_just_before_stop_is_saved(make: Make) -> None:
    strangers = [peer_text(Identity(bytes([number]) * 32).peer) for number in range(8)]
    async with make("alice", swarm="greenhouse") as alice:
        for stranger in strangers:
            alice.admission.ban(stranger, force=True)
    async with make("alice") as alice:
        assert set(alice.status().banned) == set(strangers)


async def test_member_reports_no_refusal_by_guest_that_awaits_admission(make: Make) -> None:
    alice = make("alice")
    async with alice:
        unreachable = replace(decode(alice.admission.invite()), addresses=("/ip4/192.0.2.1/tcp/1",))
        guest = make("guest", join=[encode(unreachable)])
        async with guest:
            driver = alice._driver
            with patch.object(driver, "_track_links", wraps=driver._track_links) as track:
                await alice.join(guest.addresses[0])
                await until(
                    lambda: any(
                        getattr(call.args[0], "reason", None) == LinkFailure.NOT_ADMITTED
                        for call in track.call_args_list
                    )
                )
            assert not alice.status().refusals
