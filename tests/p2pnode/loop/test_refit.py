"""Unchanged scripts with disjoint classes end with a last layer that fits all their data."""

import copy
import io
import math
import time
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.nn.functional import binary_cross_entropy_with_logits, cross_entropy
from torch.utils.data import DataLoader, TensorDataset

import p2pnode
from p2pnode import ConfigError
from p2pnode.learning.refit.refitter import Refitter
from p2pnode.learning.sparse.keeper import Keeper
from p2pnode.protocols.api.refit import LAYER_VALUES_MAX, RefitObstacle, RefitOutcome
from p2pnode.protocols.refit.results import Results
from p2pnode.status.refit import describe_refit
from p2pnode.tasks.digits import digits
from tests.virtual.lab import current, run_lab

pytestmark = pytest.mark.realtime

EPOCHS = 2
BATCH = 32
EPOCH_STEPS = 20
GOOD_ACCURACY = 0.8  # The rate is so low that the trained layer stays below `POOR_ACCURACY`.
POOR_ACCURACY = 0.65


def plain_model():
    return nn.Sequential(nn.Linear(64, 48), nn.ReLU(), nn.Linear(48, 10))


def plain_loss(model, images, labels):
    return cross_entropy(model(images), labels)


@dataclass(frozen=True)
class Script:
    """Members 0 and 1 have the even and the odd digits, and further members repeat that."""

    model: Any = plain_model
    loss: Any = plain_loss
    rate: float = 0.002
    arguments: dict = field(default_factory=dict)
    configs: dict = field(default_factory=dict)  # By member.
    members: int = 2
    groups: int = 2
    ended_epochs: list = field(default_factory=list)  # Of all members.
    epochs: int = EPOCHS
    uses_epochs: bool = True
    tells_loss: bool = False
    after_epoch: Any = lambda model: None

    def __call__(self, machine):
        images, labels = digits(p2pnode.Shard(0, 1, 0)).train_data
        rows = (labels % self.groups == machine.index % self.groups).nonzero()[
            : BATCH * EPOCH_STEPS, 0
        ]
        generator = torch.Generator().manual_seed(machine.index)
        data = TensorDataset(images[rows], labels[rows])
        loader = DataLoader(data, BATCH, shuffle=True, generator=generator)
        torch.manual_seed(0)
        model = self.model()
        optimizer = torch.optim.SGD(model.parameters(), self.rate)
        arguments = {"steps": self.epochs * len(loader), "min_members": self.members, "run": "a"}
        arguments |= machine.join_arguments | self.arguments
        arguments["config"] |= self.configs.get(machine.index, {})
        copies = []
        with p2pnode.join(model, **arguments) as swarm:
            if self.tells_loss:
                swarm.refit_with(DataLoader(data, BATCH), lambda batch: self.loss(model, *batch))
            for _ in range(0 if swarm.run.is_finished else self.epochs):
                for batch in swarm.epoch(loader) if self.uses_epochs else loader:
                    optimizer.zero_grad()
                    loss = self.loss(model, *batch)
                    loss.backward()
                    optimizer.step()
                    time.sleep(0.02)
                    swarm.step(loss)
                copies.append(copy.deepcopy(model))
                self.ended_epochs.append(machine.index)
                self.after_epoch(model)
            status = swarm.status() if copies else None
        return Ending(model, copies, status, swarm.run)

    def run(self, directory, story=None):
        async def scenario(lab):
            await lab.start(self, members=self.members)
            if story is not None:
                await story(lab)
            await lab.finish()

        lab = run_lab(scenario, directory)
        assert not lab.errors
        starts = [machine.latest for machine in lab.machines if not machine.latest.is_killed]
        for start in starts:
            if start.error is not None:
                raise start.error
            start.result.printed = "\n".join(start.printed)
        return [start.result for start in starts]


@dataclass
class Ending:
    model: nn.Module
    copies: list
    status: Any
    run: Any
    printed: str = ""

    @property
    def refit(self):
        return self.status.ledger.refit


def accuracy(model):
    images, labels = digits(p2pnode.Shard(0, 1, 0)).test_data
    with torch.no_grad():
        logits = model.eval()(images)
    if logits.shape[1] == 1:
        return ((logits[:, 0] > 0) == labels % 2).float().mean().item()
    return (logits.argmax(1) == labels).float().mean().item()


def contents(model):
    return tuple(value.float().numpy().tobytes() for value in model.state_dict().values())


def assert_one_good_model(models):
    assert len({contents(model) for model in models}) == 1
    assert accuracy(models[0]) > GOOD_ACCURACY


def test_each_epoch_the_end_the_export_and_a_second_start_have_the_layer(tmp_path):
    async def start_again(lab):
        await lab.finish()
        endings.extend(machine.latest.result for machine in lab.machines)
        lab.machines[1].start()

    endings = []
    _, again = Script().run(tmp_path, start_again)
    for models in zip(*(ending.copies for ending in endings), strict=True):
        assert_one_good_model(models)
    exported = plain_model()
    endings[0].run.export(tmp_path / "out.safetensors")
    exported.load_state_dict(load_file(tmp_path / "out.safetensors"))
    assert_one_good_model([exported, again.model, *(ending.model for ending in endings)])
    assert "refit by 2 members" in describe_refit(endings[0].refit)


def test_a_loop_without_epochs_ends_with_it(tmp_path):
    endings = Script(uses_epochs=False).run(tmp_path)
    assert_one_good_model([ending.model for ending in endings])


def test_an_open_ended_loop_gets_it_from_time_to_time(tmp_path):
    endings = Script(arguments={"steps": math.inf}, epochs=40, rate=0.0005).run(tmp_path)
    for ending in endings:
        assert min(map(accuracy, [*ending.copies[-10:], ending.model])) > GOOD_ACCURACY


@pytest.mark.parametrize("setting", ["refit", "sparse.check_labels"])
def test_a_setting_turns_it_off(tmp_path, setting):
    ann, bob = Script(configs={1: {setting: False}}).run(tmp_path)
    assert contents(ann.model) == contents(bob.model)
    assert accuracy(ann.model) < POOR_ACCURACY
    assert ann.refit.report.outcome is RefitOutcome.LACKS_MEMBERS
    assert bob.refit.obstacle is RefitObstacle.OFF


def test_no_layer_is_fitted_at_the_cost_of_a_member_that_sends_no_sums(tmp_path):
    endings = Script(members=3, configs={2: {"refit": False}}, epochs=8).run(tmp_path)
    assert any("the last layer stays as trained" in ending.printed for ending in endings)
    assert len({contents(ending.model) for ending in endings}) == 1
    assert not any(ending.refit.is_used for ending in endings)
    assert "and got only 2" in describe_refit(endings[2].refit)


def test_training_does_not_continue_from_the_layer_if_the_script_changes_other_weights(tmp_path):
    @torch.no_grad()
    def prune(model):
        model[0].weight[0] = 0

    heads = []

    def loss(model, images, labels):
        if model.training:
            heads.append(model[2].weight.norm().item())
        return plain_loss(model, images, labels)

    [ann, _] = Script(loss=loss, after_epoch=prune, epochs=3).run(tmp_path)
    assert max(heads) < 1.1 * heads[0] < 0.7 * ann.copies[0][2].weight.norm()


class InPlace(nn.Module):
    """It changes its inputs, counts its calls, and declares its last layer first."""

    def __init__(self):
        super().__init__()
        self.head = nn.Linear(48, 10, bias=False)
        self.body = nn.Sequential(nn.Linear(64, 48), nn.ReLU(), nn.Dropout(0.3))
        self.calls = 0

    def forward(self, images):
        self.calls += 1
        return self.head(self.body(images.neg_()))


def with_norm():
    return nn.Sequential(nn.Linear(64, 48), nn.BatchNorm1d(48), nn.ReLU(), nn.Linear(48, 10))


def wide_model():
    """Its last layer, and the sums for that, need several frames."""
    return nn.Sequential(nn.Linear(64, 4096), nn.ReLU(), nn.Linear(4096, 10))


def with_autocast(model, images, labels):
    with torch.autocast("cpu", torch.bfloat16):
        return plain_loss(model, images, labels)


FORMS = {
    "wide": Script(model=wide_model),
    "smoothing": Script(loss=lambda model, x, y: cross_entropy(model(x), y, label_smoothing=0.1)),
    "class weights": Script(
        loss=lambda model, x, y: cross_entropy(model(x), y, torch.linspace(1, 2, 10))
    ),
    "one logit": Script(
        model=lambda: nn.Sequential(nn.Linear(64, 48), nn.ReLU(), nn.Linear(48, 1)),
        loss=lambda model, x, y: binary_cross_entropy_with_logits(model(x)[:, 0], y.float() % 2),
    ),
    "linear": Script(model=partial(nn.Linear, 64, 10)),
    "BatchNorm": Script(model=with_norm, epochs=4, rate=0.001),
    "autocast": Script(loss=with_autocast),
    "inner module": Script(
        model=lambda: nn.Sequential(plain_model()),
        loss=lambda model, x, y: cross_entropy(model[0](x), y),
    ),
    "shared gradients": Script(arguments={"share_gradients": True, "samples": 640}),
}


@pytest.mark.parametrize("name", FORMS)
def test_works_in_other_forms(tmp_path, name):
    endings = FORMS[name].run(tmp_path)
    assert [ending.refit.is_used for ending in endings] == [True, True]
    assert_one_good_model([ending.model for ending in endings])


def test_leaves_no_trace_in_a_model_with_state(tmp_path):
    endings = Script(model=InPlace).run(tmp_path)
    assert endings[0].model.calls == EPOCHS * EPOCH_STEPS
    assert all(layer.training for layer in endings[0].model.modules())
    assert len({contents(ending.model) for ending in endings}) == 1
    images, labels = digits(p2pnode.Shard(0, 1, 0)).test_data
    predictions = endings[0].model.eval()(images.clone()).argmax(1)
    assert (predictions == labels).float().mean() > GOOD_ACCURACY


@pytest.mark.filterwarnings("ignore:.*torch.jit.script.*")
def test_the_model_can_be_scripted_and_pickled_while_batches_are_kept(tmp_path):
    def use(model):
        torch.save(model, file := io.BytesIO())
        assert b"p2pnode" not in file.getvalue()
        if hasattr(torch.jit, "script"):  # The latest torch has removed it.
            torch.jit.script(model)

    endings = Script(uses_epochs=False, after_epoch=use).run(tmp_path)
    assert_one_good_model([ending.model for ending in endings])


def tied_model():
    layers = [nn.Linear(64, 10), nn.Linear(10, 10), nn.ReLU(), nn.Linear(10, 10)]
    layers[3].weight = layers[1].weight
    return nn.Sequential(*layers)


def with_sample_weights(model, images, labels):
    return (cross_entropy(model(images), labels, reduction="none") * images[:, 20].exp()).mean()


def in_two_calls(model, images, labels):
    return cross_entropy(model[2](model[:2](images)), labels)


REFUSED = {
    "tied": (Script(model=tied_model), RefitObstacle.NO_LAYER),
    "local": (Script(arguments={"share": ["0.weight", "0.bias"]}), RefitObstacle.NO_LAYER),
    "sample weights": (Script(loss=with_sample_weights), RefitObstacle.OTHER_LOSS),
    "two calls": (Script(loss=in_two_calls), RefitObstacle.NO_INPUTS),
}


@pytest.mark.parametrize("name", REFUSED)
def test_keeps_the_trained_layer_and_says_why(tmp_path, name):
    script, obstacle = REFUSED[name]
    for ending in script.run(tmp_path):
        assert (ending.refit.obstacle, ending.refit.report) == (obstacle, None)
        assert accuracy(ending.model) < POOR_ACCURACY


def test_a_note_names_the_call_that_such_a_script_needs(tmp_path):
    (tmp_path / "without").mkdir()
    [ann, _] = Script(loss=in_two_calls, epochs=8).run(tmp_path / "without")
    assert "swarm.refit_with(" in ann.printed
    endings = Script(loss=in_two_calls, tells_loss=True).run(tmp_path)
    assert_one_good_model([ending.model for ending in endings])
    assert "refit" not in endings[0].printed


def test_refit_with_refuses_batches_that_it_could_read_only_once(tmp_path):
    def script(machine):
        with p2pnode.join(plain_model(), steps=1, **machine.join_arguments) as swarm:
            swarm.refit_with(iter([]), plain_loss)

    async def scenario(lab):
        await lab.start(script, members=1)
        await lab.finish()

    assert isinstance(run_lab(scenario, tmp_path).machines[0].latest.error, ConfigError)


@pytest.mark.parametrize("uses_epochs", [True, False])
def test_the_others_end_with_one_model_if_the_leader_dies(tmp_path, monkeypatch, uses_epochs):
    leaders = []
    solve = Refitter._solve

    def watch(refitter, job):
        leaders.append(current.get().machine)
        return solve(refitter, job)

    async def kill_leader(lab):
        for machine in lab.machines:
            machine.uplink.latency_s = 0.1
        await lab.until(lambda: len(leaders) >= 3)
        leaders[-1].kill()

    monkeypatch.setattr(Refitter, "_solve", watch)
    arguments = {"min_members": 3, "patience_s": 5}
    script = Script(members=4, arguments=arguments, uses_epochs=uses_epochs, epochs=4, rate=0.001)
    endings = script.run(tmp_path, kill_leader)
    assert len(endings) == 3
    assert len({contents(ending.model) for ending in endings}) == 1


def large_model():
    """Too large for the signed part of a result. The unused values cost the steps no time."""
    model = plain_model()
    model.unused = nn.Parameter(torch.randn(LAYER_VALUES_MAX))
    return model


def test_a_large_model_keeps_an_absent_members_classes_in_all_its_files(
    tmp_path,
):
    script = Script(model=large_model, members=3, groups=3, epochs=8, rate=0.04)
    script = replace(script, arguments={"min_members": 2, "patience_s": 3})
    first = []

    async def kill_one_and_start_all_again(lab):
        await lab.until(lambda: len(script.ended_epochs) >= 3 * 5)
        lab.machines[2].kill()
        await lab.finish()
        first.extend(machine.latest.result for machine in lab.machines[:2])
        for machine in lab.machines[:2]:
            machine.start()

    again = script.run(tmp_path, kill_one_and_start_all_again)
    exported = large_model()
    again[1].run.export(tmp_path / "out.safetensors")
    exported.load_state_dict(load_file(tmp_path / "out.safetensors"))
    assert_one_good_model([exported, *(each.model for each in first + again)])
    assert accuracy(first[0].copies[-2]) > GOOD_ACCURACY


@pytest.mark.long
def test_a_member_without_the_kept_model_gets_it_over_a_link_that_outlasts_the_patience(
    tmp_path, monkeypatch
):
    script = Script(model=large_model, members=3, groups=3, epochs=8, rate=0.04)
    configs = {index: {"refit": False} for index in range(3)}
    script = replace(script, configs=configs, arguments={"min_members": 2, "patience_s": 15})
    keep = Keeper.keep
    keepers = []

    def keep_at_one_member(keeper, copy, *, is_from_refit):
        keepers.append(keeper)
        if keeper is keepers[0]:
            keep(keeper, copy, is_from_refit=is_from_refit)

    async def kill_one_and_slow_the_links(lab):
        await lab.until(lambda: len(script.ended_epochs) >= 3 * 5)
        lab.machines[2].kill()
        await lab.until(lambda: len(script.ended_epochs) >= 3 * 5 + 2 * 2)
        for machine in lab.machines:
            machine.uplink.bytes_per_s = 125_000
        await lab.finish(300)

    monkeypatch.setattr(Keeper, "keep", keep_at_one_member)
    endings = script.run(tmp_path, kill_one_and_slow_the_links)
    assert len({contents(each.model) for each in endings}) == 1
    assert all("has seen all members' data" in each.printed for each in endings)


@pytest.mark.long
def test_a_member_that_is_killed_while_it_offers_a_large_model_ends_with_the_others(
    tmp_path, monkeypatch
):
    script = Script(model=large_model, members=3, groups=3, epochs=8, rate=0.04)
    script = replace(script, arguments={"min_members": 2, "patience_s": 15})
    offer = Results.offer
    offers = []

    def watch(results, result, now):
        if result.attachment and results._context.model.pace.have_all_stopped:
            offers.append(result)
        offer(results, result, now)

    async def kill_one_and_restart_another(lab):
        await lab.until(lambda: len(script.ended_epochs) >= 3 * 5)
        lab.machines[2].kill()
        await lab.until(lambda: offers)
        lab.machines[1].kill()
        lab.machines[1].start()
        await lab.finish(300)

    monkeypatch.setattr(Results, "offer", watch)
    endings = script.run(tmp_path, kill_one_and_restart_another)
    assert_one_good_model([each.model for each in endings])


@pytest.mark.parametrize("uses_epochs", [True, False], ids=["epochs", "plain"])
def test_the_final_model_has_the_classes_of_a_member_that_never_returns(tmp_path, uses_epochs):
    arguments = {"min_members": 2, "patience_s": 3}
    script = Script(members=3, groups=3, epochs=16, uses_epochs=uses_epochs, rate=0.02)
    script = replace(script, arguments=arguments)

    endings = script.run(tmp_path, kill_last_after(script, 11))
    assert_one_good_model([each.model for each in endings])
    assert all("has seen all members' data" in each.printed for each in endings)


def kill_last_after(script, epochs):
    async def story(lab):
        await lab.until(lambda: len(script.ended_epochs) >= script.members * epochs)
        lab.machines[-1].kill()

    return story


@pytest.mark.parametrize(
    ("members", "uses_epochs"), [(3, True), (3, False), (2, False)], ids=["epochs", "plain", "pair"]
)
def test_a_departure_before_batch_norm_is_frozen_loses_no_classes(tmp_path, members, uses_epochs):
    def model():
        norm = nn.Unflatten(1, (24, 2)), nn.BatchNorm1d(24), nn.Flatten()
        return nn.Sequential(nn.Linear(64, 48), *norm, nn.ReLU(), nn.Linear(48, 10))

    script = Script(model=model, members=members, groups=members, uses_epochs=uses_epochs)
    script = replace(script, epochs=32, arguments={"min_members": members - 1, "patience_s": 3})
    endings = script.run(tmp_path, kill_last_after(script, 11))
    assert_one_good_model([each.model for each in endings])


def test_a_regression_gains_from_the_steps_after_an_early_departure(tmp_path, monkeypatch):
    def squared_error(model, images, labels):
        return nn.functional.mse_loss(model(images), images[:, :10] + (labels[:, None] % 3) / 4)

    def final_loss(directory):
        script = Script(loss=squared_error, members=3, groups=3, epochs=16, uses_epochs=False)
        script = replace(script, rate=0.02, arguments={"min_members": 2, "patience_s": 3})
        directory.mkdir()
        endings = script.run(directory, kill_last_after(script, 5))
        assert len({contents(each.model) for each in endings}) == 1
        assert all("has seen all members' data" in each.printed for each in endings)
        return squared_error(endings[0].model, *digits(p2pnode.Shard(0, 1, 0)).test_data).item()

    blended = final_loss(tmp_path / "blended")
    monkeypatch.setattr(Keeper, "_is_blended", False)
    assert blended < 0.9 * final_loss(tmp_path / "stopped")
