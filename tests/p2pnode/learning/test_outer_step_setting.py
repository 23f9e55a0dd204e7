"""The setting `outer_step` reaches the learner of a node and of a simulation."""

from pathlib import Path
from typing import Any

import pytest

from p2pnode import Config
from p2pnode.errors import ErrorCode
from p2pnode.ipc.messages import TrainerSettings
from p2pnode.learning.sparse.learner import SparseLearner
from p2pnode.protocols.sparse.model import Portion
from p2pnode.protocols.sparse.outer_step import OuterStep
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.tasks.runner.session import TaskSession
from tests.fuzzer.checked import CheckedSimulation
from tests.support.errors import raises


@pytest.mark.parametrize("outer_step", ["auto", "average"])
def test_reaches_the_learner_of_a_node(outer_step: str, tmp_path: Path) -> None:
    settings = TrainerSettings(
        "digits", mode="sparse", swarm=bytes(16), author=bytes(32), outer_step=outer_step
    )
    (tmp_path / "blobs").mkdir()
    learner = TaskSession(settings, tmp_path / "blobs").learner
    assert isinstance(learner, SparseLearner)
    assert learner.outer_step.only_averages == (outer_step == "average")


@pytest.mark.slow
@pytest.mark.parametrize("outer_step", ["auto", "average"])
def test_simulated_members_that_average_have_no_momentum(
    outer_step: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    leads = []
    choose = OuterStep.choose

    def record(*arguments: Any, **keywords: Any) -> Portion:
        portion = choose(*arguments, **keywords)
        leads.append(portion.lead)
        return portion

    monkeypatch.setattr(OuterStep, "choose", record)
    CheckedSimulation(Scenario(nodes=3, seconds=4, start_s=0.1, outer_step=outer_step)).run()
    assert any(leads) == (outer_step == "auto")


@pytest.mark.parametrize("mode", ["models", "modest", "scalars"])
def test_is_rejected_in_other_modes(mode: str) -> None:
    with raises(ErrorCode.UNUSED_SETTING, "sparse.outer_step"):
        Config(mode=mode, outer_step="average")
    with raises(ErrorCode.CONFLICTING_SETTINGS, "outer_step"):
        Scenario(mode=mode, outer_step="average")
