"""Many runs in one swarm."""

from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from unittest.mock import ANY, AsyncMock

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import nn

import p2pnode
from p2pnode import AlertCode
from p2pnode.cli.node.rollback import order_rollback
from p2pnode.errors import ErrorCode
from p2pnode.metadata.source import MetadataSource
from p2pnode.monitoring.client import ask
from tests.p2pnode.loop.joining import Member, is_choosing
from tests.support.errors import raises
from tests.support.sites import ALONE, Site, at_once, real_nodes
from tests.support.threads import in_thread
from tests.support.waiting import COME_S, wait_for

pytestmark = pytest.mark.long


@pytest.fixture
def ann(ann: Site) -> Iterator[Member]:
    member = Member(ann.directory)
    yield member
    member.swarm.close()


@pytest.fixture
def bob(ann: Member, tmp_path: Path) -> Iterator[Member]:
    """A guest that is in a run without a name, together with `ann`."""
    member = Member(tmp_path / "bob", ann.join().invite())
    member.join()
    yield member
    member.swarm.close()


def test_finished_run_continues_only_on_request(ann: Member, tmp_path: Path) -> None:
    with ann.join(run="first"):
        ann.train(1.0)
    final = ann.weight
    with ann.join(0.25, run="first", continue_finished=True) as swarm:
        assert (ann.weight, swarm.steps) == (pytest.approx(final), 30)
    for _ in range(2):
        with ann.join(0.25) as swarm:
            assert (ann.weight, swarm.steps) == (0.25, 0)
            ann.train(-1.0)

    first, *_ = runs = p2pnode.list_runs(data_dir=ann.directory)
    assert [run.label for run in runs] == ["first", "unnamed-2", "unnamed-3"]
    assert not list(first.directory.glob("ledger*"))
    first.export(tmp_path / "model.safetensors")
    assert load_file(tmp_path / "model.safetensors")["weight"].item() == pytest.approx(final)
    with ann.join(0.25, run="first", continue_finished=True) as swarm:
        assert (ann.weight, swarm.steps) == (pytest.approx(final), 30)


@pytest.mark.parametrize("min_members", [1, 2])
def test_restarted_loops_follow_a_rollback(
    ann: Member, bob: Member, tmp_path: Path, min_members: int
) -> None:
    """The creator restarts while its guest is still in the old run."""
    ann.train(9.0)
    save_file({"weight": torch.tensor([[0.5]])}, tmp_path / "good.safetensors")
    order_rollback(ann.directory, tmp_path / "good.safetensors")
    ann.swarm.suspend()

    def restart_when_told() -> None:
        wait_for(lambda: ask(bob.directory, {"do": "status"})["is_rolled_back"], "the alert")
        bob.swarm.suspend()
        bob.join(min_members=min_members)

    at_once(lambda: ann.join(min_members=min_members), restart_when_told)
    assert ann.swarm.run.id == bob.swarm.run.id
    assert ann.weight == bob.weight == 0.5


def test_loops_that_were_suspended_follow_a_rollback_at_once(
    ann: Member, bob: Member, tmp_path: Path
) -> None:
    at_once(ann.swarm.suspend, bob.swarm.suspend)
    save_file({"weight": torch.tensor([[0.5]])}, tmp_path / "good.safetensors")
    order_rollback(ann.directory, tmp_path / "good.safetensors")
    ann.join()
    bob.join(min_members=2)
    assert ann.weight == bob.weight == 0.5


def test_interrupted_run_resumes_even_after_another_run(ann: Member) -> None:
    ann.join(run="long")
    ann.train(1.0)
    ann.swarm.suspend()
    reached = ann.weight
    ann.join(run="short").close()
    assert ann.join(run="long").steps == 30
    assert ann.weight == pytest.approx(reached)


def test_preempted_pair_resumes_although_a_third_member_has_started_another_run(
    ann: Member, bob: Member, tmp_path: Path
) -> None:
    cat = Member(tmp_path / "cat", ann.swarm.invite())
    cat.join().close()
    at_once(ann.swarm.close, bob.swarm.close)
    at_once(*(partial(each.join, run="long", min_members=2) for each in (ann, bob)))
    at_once(*(partial(each.train, 1.0) for each in (ann, bob)))
    interrupted = ann.swarm.run.id
    at_once(ann.swarm.suspend, bob.swarm.suspend)

    with cat.join(run="long"):
        at_once(*(partial(each.join, run="long") for each in (ann, bob)))
        assert ann.swarm.run.id == bob.swarm.run.id == interrupted
        assert min(ann.weight, bob.weight) > 0.5
        wait_for(
            lambda: AlertCode.RUN_SPLIT in {alert.code for alert in cat.swarm.status().alerts},
            "the alert",
        )
        cat.swarm.suspend()
    with cat.join(run="long"):
        assert cat.swarm.run.id == interrupted


def test_layer_that_is_unfrozen_after_join_is_an_error(ann: Member) -> None:
    model = nn.Linear(1, 1)
    model.bias.requires_grad_(False)
    ann.swarm = p2pnode.join(model, steps=30, data_dir=ann.directory, config=ALONE)
    model.bias.requires_grad_(True)
    with raises(ErrorCode.UNSUPPORTED_MODEL, "model"), ann.swarm:
        ann.train(1.0)


@pytest.mark.parametrize(("run", "is_resumed"), [(None, False), ("trial", True)])
def test_new_model_after_a_caught_error_resumes_only_a_named_run(
    ann: Member, run: str | None, is_resumed: bool
) -> None:
    failed = ann.join(run=run).run.id
    with suppress(TimeoutError), ann.swarm:
        ann.train(1.0)
        raise TimeoutError("the trial is pruned")
    assert (ann.join(0.25, run=run).run.id == failed) == is_resumed
    assert (ann.weight == 0.25) != is_resumed


@pytest.mark.parametrize("min_members", [1, 2])
def test_members_meet_in_a_fresh_run_after_a_trial_and_a_new_model(
    ann: Member, bob: Member, min_members: int
) -> None:
    at_once(ann.swarm.close, bob.swarm.close)
    with bob.join(width=3):
        bob.train(1.0)
    first, second = at_once(
        lambda: ann.join(0.25, width=3, min_members=min_members),
        lambda: bob.join(0.5, width=3, min_members=min_members),
    )
    assert first.run.id == second.run.id
    assert ann.weight == bob.weight
    assert ann.weight in (0.25, 0.5)


def test_members_meet_although_only_one_has_finished(ann: Member, bob: Member) -> None:
    old = ann.swarm.run.id
    at_once(ann.swarm.suspend, bob.swarm.close)
    waiting = in_thread(lambda: bob.join(min_members=2))
    wait_for(lambda: is_choosing(bob.directory), "Bob's wait")
    assert ann.join(min_members=2).run.id == waiting.result(COME_S).run.id != old


@real_nodes
def test_member_that_crashed_at_its_first_link_does_not_wait_for_a_finished_run(
    ann: Member, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    bob = Member(tmp_path / "bob", ann.join(run="first").invite())
    first = ann.swarm.run.id
    with monkeypatch.context() as patch, raises(ErrorCode.NODE_START_FAILED):
        patch.setattr("p2pnode.loop.link.node_process.PROGRAM", "tests.support.crashing_node")
        bob.join(run="first", min_members=2)
    ann.swarm.close()
    ann.join(run="second")
    with bob.join(run="first", min_members=2, timeout_s=COME_S) as swarm:
        assert swarm.run.id == first


def test_guest_starts_a_run_that_no_update_of_another_run_enters(ann: Member, bob: Member) -> None:
    bob.swarm.close()
    bob.join(run="other")  # From the same weights as the run that Ann is still in.
    ann.train(1.0)
    ann.swarm.close()
    assert ann.join(0.5, run="other").run.id == bob.swarm.run.id
    assert ann.weight == pytest.approx(0.0, abs=1e-4)


def test_min_members_reports_whom_it_waits_for(ann: Member, bob: Member) -> None:
    bob.swarm.close()
    with raises(ErrorCode.JOIN_TIMED_OUT) as raised:
        bob.join(min_members=3, timeout_s=15)
    assert "2 more members" in str(raised.value)
    assert len(p2pnode.list_runs(data_dir=bob.directory)) == 1


def test_second_model_inside_a_block_is_refused(ann: Member) -> None:
    with ann.join() as first:
        with raises(ErrorCode.MISPLACED_CALL):
            ann.join(width=2)
        assert first.outcome is None


def test_banned_member_is_not_asked_for_metadata(
    ann: Member, bob: Member, monkeypatch: pytest.MonkeyPatch
) -> None:
    peer = bob.swarm.status().peer_id
    bob.swarm.close()
    ask(ann.directory, {"do": "ban", "peer": peer, "force": True})
    ann.swarm.close()
    banned, other = (f"/ip4/127.0.0.1/tcp/1/p2p/{each}" for each in (peer, "other"))
    fetch = AsyncMock(return_value=([], []))
    monkeypatch.setattr("p2pnode.metadata.source.recent_peers", lambda _: (banned, other))
    monkeypatch.setattr("p2pnode.network.libp2p.initial_weights.fetch_headers", fetch)
    MetadataSource(ann.directory, None, run="next").find(wait_s=0)
    fetch.assert_awaited_once_with(ANY, (other,), "next", ANY)


def test_ban_holds_in_the_next_run(ann: Member, bob: Member) -> None:
    banned = bob.swarm.status().peer_id
    bob.swarm.close()
    ask(ann.directory, {"do": "ban", "peer": banned, "force": True})
    ann.swarm.close()
    ann.join(0.25, run="next")
    with raises(ErrorCode.JOIN_TIMED_OUT) as raised:
        bob.join(run="next", min_members=2, timeout_s=15)
    assert "banned" in str(raised.value)
    assert not ann.swarm.status().peers
    assert len(p2pnode.list_runs(data_dir=bob.directory)) == 1


def test_banned_member_cannot_return_through_a_member_that_missed_the_ban(
    ann: Member, bob: Member, tmp_path: Path
) -> None:
    banned = Member(tmp_path / "banned", bob.invitation)
    banned_id = banned.join().status().peer_id
    at_once(banned.swarm.close, bob.swarm.close)
    ask(ann.directory, {"do": "ban", "peer": banned_id, "force": True})
    ann.swarm.close()

    again = Member(tmp_path / "again", bob.join(run="second").invite())
    again_id = again.join(run="second").status().peer_id
    ann.join(run="second")
    wait_for(lambda: bob.swarm.status().banned, "the ban")
    again.swarm.close()
    for member in (ann, bob):
        assert again_id not in str(ask(member.directory, {"do": "peers"})["roster"])
    at_once(ann.swarm.close, bob.swarm.close)


def test_ban_in_another_run_keeps_the_banned_members_work(
    ann: Member, bob: Member, tmp_path: Path
) -> None:
    """Only Cat has trained, so all of Bob's model is her work."""
    cat = Member(tmp_path / "cat", ann.swarm.invite())
    banned = cat.join().status().peer_id
    cat.train(1.0, steps=200)
    cat.swarm.close()

    def has_learned() -> bool:
        with bob.swarm.shared():
            return bob.weight > 0.5

    wait_for(has_learned, "Cat's updates")
    ann.swarm.close()
    ann.join(run="next")
    ask(ann.directory, {"do": "ban", "peer": banned, "force": True})

    def has_processed_ban() -> bool:
        status = bob.swarm.status()
        ledger = status.ledger  # It never counts as settled while a round waits for steps.
        return bool(status.banned and ledger.compactions and ledger.state_at == ledger.ledger)

    wait_for(has_processed_ban, "the ban")
    assert has_learned()


def test_restarted_sweep_catches_up_with_its_partner(ann: Member, bob: Member) -> None:
    def sweep(member: Member, *names: str) -> list[bytes]:
        ids = []
        for name in names:
            ids.append(member.join(run=name, steps=30, min_members=2).run.id)
            member.train(1.0, steps=30 - member.swarm.steps)
            member.swarm.close()
        return ids

    at_once(ann.swarm.close, bob.swarm.close)
    (first, second), (before, repeated, after) = at_once(
        lambda: sweep(ann, "fold-0", "fold-1"), lambda: sweep(bob, "fold-0", "fold-0", "fold-1")
    )
    assert (before, repeated, after) == (first, first, second)
