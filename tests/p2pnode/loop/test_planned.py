"""Planned runs: members advance together, decide together, and end together."""

import json
import math
import signal
import time
from collections.abc import Callable
from dataclasses import asdict
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
import torch.distributed as dist
from safetensors import safe_open
from safetensors.torch import load_file
from torch import Tensor, nn

import p2pnode
from p2pnode import Outcome, OutcomeReason
from p2pnode.errors import ErrorCode
from p2pnode.ipc.calls import CallMean
from p2pnode.loop.link.node_process import NodeProcess
from p2pnode.loop.member import ALL_ARE_PRIVATE
from p2pnode.loop.methods.stepping import RUN_HAS_ENDED
from p2pnode.protocols.rounds.planned.progress import MEAN_VALUES_MAX
from p2pnode.storage.directory import LOCAL_MODEL_FILE
from p2pnode.storage.lock import lock_holder
from tests.support.commands import command
from tests.support.errors import raises
from tests.support.privacy import make_steps, private_loop
from tests.support.ranks import finish_rank, gathered, run_job, start_rank
from tests.support.scripts import forked, kill_with_node
from tests.support.sites import (
    LOSS_MAX,
    PLAN,
    Captured,
    Site,
    at_once,
    meet,
    network,
    one_outcome,
    real_nodes,
)
from tests.support.threads import in_thread
from tests.support.waiting import COME_S, wait_for
from tests.virtual.inline import InlineLab

PATIENCE_S = 10.0
GROUP_TIMEOUT_S = 5.0
MISMATCH = "made no matching call"
PLAN_EXCEEDED = "exceeded its plan"


def partial_members(outcome: Outcome) -> list[str]:
    return [member.name for member in outcome.members if member.is_partial]


def missing_members(outcome: Outcome) -> list[str]:
    return [member.name for member in outcome.members if member.is_missing]


# A healthy run


@pytest.mark.smoke
def test_members_evaluate_one_model_and_end_with_one_model(ann: Site, bob: Site) -> None:
    def script(site: Site, plan: int, value: float) -> tuple[Tensor, float]:
        site.join(plan, min_members=2)
        site.train(plan // 2)
        with site.swarm.shared(wait=True):
            seen = site.weights, site.swarm.mean(value)
        site.finish(plan)
        return seen

    first, second = at_once(partial(script, ann, 100, 1.0), partial(script, bob, 60, 2.0))
    assert torch.equal(first[0], second[0])
    assert first[1] == second[1] == 1.5
    one_outcome(ann, bob)
    assert ann.loss < LOSS_MAX


@pytest.mark.long
def test_unequal_members_end_with_one_model_and_its_record(
    ann: Site, bob: Site, cat: Site, tmp_path: Path, capsys: Captured
) -> None:
    plans = {ann: 300, bob: 200, cat: 100}
    meet(plans, run="trial")
    capsys.readouterr()

    def run_ahead() -> Outcome:
        while ann.swarm.steps < plans[ann]:
            ann.train(1, step_s=0)
            assert ann.swarm.steps / plans[ann] < cat.swarm.steps / plans[cat] + 0.04
        return ann.swarm.close()

    at_once(run_ahead, partial(bob.finish, plans[bob]), partial(cat.finish, plans[cat], 0.08))

    outcome = one_outcome(ann, bob, cat)
    assert ann.loss < LOSS_MAX
    assert (outcome.run_id, outcome.run_name) == (ann.swarm.run.id.hex(), "trial")
    record = [(each.name, each.steps, each.plan) for each in outcome.members]
    assert record == [(site.name, plan, plan) for site, plan in plans.items()]
    assert not partial_members(outcome) + missing_members(outcome)
    stderr = capsys.readouterr().err
    assert stderr.count(str(outcome)) == len(plans)
    assert stderr.rstrip().endswith(str(outcome))
    assert "warning" not in stderr

    path = tmp_path / "model.safetensors"
    for site in plans:
        assert (site.swarm.run.directory / LOCAL_MODEL_FILE).exists()
        site.swarm.run.export(path)
        torch.testing.assert_close(load_file(path), ann.swarm.model.state_dict(), rtol=0, atol=0)
        with safe_open(path, "pt") as file:
            metadata = file.metadata()
        assert (metadata["run"], metadata["digest"]) == (outcome.run_id, outcome.digest)
        assert json.loads(metadata["members"]) == list(map(asdict, outcome.members))
    exported = command("export", path, "--data-dir", ann.directory, "--json")
    assert json.loads(exported.stdout)["members"] == list(map(asdict, outcome.members))


@pytest.mark.long
@pytest.mark.parametrize(("bobs_value", "warnings"), [(0.5, 0), (0.25, 2), (None, 0)])
def test_members_that_load_different_weights_are_told(
    ann: Site, bob: Site, bobs_value: float | None, warnings: int, capsys: Captured
) -> None:
    def script(site: Site, value: float | None) -> None:
        site.train(40)
        for parameter in site.swarm.model.parameters() if value else ():
            nn.init.constant_(parameter, value or 0.0)
        site.swarm.close()

    meet({ann: 40, bob: 40})
    at_once(partial(script, ann, 0.5), partial(script, bob, bobs_value))
    assert capsys.readouterr().err.count("have loaded different weights") == warnings


@pytest.mark.long
def test_continuing_a_finished_run_starts_a_new_run_from_its_model(ann: Site, bob: Site) -> None:
    plans = {ann: 60, bob: 60}
    meet(plans)
    at_once(partial(ann.finish, 60), partial(bob.finish, 60))
    first = one_outcome(ann, bob)
    final = ann.weights

    meet(plans, continue_finished=True)
    for site in plans:
        assert site.swarm.steps == 0
        assert torch.equal(site.weights, final)
    at_once(partial(ann.finish, 60), partial(bob.finish, 60))
    second = one_outcome(ann, bob)
    assert second.digest != first.digest
    runs = p2pnode.list_runs(data_dir=bob.directory)
    assert [run.id.hex() for run in runs] == [first.run_id, second.run_id]
    assert first.run_id != second.run_id


@pytest.mark.long
def test_a_member_without_steps_gets_the_final_model(ann: Site, bob: Site, cat: Site) -> None:
    meet({ann: PLAN, bob: PLAN, cat: 0})
    with raises(ErrorCode.MISPLACED_CALL, "steps"):
        cat.swarm.step()
    with raises(ErrorCode.MISPLACED_CALL, "mean"):
        cat.swarm.mean(1.0)
    at_once(ann.finish, bob.finish, cat.swarm.close)
    assert [each.name for each in one_outcome(ann, bob, cat).members] == ["ann", "bob"]
    assert cat.loss < LOSS_MAX


@pytest.mark.long
@pytest.mark.parametrize(("steps", "other"), [(PLAN, math.inf), (math.inf, PLAN)])
def test_a_trainer_of_the_other_kind_is_refused(
    ann: Site, bob: Site, steps: float, other: float
) -> None:
    ann.join(steps)
    with raises(ErrorCode.CONFLICTING_SETTINGS, "steps"):
        bob.join(other)
    bob.join(steps)
    assert bob.swarm.run.id == ann.swarm.run.id
    at_once(ann.swarm.close, bob.swarm.close)


# Disruptions


def train_and_die(site: Site, members: int, die: Callable[[], None]) -> None:
    site.join(min_members=members)
    site.train(PLAN // 2)

    def has_published() -> bool:
        site.swarm.step()
        ledger = site.swarm.status().ledger
        return ledger is not None and ledger.own_steps > 0

    wait_for(has_published, "an update")
    die()


@real_nodes
@pytest.mark.long
def test_a_member_that_restarts_within_the_patience_resumes_its_plan(
    ann: Site, bob: Site, tmp_path: Path
) -> None:
    with forked(train_and_die, bob, 2, kill_with_node, output=tmp_path / "out") as [victim]:
        ann.join(min_members=2)
        finishing = in_thread(ann.finish)
        victim.join(COME_S)
        assert victim.exitcode == -signal.SIGKILL
    wait_for(lambda: not lock_holder(bob.directory), "the node's end")

    bob.join(min_members=2, resume_step="run")
    assert 0 < bob.swarm.steps <= ann.swarm.steps + 0.03 * PLAN < 0.7 * PLAN
    at_once(bob.finish, finishing.result)
    outcome = one_outcome(ann, bob)
    assert [each.steps for each in outcome.members] == [PLAN, PLAN]
    assert not partial_members(outcome) + missing_members(outcome)
    assert bob.loss < LOSS_MAX


@pytest.mark.long
def test_a_crashed_member_costs_the_patience_and_is_named(
    ann: Site, bob: Site, cat: Site, lab: InlineLab
) -> None:
    def script(site: Site) -> float:
        site.join(min_members=2, patience_s=PATIENCE_S)
        wait_for(lambda: len(site.swarm.status().progress) == 3, "all members")
        site.train(PLAN // 4)
        before_crash = time.monotonic()
        site.finish()
        return time.monotonic() - before_crash

    crash = partial(train_and_die, cat, 3, partial(lab.crash, cat.directory))
    *durations_s, _ = at_once(partial(script, ann), partial(script, bob), crash)
    assert min(durations_s) >= PATIENCE_S
    outcome = one_outcome(ann, bob)
    assert partial_members(outcome) == missing_members(outcome) == ["cat"]
    assert "cat" in str(outcome).rpartition(";")[2]


@pytest.mark.long
def test_a_late_joiner_gets_only_the_patience_and_then_the_final_model(
    ann: Site, bob: Site, cat: Site, capsys: Captured
) -> None:
    meet({ann: PLAN, bob: PLAN}, patience_s=PATIENCE_S)
    at_once(partial(ann.train, PLAN // 2), partial(bob.train, PLAN // 2))
    cat.join()
    assert cat.loss < LOSS_MAX
    at_once(partial(cat.train, 10))
    at_once(partial(ann.train, PLAN // 2), partial(bob.train, PLAN // 2))
    at_once(ann.swarm.close, bob.swarm.close, partial(cat.outlast, ann))

    outcome = one_outcome(ann, bob, cat)
    assert (partial_members(outcome), missing_members(outcome)) == (["cat"], [])
    assert capsys.readouterr().err.count(RUN_HAS_ENDED) == 1


@pytest.mark.long
def test_the_learning_curve_ends_with_the_last_report(ann: Site) -> None:
    ann.join()
    ann.train(PLAN, step_s=0)
    ann.swarm.report_evaluation(loss=0.125, count=10)
    ann.swarm.close()
    plotted = command("plot", "--data-dir", ann.directory, "--against", "plan", "--json")
    [curve] = json.loads(plotted.stdout)["curves"]
    assert (curve["x"][-1], curve["y"][-1]) == (100, 0.125)


@pytest.mark.long
def test_status_tells_a_waiting_member_from_the_one_that_hangs(ann: Site, bob: Site) -> None:
    meet({ann: PLAN, bob: PLAN})
    training = in_thread(ann.finish)
    wait_for(lambda: "waiting for bob" in headline(ann), "Ann's wait")
    assert "waiting for ann" not in headline(bob)
    at_once(training.result, bob.finish)


def headline(site: Site) -> str:
    return command("status", "--data-dir", site.directory).stdout.partition("\n")[0]


@pytest.mark.long
@pytest.mark.parametrize("wait", [True, False])
def test_a_member_that_stops_early_holds_nobody_up(ann: Site, bob: Site, wait: bool) -> None:
    meet({ann: PLAN, bob: PLAN})
    at_once(partial(ann.train, 60), partial(bob.train, 60))
    closing = in_thread(partial(bob.swarm.close, wait=wait))
    if not wait:
        closing.result(COME_S)
    at_once(partial(ann.train, PLAN - 60))
    assert closing.done() != wait
    _, early = at_once(ann.swarm.close, closing.result)

    assert (early.is_shared, early.is_final) == (True, wait)
    outcome = one_outcome(ann, bob) if wait else one_outcome(ann)
    assert [each.steps for each in outcome.members] == [PLAN, 60]
    assert partial_members(outcome) == ["bob"]
    assert missing_members(outcome) == ([] if wait else ["bob"])


@pytest.mark.long
def test_plans_that_are_all_too_short_cost_only_a_warning(
    ann: Site, bob: Site, capsys: Captured
) -> None:
    meet({ann: 100, bob: 50})
    at_once(partial(ann.finish, 200), partial(bob.finish, 100))
    outcome = one_outcome(ann, bob)
    assert all(each.steps > 1.9 * each.plan for each in outcome.members)
    assert not partial_members(outcome)
    assert ann.loss < LOSS_MAX
    assert capsys.readouterr().err.count(PLAN_EXCEEDED) == 2


@pytest.mark.long
def test_a_member_that_trains_on_after_the_end_is_told(
    ann: Site, bob: Site, capsys: Captured
) -> None:
    meet({ann: PLAN, bob: PLAN // 2})
    at_once(partial(ann.train, PLAN), partial(bob.train, PLAN // 2))
    at_once(ann.swarm.close, partial(bob.outlast, ann))
    outcome = one_outcome(ann, bob)
    assert outcome.members[0].steps == PLAN
    assert not partial_members(outcome)
    stderr = capsys.readouterr().err
    assert stderr.count(PLAN_EXCEEDED) == stderr.count(RUN_HAS_ENDED) == 1


@pytest.mark.long
def test_a_member_that_returns_after_the_end_is_told_that_its_model_differs(
    ann: Site, bob: Site, capsys: Captured
) -> None:
    meet({ann: PLAN, bob: PLAN})
    at_once(partial(ann.train, PLAN // 2), partial(bob.train, PLAN // 2))
    ann.swarm.suspend()
    bob.swarm.close(wait=False)
    capsys.readouterr()

    ann.join(patience_s=0)
    assert ann.finish().is_shared
    assert "may have another model" in capsys.readouterr().err


# Collective calls


@pytest.mark.long
def test_mean_returns_one_result_in_the_form_of_its_argument(
    ann: Site, bob: Site, cat: Site, capsys: Captured
) -> None:
    ramp = np.arange(2 * MEAN_VALUES_MAX + 2.0).reshape(2, -1)

    def script(site: Site, plan: int, number: int) -> Outcome:
        """The members' numbers are 1, 2 and 3."""
        mean = site.swarm.mean
        site.train(plan // 4)
        assert mean(number) == pytest.approx(2)
        assert mean(number, weight=3 - number) == pytest.approx(4 / 3)
        assert mean(number, weight=0) == number
        np.testing.assert_allclose(mean(number * ramp), 2 * ramp)

        site.train(plan // 4)
        values = {"loss": torch.tensor(number), "recall": [number, 0]}
        result = mean(dict(sorted(values.items(), reverse=number == 1)))
        assert result == {"loss": torch.tensor(2.0), "recall": pytest.approx([2, 0])}
        assert isinstance(result["loss"], Tensor)
        for value, weight, subject in (("two", 1, "value"), (2, -1, "weight")):
            with raises(ErrorCode.INVALID_VALUE, subject):
                mean(value, weight=weight)

        for _ in range(2):
            site.train(plan // 4)
            with site.swarm.shared():
                losses[site].append(mean(site.loss))
            with site.swarm.shared(wait=True):
                weights[site].append(site.weights)
        return site.swarm.close()

    plans = {ann: 200, bob: 120, cat: 60}
    losses: dict[Site, list[float]] = {site: [] for site in plans}
    weights: dict[Site, list[Tensor]] = {site: [] for site in plans}
    meet(plans)
    capsys.readouterr()
    at_once(*(partial(script, *each, number) for number, each in enumerate(plans.items(), 1)))

    one_outcome(ann, bob, cat)
    assert losses[ann] == losses[bob] == losses[cat]
    for site in (bob, cat):
        torch.testing.assert_close(weights[site], weights[ann], rtol=0, atol=0)
    assert not torch.equal(*weights[ann])
    assert "warning" not in capsys.readouterr().err


@pytest.mark.long
def test_calls_that_do_not_match_are_reported_and_shift_no_later_call(
    ann: Site, bob: Site, capsys: Captured
) -> None:
    def script(site: Site, value: list[float]) -> list[Any]:
        site.train(50)
        results: list[Any] = [site.swarm.mean(value)]  # The shapes differ.
        site.train(50)
        if site is ann:
            results.append(site.swarm.mean(7.0))
        site.train(50)
        results.append(site.swarm.mean(value[0]))
        site.finish()
        return results

    meet({ann: PLAN, bob: PLAN})
    results = at_once(partial(script, ann, [1.0]), partial(script, bob, [3.0, 4.0]))
    assert results == [[[1.0], 7.0, 2.0], [[3.0, 4.0], 2.0]]
    one_outcome(ann, bob)
    assert MISMATCH in capsys.readouterr().err


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:Secure RNG", "ignore:Full backward hook")
def test_a_private_member_adds_nothing_to_a_mean_but_gets_the_result(ann: Site, bob: Site) -> None:
    plan = 40
    loop = private_loop()

    def public_script() -> float:
        ann.join(plan, nn.Linear(8, 2), min_members=2)
        for _ in range(plan):
            ann.swarm.step()
        return ann.swarm.mean(1.0)

    def private_script() -> float:
        bob.join(plan, loop[1], min_members=2)
        make_steps(loop, plan, bob.swarm.step)
        return bob.swarm.mean(100.0, weight=1000)

    assert at_once(public_script, private_script) == [1.0, 1.0]
    at_once(ann.swarm.close, bob.swarm.close)
    one_outcome(ann, bob)


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:Secure RNG", "ignore:Full backward hook")
def test_private_members_get_no_mean_and_send_no_digest_of_their_choice(
    ann: Site, bob: Site, capsys: Captured, monkeypatch: pytest.MonkeyPatch
) -> None:
    plan = 40
    loops = {ann: private_loop(), bob: private_loop()}
    calls: list[object] = []
    submit = NodeProcess.submit

    def recording_submit(node: NodeProcess, call: Any) -> Any:
        calls.append(call)
        return submit(node, call)

    def script(site: Site, choice: float) -> Outcome:
        site.join(plan, loops[site][1], min_members=2)
        make_steps(loops[site], plan, site.swarm.step)
        with raises(ErrorCode.PRIVACY_UNSUPPORTED, "mean"):
            site.swarm.mean(choice)
        nn.init.constant_(next(site.swarm.model.parameters()), choice)
        return site.swarm.close()

    monkeypatch.setattr(NodeProcess, "submit", recording_submit)
    outcomes = at_once(partial(script, ann, 0.25), partial(script, bob, 0.5))
    assert [each.reason for each in outcomes] == [OutcomeReason.LOADED] * 2
    assert [call.values for call in calls if isinstance(call, CallMean)] == [(0.0,)] * 2
    assert capsys.readouterr().err.count(ALL_ARE_PRIVATE) == 2


# A script that waits

WAITS: dict[str, Callable[[Site], object]] = {
    "step": lambda site: site.train(PLAN),
    "mean": lambda site: site.swarm.mean(1.0),
    "close": lambda site: site.swarm.close(),
}


@pytest.mark.long
def test_waiting_for_a_member_of_the_same_thread_is_an_error(ann: Site, bob: Site) -> None:
    def script() -> None:
        ann.join()
        bob.join()
        ann.wait_for_step(bob, 0)
        for wait in WAITS.values():
            with raises(ErrorCode.MISPLACED_CALL, "steps"):
                wait(ann)
        bob.swarm.close(wait=False)

    at_once(script)


@pytest.mark.long
def test_ctrl_c_ends_each_wait_and_leaves_the_run_to_resume(
    ann: Site, bob: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    def press_ctrl_c(*args: object, **kwargs: object) -> None:
        signal.raise_signal(signal.SIGINT)

    at_once(ann.join)  # She takes no step.
    monkeypatch.setattr("p2pnode.loop.link.waiting._WaitLine.show", press_ctrl_c)
    steps = 0
    for wait in WAITS.values():
        bob.join(resume_step=steps)
        assert (bob.swarm.run.id, bob.swarm.steps) == (ann.swarm.run.id, steps)
        with pytest.raises(KeyboardInterrupt), bob.swarm:
            wait(bob)
        assert bob.swarm.outcome == Outcome(reason=OutcomeReason.INTERRUPTED)
        assert not bob.swarm.run.is_finished
        assert lock_holder(bob.directory) is None
        steps = bob.swarm.steps
    assert 0 < steps < 0.05 * PLAN
    ann.swarm.close(wait=False)


def wait_in_a_job(site: Site, result: Path) -> None:
    rank = start_rank()
    site.join(model=nn.parallel.DistributedDataParallel(network()), min_members=2)
    timeout = timedelta(seconds=GROUP_TIMEOUT_S)
    dist.distributed_c10d._set_pg_timeout(timeout)
    dist.distributed_c10d._get_default_store().set_timeout(timeout)
    site.train(PLAN // 2)
    assert site.swarm.mean(float(rank)) == pytest.approx(2.0)
    outcome = site.finish()
    assert (outcome.is_shared, outcome.is_final) == (True, True)
    dist.distributed_c10d._set_pg_timeout(timedelta(seconds=COME_S))  # Rank 0 stops its node.
    assert torch.equal(*gathered(site.weights))
    if rank == 0:
        torch.save(site.weights, result)
    finish_rank()


@real_nodes
@pytest.mark.long
def test_a_job_waits_for_longer_than_the_timeout_of_its_process_group(
    ann: Site, bob: Site, tmp_path: Path
) -> None:
    def hold_up_job() -> None:
        ann.wait_for_step(bob, ann.swarm.steps)
        time.sleep(GROUP_TIMEOUT_S + 2)  # This duration is the subject of the test.

    def script() -> None:
        ann.join(min_members=2)
        ann.train(PLAN // 4)
        hold_up_job()  # In `step`.
        ann.train(PLAN // 4)
        hold_up_job()
        assert ann.swarm.mean(5.0) == pytest.approx(2.0)
        ann.train(PLAN // 2)
        hold_up_job()
        ann.swarm.close()

    result = tmp_path / "weights.pt"
    run_job(wait_in_a_job, bob, result, beside=script)
    assert not missing_members(one_outcome(ann))
    assert torch.equal(torch.load(result), ann.weights)
