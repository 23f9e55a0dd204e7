"""A restart or a requeue costs a planned run time, and never its model."""

import math
import os
import re
import signal
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import psutil
import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor, nn

import p2pnode
from p2pnode import AlertCode, OutcomeReason
from p2pnode.errors import ErrorCode, P2PNodeError
from p2pnode.loop.link.planned import RESULT_REPEATED
from p2pnode.monitoring.client import ask
from p2pnode.status.holdup import GET_FINAL_MODEL, HoldupCause
from tests.p2pnode.loop.joining import wait_for_cause
from tests.support.commands import command
from tests.support.errors import raises
from tests.support.privacy import make_steps, private_loop
from tests.support.processes import ROOT
from tests.support.scripts import end_well, forked, invitation_of, kill_with_node
from tests.support.sites import (
    ALONE,
    INPUTS,
    LABELS,
    LOSS_MAX,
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

pytestmark = pytest.mark.long

PLAN = 100


def test_repeated_steps_never_reach_the_shared_model(
    ann: Site, bob: Site, capsys: Captured
) -> None:
    def script(site: Site) -> float:
        site.train(PLAN // 4)
        score = site.swarm.mean(1.0 if site is ann else 3.0)
        site.train(PLAN // 2)
        return score

    meet({ann: PLAN, bob: PLAN})
    at_once(partial(script, ann), partial(script, bob))
    bob.swarm.suspend()
    finishing = in_thread(partial(ann.finish, PLAN))

    bob.join(PLAN, min_members=2)
    assert bob.swarm.steps == 0
    for step in range(1, PLAN // 2):
        with torch.no_grad():
            next(bob.swarm.model.parameters()).add_(0.05)
        bob.swarm.step()
        if step == PLAN // 4:
            assert bob.swarm.mean(100.0) == 2.0
    at_once(partial(bob.finish, PLAN), finishing.result)

    outcome = one_outcome(ann, bob)
    assert [each.steps for each in outcome.members] == [PLAN, PLAN]
    assert ann.loss < LOSS_MAX
    stderr = capsys.readouterr().err
    assert stderr.count('resume_step="run"') == stderr.count(RESULT_REPEATED) == 1


def test_a_person_lets_the_run_go_on_and_the_member_returns_at_its_position(
    ann: Site, bob: Site, tmp_path: Path
) -> None:
    meet({ann: PLAN, bob: PLAN}, patience_s=0)
    at_once(partial(ann.train, 30), partial(bob.train, 30))
    bob.swarm.suspend()
    training = in_thread(partial(ann.train, 40))
    assert "p2pnode proceed" in wait_for_cause(ann, HoldupCause.SILENT)
    assert ann.swarm.steps < 40
    assert "bob" in command("proceed", "--data-dir", ann.directory).stderr
    training.result(COME_S)

    def find_dated_model() -> list[str]:
        alerts = [
            each for each in ann.swarm.status().alerts if each.code is AlertCode.MEMBER_ABSENT
        ]
        return re.findall(r"export --dated (\d+)", "".join(map(str, alerts)))

    wait_for(find_dated_model, "the alert")
    earlier = tmp_path / "earlier.safetensors"
    command("export", "--dated", *find_dated_model(), earlier, "--data-dir", ann.directory)
    assert load_file(earlier)

    bob.join(PLAN, min_members=2, resume_step="run")
    assert 40 < bob.swarm.steps <= 70
    missed = bob.swarm.steps - 30
    at_once(partial(ann.finish, PLAN), partial(bob.finish, PLAN))
    _, of_bob = one_outcome(ann, bob).members
    assert of_bob.is_partial
    assert PLAN - missed - 20 < of_bob.steps <= PLAN - missed


def test_a_member_that_missed_the_end_gets_the_model_from_one_that_serves_it(
    ann: Site, bob: Site, monkeypatch: pytest.MonkeyPatch, capsys: Captured
) -> None:
    meet({ann: PLAN, bob: PLAN}, run="main")
    at_once(partial(ann.train, 50), partial(bob.train, 50))
    bob.swarm.suspend()
    finishing = in_thread(partial(ann.finish, PLAN))
    wait_for_cause(ann, HoldupCause.SILENT)
    ask(ann.directory, {"do": "proceed"})
    digest = finishing.result(COME_S).digest
    assert "ended without bob" in capsys.readouterr().err

    late = Site(bob.directory)
    joining = in_thread(partial(late.join, PLAN, run="main", min_members=2, resume_step="run"))
    stderr: list[str] = []
    wait_for(
        lambda: stderr.append(capsys.readouterr().err) or GET_FINAL_MODEL in "".join(stderr),
        "the advice",
    )
    monkeypatch.setenv("P2PNODE_SERVE", "true")
    serving = in_thread(partial(ann.join, PLAN, run="main"))
    joining.result(COME_S)
    assert late.swarm.steps == PLAN
    assert late.swarm.close().digest == digest
    assert "chosen as best may be wrong" in capsys.readouterr().err
    ask(ann.directory, {"do": "stop"})
    serving.result(COME_S)
    assert ann.swarm.close().digest == digest


def test_a_finished_run_gives_its_model_and_takes_no_step(ann: Site) -> None:
    def with_norm() -> nn.Module:
        return nn.Sequential(nn.BatchNorm1d(INPUTS.shape[1]), network())

    ann.join(20, with_norm(), run="main")
    first = ann.finish(20)
    final = ann.swarm.model.state_dict()
    saved = sorted((ann.swarm.run.directory / "checkpoints").iterdir())

    for is_archived in (False, True):
        ann.join(20, with_norm(), run="main", resume_step=20 * is_archived)
        assert (ann.swarm.steps, ann.swarm.run.is_archived) == (20, is_archived)
        with raises(ErrorCode.RUN_FINISHED):
            ann.swarm.step()
        assert ann.swarm.close() == first
        torch.testing.assert_close(ann.swarm.model.state_dict(), final, rtol=0, atol=0)
        assert set((ann.swarm.run.directory / "checkpoints").iterdir()) <= set(saved)
        ann.join(20, run="next")
        ann.swarm.close()


def test_a_restart_that_does_not_fit_the_run_is_refused(ann: Site) -> None:
    with raises(ErrorCode.NO_RUN_TO_RESUME, "resume_step"):
        ann.join(PLAN, resume_step=10)
    ann.join(PLAN)
    ann.train(10)
    ann.swarm.suspend()
    with raises(ErrorCode.CONFLICTING_SETTINGS, "steps"):
        ann.join(PLAN - 10, resume_step=10)
    ann.join(PLAN, resume_step="run")
    assert ann.swarm.steps == 10
    digest = ann.finish(PLAN).digest
    ann.join(PLAN, resume_step=PLAN)  # Although the run has no name.
    assert ann.swarm.close().digest == digest


@real_nodes
def test_close_raises_if_the_node_has_died_and_saves_the_local_weights(ann: Site) -> None:
    ann.join(10)
    ann.train(10)
    node = psutil.Process(ann.swarm.status().pid)
    node.kill()
    with pytest.raises(P2PNodeError) as raised:
        ann.swarm.close()
    assert raised.value.code is ErrorCode.NO_FINAL_MODEL
    assert ann.swarm.close().reason is OutcomeReason.INTERRUPTED
    assert not ann.swarm.run.is_finished
    saved = load_file(ann.swarm.run.directory / "local.safetensors")
    torch.testing.assert_close(saved, dict(ann.swarm.model.state_dict()))


@pytest.mark.filterwarnings("ignore:Secure RNG", "ignore:Full backward hook")
def test_a_replay_that_the_privacy_budget_cannot_cover_is_refused(ann: Site) -> None:
    def start(epsilon: float, **options: Any) -> tuple[Any, p2pnode.Swarm]:
        loop = private_loop()
        return loop, ann.join(PLAN, loop[1], config={"private": {"epsilon": epsilon}}, **options)

    loop, swarm = start(100)
    make_steps(loop, PLAN - 10, swarm.step)
    swarm.suspend()
    assert swarm.outcome is not None
    assert swarm.outcome.epsilon is not None
    enough = 1.15 * swarm.outcome.epsilon
    with raises(ErrorCode.CONFLICTING_SETTINGS, "resume_step"):
        start(enough)
    _, swarm = start(enough, resume_step="run")
    assert swarm.steps == PLAN - 10
    swarm.suspend()


# The guide's script

EPOCHS = 5
BEST_EPOCH = 2
EPOCH_STEPS = 20


def run_the_guides_script(directory: Path, invitation: str, dies: bool) -> None:
    guide = (ROOT / "docs/how-to/runs.md").read_text("utf-8")
    [script] = re.findall(r"```python\n(first_epoch = 0.*?)```", guide, re.DOTALL)
    directory.mkdir(exist_ok=True)
    os.chdir(directory)
    os.environ["P2PNODE_DATA_DIR"] = str(directory / "node")
    model = network()
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.8)

    def train_step(model: nn.Module, batch: Tensor) -> Tensor:
        if dies and scheduler.last_epoch > BEST_EPOCH:
            kill_with_node()
        loss = nn.functional.cross_entropy(model(INPUTS[batch]), LABELS[batch])
        loss.backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        optimizer.zero_grad()
        return loss

    class P2pnode:
        join = partial(p2pnode.join, config=ALONE, invitation=invitation or None)

    names = {
        "p2pnode": P2pnode,
        "model": model,
        "optimizer": optimizer,
        "scheduler": scheduler,
        "epochs": EPOCHS,
        "sites": 2,
        "loader": list(torch.randint(len(INPUTS), (EPOCH_STEPS, 32))),
        "validation_set": INPUTS,
        "train_step": train_step,
        "validate": lambda model: -abs(scheduler.last_epoch - BEST_EPOCH),
    }
    exec(script, {"math": math, "os": os, "torch": torch, **names})


def test_the_guides_script_saves_the_same_files_after_a_kill_and_a_requeue(tmp_path: Path) -> None:
    def start(name: str, invitation: str = "", *, dies: bool = False) -> Any:
        arguments = (tmp_path / name, invitation, dies)
        return forked(run_the_guides_script, *arguments, output=tmp_path / f"{name}.out")

    def read_files(name: str) -> Iterator[dict[str, Tensor]]:
        return (torch.load(tmp_path / name / file) for file in ("best.pt", "final.pt"))

    with start("ann") as job:
        invitation = invitation_of(tmp_path / "ann/node", job)
        with start("bob", invitation, dies=True) as [victim]:
            victim.join(2 * COME_S)
            assert victim.exitcode == -signal.SIGKILL
        with start("bob", invitation) as again:
            end_well([*job, *again])
    best, final = read_files("ann")
    assert not all(torch.equal(best[name], final[name]) for name in best)
    torch.testing.assert_close([*read_files("bob")], [best, final], rtol=0, atol=0)

    with start("bob", invitation) as requeued:
        end_well(requeued)
    torch.testing.assert_close([*read_files("bob")], [best, final], rtol=0, atol=0)
