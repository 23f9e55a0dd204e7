"""People stop their scripts, change something, and start again. They follow the hints."""

import math
import re
import shlex
import shutil
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from p2pnode import ConfigError, ErrorCode, RunKind
from p2pnode.learning.sparse.authors import Authors
from p2pnode.monitoring.client import ask
from p2pnode.status.holdup import HoldupCause
from p2pnode.storage.directory import BUDGET_FILE
from tests.p2pnode.integrations.frameworks import (
    Classifier,
    as_rows,
    needs_frameworks,
    training_arguments,
)
from tests.p2pnode.loop.joining import is_choosing, wait_for_cause
from tests.support.commands import command
from tests.support.errors import raises
from tests.support.privacy import make_steps, private_loop
from tests.support.processes import ROOT
from tests.support.scripts import invitation_of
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
    weights_of,
)
from tests.support.threads import in_thread
from tests.support.waiting import COME_S, wait_for
from tests.virtual.inline import InlineLab

pytestmark = [
    pytest.mark.long,
    pytest.mark.filterwarnings("ignore:Secure RNG", "ignore:Full backward hook"),
]

PLAN = 100
EPOCHS = 5
STOP = 40  # After two epochs.
Kill = Callable[..., None]


@pytest.fixture
def kill(lab: InlineLab) -> Kill:
    def kill(*sites: Site) -> None:
        """Leave only the files that the nodes have written so far."""
        for site in sites:
            shutil.copytree(
                site.directory,
                site.directory.with_suffix(".disk"),
                ignore=shutil.ignore_patterns("*.sock"),
            )
            lab.crash(site.directory)
        time.sleep(5)
        for site in sites:
            site.swarm.__exit__(SystemExit, SystemExit(), None)
            shutil.rmtree(site.directory)
            site.directory.with_suffix(".disk").rename(site.directory)

    return kill


def train(site: Site, until: int = EPOCHS, *, epoch_steps: int = PLAN // EPOCHS) -> None:
    swarm = site.swarm
    for epoch in range(swarm.steps // epoch_steps, until):
        for _ in swarm.epoch(range(swarm.steps, (epoch + 1) * epoch_steps)):
            site.train(1)
        assert swarm.mean(float(epoch)) == epoch


def finish(site: Site, plan: int = PLAN) -> None:
    train(site, epoch_steps=plan // EPOCHS)
    site.swarm.close()


def everywhere(script: Callable[[Site], object], *sites: Site) -> None:
    at_once(*(partial(script, site) for site in sites))


def begin(*sites: Site, **options: Any) -> None:
    meet(dict.fromkeys(sites, PLAN), **options)
    everywhere(partial(train, until=2), *sites)


def shared_weights(site: Site) -> torch.Tensor:
    """A script that resumes trains on without the fitted layer, which only these have."""
    with site.swarm.shared():
        return site.weights


def end_well(*sites: Site) -> None:
    everywhere(finish, *sites)
    one_outcome(*sites)
    assert sites[0].loss < LOSS_MAX


def run_hinted(subcommand: str, stderr: str, cwd: Path) -> None:
    words = shlex.split(re.findall(rf"`p2pnode ({subcommand} .*?)`", stderr)[0])
    assert command(*words, cwd=cwd).returncode == 0


def start_from_weights(weights: torch.Tensor, *sites: Site) -> None:
    """Follow `FROM_CHECKPOINT_HINT`."""

    def start(site: Site) -> None:
        model = network()
        nn.utils.vector_to_parameters(weights.clone(), model.parameters())
        site.join(PLAN, model, min_members=len(sites))
        assert torch.equal(site.weights, weights)

    everywhere(start, *sites)


# Starting over


@pytest.mark.parametrize("run", [None, "main"])
def test_all_correct_the_rate_and_start_over(
    ann: Site, bob: Site, run: str | None, capsys: Captured, tmp_path: Path
) -> None:
    ann.rate = bob.rate = 30.0
    begin(ann, bob, run=run)
    at_once(ann.swarm.suspend, bob.swarm.suspend)
    capsys.readouterr()

    ann.rate = bob.rate = 0.1
    first = in_thread(partial(bob.join, PLAN, run=run, min_members=2, timeout_s=None))
    time.sleep(45)
    ann.join(PLAN, run=run, min_members=2)
    first.result(COME_S)
    for site in (ann, bob):
        assert not site.swarm.is_resumed
        assert torch.equal(site.weights, weights_of(network()))
    end_well(ann, bob)
    stderr = capsys.readouterr().err
    assert "warning" not in stderr
    run_hinted("export", stderr, tmp_path)
    assert (
        load_file(tmp_path / "earlier.safetensors")["0.weight"].abs().max()
        > ann.weights.abs().max()
    )


def test_one_member_with_a_corrected_rate_is_warned_and_refused_until_all_start_over(
    ann: Site, bob: Site, capsys: Captured
) -> None:
    ann.rate = bob.rate = 3.0
    begin(ann, bob)
    ann.swarm.suspend()
    ann.rate = bob.rate = 0.1
    assert ann.join(PLAN, min_members=2).is_resumed
    assert "warning: this script starts at step 0" in capsys.readouterr().err
    with raises(ErrorCode.SETUP_MISMATCH):
        train(ann)
    bob.swarm.suspend()
    meet({ann: PLAN, bob: PLAN})
    end_well(ann, bob)


def test_all_start_over_after_a_refusal_that_was_the_starters_fault(ann: Site, bob: Site) -> None:
    ann.rate = 3.0
    meet({ann: 1000, bob: 1000})
    ann.train(18)
    with raises(ErrorCode.SETUP_MISMATCH):
        bob.train(30)
    ann.swarm.suspend()
    ann.rate = bob.rate
    meet({ann: PLAN, bob: PLAN})
    end_well(ann, bob)


def test_a_person_ends_the_wait_at_step_zero(ann: Site, bob: Site, kill: Kill) -> None:
    begin(ann, bob)
    reached = ann.weights
    kill(ann, bob)
    joining = in_thread(partial(ann.join, PLAN, min_members=2))
    wait_for(lambda: is_choosing(ann.directory), "the wait")
    command("proceed", "--data-dir", ann.directory)
    assert joining.result(COME_S).is_resumed
    assert torch.equal(shared_weights(ann), reached)


def test_a_new_identity_resets_nobody_but_another_name_does(ann: Site, bob: Site) -> None:
    begin(ann, bob)
    at_once(ann.swarm.suspend, bob.swarm.suspend)
    shutil.rmtree(bob.directory)
    meet({ann: PLAN, bob: PLAN})
    assert ann.swarm.is_resumed
    at_once(ann.swarm.suspend, bob.swarm.suspend)
    meet({ann: PLAN, bob: PLAN}, run="second")
    assert torch.equal(bob.weights, weights_of(network()))


def test_run_all_in_a_notebook_suspends_the_run(ann: Site, bob: Site, capsys: Captured) -> None:
    begin(ann, bob)
    bob.join(PLAN, min_members=2, resume_step="run")
    assert "warning: this new model continues" in capsys.readouterr().err
    end_well(ann, bob)
    assert not any(member.is_partial for member in ann.swarm.outcome.members)


@pytest.mark.parametrize("resume_step", [0, "run"])
def test_the_next_trial_is_new_if_all_have_given_up_the_last(
    ann: Site, bob: Site, resume_step: Any
) -> None:
    def script(site: Site) -> None:
        with suppress(TimeoutError), site.join(PLAN, min_members=2):
            train(site, 2)
            time.sleep(8 * (site is bob))
            raise TimeoutError("the trial is pruned")
        site.join(PLAN, min_members=2, resume_step=resume_step)
        assert torch.equal(site.weights, weights_of(network()))

    everywhere(script, ann, bob)


def test_an_evaluator_holds_up_no_epoch_and_follows_a_new_attempt(
    ann: Site, bob: Site, cat: Site
) -> None:
    meet({ann: PLAN, bob: PLAN, cat: 0})
    everywhere(partial(train, until=1), ann, bob)
    at_once(ann.swarm.suspend, bob.swarm.suspend)
    meet({ann: PLAN, bob: PLAN})
    assert not ann.swarm.is_resumed
    assert cat.join(0).run.id == ann.swarm.run.id


def test_a_leftover_checkpoint_is_refused_in_a_new_run(ann: Site, bob: Site) -> None:
    joining = in_thread(partial(ann.join, PLAN, min_members=2))
    with raises(ErrorCode.CONFLICTING_SETTINGS, "resume_step"):
        bob.join(PLAN, min_members=2, resume_step=STOP)
    bob.join(PLAN, min_members=2)
    joining.result(COME_S)
    end_well(ann, bob)


# Another plan


@pytest.mark.parametrize("resume_step", [0, "run"])
@pytest.mark.parametrize("plan", [PLAN // 4, 3 * PLAN])
def test_a_member_returns_with_another_plan_and_keeps_its_weight(
    ann: Site, bob: Site, kill: Kill, plan: int, resume_step: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    begin(ann, bob)
    kill(bob)
    with raises(ErrorCode.CONFLICTING_SETTINGS, "steps"):
        bob.join(plan, min_members=2, resume_step=STOP)
    stated = set()
    record_header = Authors.record_header

    def note_weight(authors: Authors, author: Any, header: Any, updates: float) -> None:
        stated.add(header.samples)
        record_header(authors, author, header, updates)

    monkeypatch.setattr(Authors, "record_header", note_weight)
    bob.join(plan, min_members=2, resume_step=resume_step)
    kill(bob)  # Its files now have step counts of both plans.
    bob.join(plan, min_members=2, resume_step=resume_step)
    assert bob.swarm.steps / plan == pytest.approx(0.4 if resume_step else 0, abs=0.05)
    entries = bob.swarm.status().ledger.own_steps
    at_once(partial(train, ann, 3), partial(train, bob, 3, epoch_steps=plan // EPOCHS))
    assert bob.swarm.status().ledger.own_steps > entries
    at_once(partial(finish, ann), partial(finish, bob, plan))
    assert [each.steps for each in one_outcome(ann, bob).members] == [PLAN, plan]
    assert len(stated) == 1


def test_another_plan_repeats_the_setup_check(ann: Site, bob: Site) -> None:
    begin(ann, bob)
    bob.swarm.suspend()
    bob.rate = 5.0
    bob.join(20 * PLAN, min_members=2, resume_step="run")
    with raises(ErrorCode.SETUP_MISMATCH):
        bob.train(30)


def test_a_plan_of_only_the_remaining_steps_is_refused(ann: Site, bob: Site, kill: Kill) -> None:
    begin(ann, bob)
    kill(bob)
    with raises(ErrorCode.CONFLICTING_SETTINGS, "steps"), bob.join(PLAN - STOP, min_members=2):
        train(bob)
    bob.join(PLAN, min_members=2, resume_step=STOP)
    end_well(ann, bob)


def test_a_loop_without_epochs_confirms_a_plan_that_looks_like_its_rest(ann: Site) -> None:
    ann.join(PLAN)
    ann.train(STOP)
    ann.join(PLAN - STOP, resume_step="run")
    with raises(ErrorCode.CONFLICTING_SETTINGS, "steps"):
        ann.train(1)
    ann.join(PLAN - STOP, resume_step="run")
    assert ann.finish(PLAN - STOP).is_final


def test_more_epochs_before_the_end_need_all_to_start_over(ann: Site, bob: Site) -> None:
    begin(ann, bob)
    bob.swarm.suspend()
    bob.join(2 * PLAN, min_members=2)
    with raises(ErrorCode.CONFLICTING_SETTINGS, "steps"), bob.swarm:
        train(bob)
    ann.swarm.suspend()
    meet({ann: 2 * PLAN, bob: 2 * PLAN})
    everywhere(partial(train, until=1), ann, bob)


def test_serving_needs_a_finished_run(ann: Site) -> None:
    with raises(ErrorCode.NO_RUN_TO_RESUME, "serve"):
        ann.join(PLAN, config={"serve": True})
    ann.join(PLAN).suspend()


def test_more_epochs_after_the_end(ann: Site, bob: Site) -> None:
    meet({ann: STOP, bob: STOP}, run="main")
    everywhere(lambda site: site.finish(STOP), ann, bob)
    final = ann.weights
    with pytest.raises(ConfigError, match="continue_finished=True"):
        ann.join(PLAN, run="main", min_members=2, resume_step=STOP)
    meet({ann: PLAN, bob: PLAN}, run="main", resume_step=STOP, continue_finished=True)
    assert torch.equal(bob.weights, final)
    end_well(ann, bob)


def test_a_continued_run_starts_over_from_the_finished_model(ann: Site) -> None:
    ann.join(STOP)
    ann.finish(STOP)
    final = ann.weights
    for _ in range(2):
        ann.join(PLAN, continue_finished=True)
        assert torch.equal(ann.weights, final)
        train(ann, 2)
        ann.swarm.suspend()


# Another machine


def test_a_successor_follows_the_run_from_its_checkpoint(
    ann: Site, bob: Site, kill: Kill, capsys: Captured
) -> None:
    begin(ann, bob)
    kill(bob)
    shutil.rmtree(bob.directory)
    with raises(ErrorCode.NO_RUN_TO_RESUME):
        Site(bob.directory).join(PLAN, min_members=2, resume_step=STOP)
    assert bob.join(PLAN, min_members=2, resume_step=STOP).is_resumed
    ending = in_thread(partial(end_well, ann, bob))
    run_hinted("proceed", wait_for_cause(ann, HoldupCause.REPLACED), ann.directory)
    ending.result(COME_S)
    assert "may forget" not in capsys.readouterr().err


def test_a_machine_and_its_successor_are_one_member_of_the_quorum(
    ann: Site, bob: Site, cat: Site, kill: Kill, tmp_path: Path
) -> None:
    begin(ann, bob, cat, patience_s=3)
    kill(cat)
    successor = Site(tmp_path / "new", ann)
    options = {"min_members": 3, "patience_s": 3, "resume_step": STOP}
    joining = in_thread(partial(successor.join, PLAN, config={"name": "bob"}, **options))
    time.sleep(20)
    assert not joining.done()
    cat.join(PLAN, **options)
    joining.result(COME_S)


@pytest.mark.parametrize("has_record", [True, False])
def test_a_private_successor_must_account_for_its_steps(
    ann: Site, bob: Site, has_record: bool
) -> None:
    def start(resume_step: int, **private: Any) -> Any:
        loop = private_loop()
        bob.join(PLAN, loop[1], resume_step=resume_step, config={"private": private})
        return loop

    ann.join(0, nn.Linear(8, 2))
    make_steps(start(0, epsilon=8), STOP, bob.swarm.step)
    bob.swarm.suspend()
    spent = bob.swarm.outcome.epsilon
    record = (bob.directory / BUDGET_FILE).read_bytes()
    shutil.rmtree(bob.directory)
    with raises(ErrorCode.PRIVACY_CHANGED, "private"):
        start(STOP, epsilon=8)
    if has_record:
        bob.directory.mkdir(mode=0o700, exist_ok=True)
        (bob.directory / BUDGET_FILE).write_bytes(record)
    start(STOP, epsilon=8, is_remaining=not has_record)
    bob.swarm.suspend()
    assert bob.swarm.outcome.epsilon == (spent if has_record else 0)


# A kill of everybody


@pytest.mark.parametrize(
    ("members", "share"),
    [(2, None), (1, None), (2, ["1.0.weight", "1.0.bias"])],
    ids=["together", "alone", "local layers"],
)
def test_a_finished_epoch_survives_a_kill_of_all(
    ann: Site, bob: Site, kill: Kill, members: int, share: Any
) -> None:
    def start(site: Site, resume_step: int = 0) -> None:
        model = nn.Sequential(nn.BatchNorm1d(4), network())
        site.join(PLAN, model, min_members=members, resume_step=resume_step, share=share)

    sites = [ann, bob][:members]
    everywhere(start, *sites)
    everywhere(partial(train, until=2), *sites)
    weights = ann.weights
    variances = ann.swarm.model[0].running_var.clone()
    kill(*sites)
    everywhere(partial(start, resume_step=STOP), *sites)
    with ann.swarm.shared():
        assert torch.equal(ann.weights, weights)
        assert torch.equal(ann.swarm.model[0].running_var, variances)


@needs_frameworks
@pytest.mark.filterwarnings("ignore")
def test_a_callbacks_checkpoint_survives_a_kill_of_all(ann: Site, bob: Site, kill: Kill) -> None:
    from transformers import Trainer, TrainerCallback

    from p2pnode.integrations.transformers import SwarmCallback

    weights: dict[Site, list[torch.Tensor]] = {ann: [], bob: []}

    def script(site: Site, *, resumes: bool) -> None:
        class Stop(TrainerCallback):
            def on_train_begin(self, *args: Any, **kwargs: Any) -> None:
                site.swarm = ours.swarm
                if resumes:
                    self.on_save()

            def on_save(self, *args: Any, **kwargs: Any) -> None:
                weights[site].append(shared_weights(site))
                raise TimeoutError

        invitation = None if site is ann or resumes else invitation_of(ann.directory)
        ours = SwarmCallback(
            min_members=2, data_dir=site.directory, invitation=invitation, config=ALONE
        )
        settings = training_arguments(site.directory.with_suffix(".out"), save_strategy="epoch")
        rows = as_rows(torch.randn(160, 8), torch.arange(160) % 3)
        trainer = Trainer(Classifier(), settings, train_dataset=rows, callbacks=[ours, Stop()])
        with suppress(TimeoutError):
            trainer.train(resume_from_checkpoint=resumes)

    everywhere(partial(script, resumes=False), ann, bob)
    kill(ann, bob)
    everywhere(partial(script, resumes=True), ann, bob)
    assert all(torch.equal(saved, resumed) for saved, resumed in weights.values())


def test_short_epochs_write_updates_instead_of_checkpoints(
    ann: Site, bob: Site, kill: Kill, monkeypatch: pytest.MonkeyPatch
) -> None:
    def start(site: Site, resume_step: int = 0) -> None:
        model = nn.Sequential(nn.Linear(4, 4000), nn.ReLU(), nn.Linear(4000, 2))
        site.rate = 0.001
        site.join(PLAN, model, min_members=2, resume_step=resume_step)

    monkeypatch.setattr("p2pnode.node.persistence.ledger_writer.BATCH_BURST_BYTES", 1)
    everywhere(start, ann, bob)
    everywhere(partial(train, until=5, epoch_steps=2), ann, bob)  # Until updates have arrived.
    checkpoints = ann.swarm.status().checkpoint.number
    everywhere(partial(train, until=20, epoch_steps=2), ann, bob)
    assert ann.swarm.status().checkpoint.number == checkpoints
    weights = ann.weights
    kill(ann, bob)
    everywhere(partial(start, resume_step=STOP), ann, bob)
    assert torch.equal(shared_weights(bob), weights)


@pytest.mark.parametrize("keeps_weights", [False, True])
def test_a_checkpoint_far_beyond_all_ledgers_is_refused(
    ann: Site, bob: Site, kill: Kill, keeps_weights: bool
) -> None:
    def resume(site: Site) -> None:
        with raises(ErrorCode.CONFLICTING_SETTINGS, "resume_step"):
            site.join(PLAN, min_members=2, resume_step=2 * STOP)

    begin(ann, bob)
    weights = ann.weights + 0.01
    kill(ann, bob)
    everywhere(resume, ann, bob)
    if keeps_weights:
        start_from_weights(weights, ann, bob)
    else:
        meet({ann: PLAN, bob: PLAN}, resume_step=STOP)
    end_well(ann, bob)


# The best file


def test_a_mean_without_a_member_is_not_comparable(
    ann: Site, bob: Site, cat: Site, kill: Kill, capsys: Captured, tmp_path: Path
) -> None:
    begin(ann, bob, cat, min_members=2, patience_s=3)
    assert "not comparable" not in capsys.readouterr().err
    kill(cat)
    everywhere(partial(train, until=3), ann, bob)
    assert capsys.readouterr().err.count("this mean covers only 2 of 3") == 2
    cat.join(PLAN, min_members=2, resume_step=STOP)
    end_well(ann, bob, cat)
    stderr = capsys.readouterr().err
    assert stderr.count("chosen as best may be wrong") == 3
    run_hinted("export final.safetensors", stderr, tmp_path)
    torch.testing.assert_close(
        load_file(tmp_path / "final.safetensors"), dict(ann.swarm.model.state_dict())
    )


def test_the_last_mean_is_known_after_the_end(ann: Site, bob: Site, kill: Kill) -> None:
    meet({ann: PLAN, bob: PLAN})
    everywhere(train, ann, bob)
    kill(bob)
    closing = in_thread(ann.swarm.close)
    bob.join(PLAN, min_members=2, resume_step=80)
    finish(bob)
    assert closing.result(COME_S).digest == bob.swarm.outcome.digest


def run_guide(site: Site, scores: list[float]) -> None:
    """Run the guide's loop that keeps the best model. It fails when the scores run out."""
    guide = (ROOT / "docs/how-to/training-loops.md").read_text("utf-8")
    (loop,) = re.findall(r"```python\n(with p2pnode.join[^`]*best-score[^`]*)```", guide)

    def train_step(model: nn.Module, batch: int) -> None:
        model.zero_grad()
        site.batch_loss().backward()
        site.make_optimizer().step()

    def join(model: nn.Module, swarm: str, **options: Any) -> object:
        return site.join(model=model, **options)

    remaining = iter(scores)
    names = {
        "p2pnode": SimpleNamespace(join=join),
        "model": network(),
        "epochs": EPOCHS,
        "sites": 2,
        "loader": range(PLAN // EPOCHS),
        "validation_set": range(10),
        "train_step": train_step,
        "validate": lambda model: next(remaining),
    }
    with suppress(StopIteration):
        exec(
            loop.replace("best.pt", f"{site.directory}.pt"), {"math": math, "torch": torch, **names}
        )


def test_the_guides_loop_keeps_the_best_file_of_the_current_attempt(ann: Site, bob: Site) -> None:
    def best_of(site: Site) -> torch.Tensor:
        return torch.load(f"{site.directory}.pt")["0.weight"]

    everywhere(partial(run_guide, scores=[99.0]), ann, bob)
    abandoned = best_of(ann)
    scores = [1.0, 5.0, 4.0, 3.0, 2.0]
    unharmed = in_thread(partial(run_guide, ann, scores))
    run_guide(bob, scores[:3])
    run_guide(bob, scores)
    unharmed.result(COME_S)
    assert torch.equal(best_of(bob), best_of(ann))
    assert not torch.equal(best_of(ann), abandoned)


def test_a_guest_gets_the_quick_steps_of_a_starter_that_pauses(ann: Site, bob: Site) -> None:
    ann.join(math.inf)
    ann.train(500, step_s=0)
    bob.join(math.inf)
    assert bob.loss < LOSS_MAX


# A run's kind and its end


@pytest.mark.parametrize("steps", [PLAN, math.inf], ids=["planned", "open-ended"])
def test_a_member_that_leaves_early_does_not_cost_the_others_their_run(
    ann: Site, bob: Site, cat: Site, steps: float
) -> None:
    meet(dict.fromkeys((ann, bob, cat), steps), min_members=2)
    everywhere(lambda site: site.train(STOP), ann, bob, cat)
    cat.swarm.close(wait=False)
    everywhere(lambda site: site.train(STOP), ann, bob)
    everywhere(lambda site: site.swarm.suspend(), ann, bob)
    interrupted = ann.swarm.run.id
    options = {"min_members": 2, "resume_step": "run", "timeout_s": None}
    in_thread(partial(cat.join, steps, **options))
    time.sleep(5)
    first = in_thread(partial(ann.join, steps, **options))
    time.sleep(10)
    bob.join(steps, **options)
    first.result(COME_S)
    assert ann.swarm.run.id == bob.swarm.run.id == interrupted
    assert min(ann.swarm.steps, bob.swarm.steps) > 1.5 * STOP


def test_a_script_with_a_plan_does_not_end_an_open_ended_run(
    ann: Site, bob: Site, cat: Site
) -> None:
    """Ann is the member of examples/loops/always_on.py. The others are never online together."""
    ann.join(0, continue_finished=True)
    for _ in range(2):
        entries = ann.swarm.status().ledger.entries
        bob.join(math.inf, continue_finished=True)
        bob.train(PLAN)
        bob.swarm.close()
        assert ann.swarm.status().ledger.entries > entries
        for site in (cat, bob):
            with raises(ErrorCode.CONFLICTING_SETTINGS, "steps"):
                site.join(PLAN, continue_finished=True)
        ann.swarm.suspend()
        assert ann.join(0, continue_finished=True).run.kind is RunKind.OPEN_ENDED


def test_a_restart_does_not_accept_a_broken_sensor(
    ann: Site, bob: Site, cat: Site, kill: Kill
) -> None:
    def highest_loss(steps: int) -> float:
        losses = []
        for _ in range(steps // 10):
            for site in (ann, bob, cat):
                site.train(10, step_s=0.005)
            losses.append(ann.loss)
        return max(losses)

    meet(dict.fromkeys((ann, bob, cat), math.inf), min_members=3)
    highest_loss(300)
    cat.batch_loss = lambda: nn.functional.cross_entropy(cat.swarm.model(-30 * INPUTS), LABELS)
    before = highest_loss(300)
    drops = cat.swarm.status().strides.consecutive_drops
    kill(cat)
    cat.join(math.inf)
    assert highest_loss(400) < 1.5 * before
    assert cat.swarm.status().strides.consecutive_drops > drops > 5


def test_a_refused_script_is_checked_again_however_late_it_returns(ann: Site, bob: Site) -> None:
    ann.join(math.inf)
    ann.train(STOP)
    bob.rate = 30.0
    for resume_step in (0, 500):
        bob.join(math.inf, resume_step=resume_step)
        with raises(ErrorCode.SETUP_MISMATCH):
            bob.finish(resume_step + STOP)


@pytest.mark.parametrize("steps", [PLAN, math.inf], ids=["planned", "open-ended"])
def test_a_banned_script_ends_with_an_error(ann: Site, bob: Site, steps: float) -> None:
    meet(dict.fromkeys((ann, bob), steps))
    everywhere(lambda site: site.train(STOP), ann, bob)
    ask(ann.directory, {"do": "ban", "peer": bob.swarm.status().peer_id, "force": True})

    def go_on() -> None:
        with bob.swarm:
            bob.train(PLAN - STOP, step_s=2.0)

    def start_again() -> None:
        bob.join(steps, resume_step="run")

    for script in (go_on, start_again):
        with raises(ErrorCode.JOIN_REFUSED) as raised:
            script()
        assert "banned" in raised.value.headline
