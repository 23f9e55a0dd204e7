"""Members with BatchNorm and different data end with one model, including its buffers."""

import math
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from p2pnode import Swarm
from p2pnode.errors import ConfigError
from p2pnode.protocols.encoding.tensors import buffers_of
from tests.support.commands import command
from tests.support.ranks import finish_rank, gathered, run_job, start_rank
from tests.support.sites import (
    INPUTS,
    LABELS,
    PLAN,
    Captured,
    Site,
    at_once,
    one_outcome,
    real_nodes,
)

pytestmark = pytest.mark.long

JOB_PLAN = 3 * PLAN
OFFSETS = {"ann": 10.0, "bob": 12.0, "cat": 30.0}  # Of each member's last feature.


def network() -> Any:
    """Its first layer measures the inputs, whatever the weights are."""
    width = INPUTS.shape[1] + 1
    return nn.Sequential(
        nn.BatchNorm1d(width), nn.Linear(width, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Linear(16, 2)
    )


class Clinic(Site):
    rate = 0.05

    def join(self, steps: float = PLAN, model: nn.Module | None = None, **options: Any) -> Swarm:
        return super().join(steps, model or network(), **options)

    def batch_loss(self) -> Tensor:
        batch = torch.randint(len(INPUTS), (32,))
        feature = OFFSETS[self.name] + torch.randn(32, 1)
        outputs = self.swarm.model.train()(torch.cat([INPUTS[batch], feature], dim=1))
        return cross_entropy(outputs, LABELS[batch])

    @property
    def is_measuring(self) -> bool:
        layers = self.swarm.model.train().modules()
        return next(each for each in layers if isinstance(each, nn.BatchNorm1d)).training

    @property
    def statistics(self) -> Tensor:
        return torch.cat([value.flatten() for value in buffers_of(self.swarm.model).values()])

    @property
    def offset(self) -> float:
        return float(buffers_of(self.swarm.model)["0.running_mean"][-1])


@pytest.fixture
def pair(ann: Site, tmp_path: Path) -> tuple[Clinic, Clinic]:
    creator = Clinic(ann.directory)
    return creator, Clinic(tmp_path / "bob", creator)


def meet(clinics: tuple[Clinic, ...], steps: float = PLAN, **options: Any) -> None:
    at_once(*(partial(each.join, steps, min_members=2, **options) for each in clinics))


def test_statistics_are_frozen_halfway_survive_a_restart_and_reach_a_late_member(
    pair: tuple[Clinic, Clinic], tmp_path: Path, capsys: Captured
) -> None:
    first, second = pair
    plan = 5 * PLAN
    meet(pair, plan, run="study")
    capsys.readouterr()

    def train_and_suspend(clinic: Clinic) -> Tensor:
        clinic.train(int(0.4 * plan))
        assert clinic.is_measuring
        assert clinic.offset == pytest.approx(OFFSETS[clinic.name], abs=0.3)
        with clinic.swarm.shared():
            assert clinic.offset == pytest.approx(11, abs=0.3)
        clinic.train(int(0.35 * plan))
        assert not clinic.is_measuring
        clinic.swarm.mean(0.0)
        clinic.swarm.suspend()
        return clinic.statistics

    frozen, other = at_once(*(partial(train_and_suspend, each) for each in pair))
    assert torch.equal(frozen, other)
    meet(pair, plan, run="study", resume_step="run")
    assert not first.is_measuring
    late = Clinic(tmp_path / "cat", first)
    late.join(plan, run="study", resume_step="run")
    at_once(*(partial(each.finish, plan) for each in (first, second, late)))

    one_outcome(first, second, late)
    assert all(torch.equal(each.statistics, frozen) for each in (first, second, late))
    assert first.is_measuring, "after close, the model is an ordinary one"
    command("export", tmp_path / "model.safetensors", "--data-dir", first.directory, "--json")
    exported = load_file(tmp_path / "model.safetensors")
    torch.testing.assert_close(exported, dict(first.swarm.model.state_dict()), rtol=0, atol=0)
    assert "warning" not in capsys.readouterr().err


@pytest.mark.parametrize("plan", [10 * PLAN, math.inf])
def test_members_share_their_statistics_without_a_freeze(
    plan: float, pair: tuple[Clinic, Clinic]
) -> None:
    meet(pair, plan)

    def script(clinic: Clinic) -> None:
        clinic.train(2 * PLAN)
        assert clinic.is_measuring
        clinic.swarm.close()
        assert clinic.offset == pytest.approx(11, abs=0.3)

    at_once(*(partial(script, each) for each in pair))
    assert plan == math.inf or torch.equal(pair[0].statistics, pair[1].statistics)


def keeps_own_statistics(name: str) -> bool:
    return "running_" not in name


def test_members_may_keep_their_own_statistics(pair: tuple[Clinic, Clinic]) -> None:
    meet(pair, share=keeps_own_statistics)
    at_once(*(each.finish for each in pair))
    one_outcome(*pair)
    assert [each.offset for each in pair] == pytest.approx([10, 12], abs=0.3)


def test_members_must_agree_on_keeping_their_statistics(pair: tuple[Clinic, Clinic]) -> None:
    first, second = pair
    first.join(share=keeps_own_statistics)
    with pytest.raises(ConfigError, match="other running statistics"):
        second.join()
    first.swarm.close()


def test_statistics_in_evaluation_mode_come_from_the_creator_and_never_change(
    pair: tuple[Clinic, Clinic],
) -> None:
    models = [network().eval() for _ in pair]
    models[0][0].running_mean[-1] = 11.0  # As if it were pretrained.
    for model in models:
        model.train = lambda mode=True, model=model: model

    def script(clinic: Clinic, model: nn.Module) -> None:
        clinic.join(5 * PLAN, model, min_members=2)
        clinic.train(2 * PLAN)
        clinic.finish(2 * PLAN)

    at_once(*(partial(script, *each) for each in zip(pair, models, strict=True)))
    assert [each.offset for each in pair] == [11.0, 11.0]


def train_in_a_job(clinic: Clinic, result: Path) -> None:
    rank = start_rank()
    model = nn.parallel.DistributedDataParallel(network(), broadcast_buffers=False)
    clinic.join(JOB_PLAN, model, min_members=2)
    clinic.train(int(0.8 * JOB_PLAN))
    assert not clinic.is_measuring
    assert torch.equal(*gathered(clinic.statistics))
    clinic.finish(JOB_PLAN)
    assert clinic.is_measuring
    assert torch.equal(*gathered(clinic.statistics))
    if rank == 0:
        save_file({"statistics": clinic.statistics}, result)
    finish_rank()


@real_nodes
def test_all_ranks_of_a_job_freeze(pair: tuple[Clinic, Clinic], tmp_path: Path) -> None:
    first, second = pair

    def script() -> None:
        first.join(JOB_PLAN, min_members=2)
        first.train(JOB_PLAN)
        assert first.is_measuring, "after the last step, as for SWA"
        first.swarm.close()

    result = tmp_path / "statistics.safetensors"
    run_job(train_in_a_job, second, result, beside=script)
    assert first.offset == pytest.approx(11, abs=0.3)
    assert torch.equal(load_file(result)["statistics"], first.statistics)
