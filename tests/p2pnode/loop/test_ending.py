"""The end of a training loop: what it publishes, how long it waits, and which model it keeps."""

import math
import os
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest
import torch
from torch import Tensor, nn

from p2pnode import ErrorCode, Outcome, OutcomeReason, P2PNodeError
from p2pnode.loop.link.node_process import NodeProcess
from p2pnode.protocols.api.phases import Phase
from p2pnode.protocols.encoding.tensors import whole
from p2pnode.status.alerts import AlertCode
from p2pnode.status.progress import SwarmProgress
from tests.support.ranks import distribute, finish_rank, gathered, run_job
from tests.support.sites import (
    PLAN,
    Captured,
    Site,
    at_once,
    meet,
    network,
    one_outcome,
    real_nodes,
    train_until,
)
from tests.support.sparse_loop import TableLoop
from tests.support.waiting import wait_for

# A planned run


def train_as_planned(
    site: Site, plan: int, *, members: int = 2, model: nn.Module | None = None
) -> Tensor:
    site.join(plan, model, min_members=members)
    with torch.no_grad():
        untrained_loss = site.loss
    torch.manual_seed(plan + int(os.environ.get("RANK", "0")))
    outcome = site.finish(plan, step_s=0)
    assert (outcome.is_shared, outcome.is_final) == (True, True)
    with torch.no_grad():
        assert site.loss < untrained_loss / 2
    return torch.cat([whole(value).flatten() for value in site.swarm.model.state_dict().values()])


def train_in_a_job(site: Site) -> None:
    torch.distributed.init_process_group("gloo")
    # A job checks for updates at every tenth step.
    weights = train_as_planned(site, 205, model=distribute(network(), "fsdp"))
    assert torch.equal(*gathered(weights))
    if torch.distributed.get_rank() == 0:
        torch.save(weights, site.directory / "weights.pt")
    finish_rank()


@real_nodes
@pytest.mark.long
def test_a_sharded_job_and_a_process_leave_with_identical_weights(ann: Site, bob: Site) -> None:
    run_job(train_in_a_job, bob, beside=partial(train_as_planned, ann, 305))
    assert torch.equal(torch.load(bob.directory / "weights.pt"), ann.weights)


@pytest.mark.long
def test_members_get_the_last_updates_of_a_creator_that_has_gone(ann: Site, tmp_path: Path) -> None:
    def leave_at_once() -> None:
        ann.join(min_members=4)
        ann.train(PLAN, step_s=0)
        ann.swarm.close(wait=False)

    plans = {Site(tmp_path / f"guest{plan}", ann): plan for plan in (105, 205, 305)}
    at_once(leave_at_once, *(partial(train_as_planned, *each, members=4) for each in plans.items()))
    one_outcome(*plans)


@pytest.mark.long
def test_an_evaluator_is_told_that_all_who_train_have_gone(ann: Site, bob: Site) -> None:
    meet({ann: PLAN, bob: 0}, patience_s=0)
    ann.train(PLAN // 2, step_s=0)
    with pytest.raises(KeyboardInterrupt), ann.swarm:
        raise KeyboardInterrupt
    with pytest.raises(P2PNodeError, match="all members that train have gone") as error:
        bob.swarm.close()
    assert error.value.code is ErrorCode.NO_FINAL_MODEL


@pytest.mark.long
def test_a_late_answer_of_the_node_does_not_hide_the_members(
    ann: Site, bob: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    read_progress = NodeProcess.read_progress
    late: set[NodeProcess] = set()

    def time_out_once(node: NodeProcess) -> SwarmProgress | None:
        if node.pace.phase is Phase.OVER and node not in late:
            late.add(node)
            return None
        return read_progress(node)

    monkeypatch.setattr(NodeProcess, "read_progress", time_out_once)
    meet({ann: PLAN, bob: PLAN})
    outcomes = at_once(partial(ann.finish, step_s=0), partial(bob.finish, step_s=0))
    assert [len(each.members) for each in outcomes] == [2, 2]


# An open-ended run


@pytest.mark.long
def test_leaves_a_peer_that_trains_on_after_delivering_the_remainder(
    partners: tuple[Site, Site], capsys: Captured
) -> None:
    ours, peer = partners
    with torch.no_grad():  # Progress that no round has seen.
        ours.swarm.model.get_parameter("unused").add_(0.25)
    ours.make_optimizer().step()  # Otherwise the change would count as loaded weights.
    outcome = ours.swarm.close()
    assert outcome.is_shared
    assert not outcome.is_final
    assert capsys.readouterr().err.count(str(outcome)) == 1
    assert ours.swarm.close() is outcome

    # One of two members publishes half.
    received = peer.swarm.model.get_parameter("unused").detach()
    train_until((peer,), lambda: received > 0.25 / 3, "the remainder")


@pytest.mark.long
def test_finished_peer_causes_no_warning(partners: tuple[Site, Site], capsys: Captured) -> None:
    ours, peer = partners
    ours.swarm.close()
    stderr: list[str] = []

    def is_reported() -> bool:
        peer.train(1)
        stderr.append(capsys.readouterr().err)
        return "continuing alone" in "".join(stderr)

    wait_for(is_reported, "the line")
    assert f"[{AlertCode.NO_PEERS}]" not in stderr[-1]


@pytest.mark.long
def test_ctrl_c_leaves_the_model_as_it_is_and_a_diverged_loop_gets_the_shared_model(
    partners: tuple[Site, Site],
) -> None:
    ours, peer = partners
    local = ours.weights
    with pytest.raises(KeyboardInterrupt), ours.swarm:
        signal.raise_signal(signal.SIGINT)
    assert ours.swarm.outcome == Outcome(reason=OutcomeReason.INTERRUPTED)
    assert torch.equal(ours.weights, local)

    with torch.no_grad():
        next(peer.swarm.model.parameters()).fill_(math.nan)
    peer.make_optimizer().step()
    assert peer.swarm.close().is_shared
    assert peer.weights.isfinite().all()


# The last rounds, without a node


@pytest.mark.realtime
def test_evaluate_is_not_called_by_the_learners_thread_after_the_end(
    tmp_path: Path, stack: ExitStack
) -> None:
    ours = TableLoop(1, tmp_path, stack, evaluates=True).restore()
    ours.round()
    ours.evaluations.clear()

    def serve_node() -> None:
        with ours.session.reading():
            ours.learner.scorer.score(ours.learner.shared_weights())

    weights = ours.loop.parameters.copy()
    ours.loop.end()
    with ThreadPoolExecutor(1) as beside:
        beside.submit(serve_node).result()
    assert not ours.evaluations
    torch.testing.assert_close(dict(ours.model.state_dict()), dict(weights), rtol=0, atol=0)


@pytest.mark.parametrize("is_final", [False, True])
@pytest.mark.parametrize("reason", OutcomeReason)
def test_each_outcome_is_one_line(reason: OutcomeReason, is_final: bool) -> None:
    outcome = Outcome(reason=reason, digest="0123abcd", is_final=is_final)
    [line] = str(outcome).splitlines()
    assert (outcome.digest in line) == (reason in (OutcomeReason.SHARED, OutcomeReason.LOADED))
