"""A loop that uses Opacus's `make_private`, together with a non-private loop."""

import math
import re
import time
from bisect import bisect
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

import p2pnode
from p2pnode.errors import ErrorCode
from p2pnode.ipc.messages import TrainerSettings
from p2pnode.learning.privacy.loop_budget import LoopBudget, find_step_counter
from p2pnode.protocols.api.jobs import PrivacySpent
from tests.support.errors import raises
from tests.support.privacy import make_steps, private_loop
from tests.support.sites import Captured, Site
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.long,
    pytest.mark.filterwarnings("ignore:Secure RNG", "ignore:Full backward hook"),
]


def epsilon_after(steps: int) -> float:
    engine, _, optimizer, loader = private_loop()
    engine.accountant.history = [(optimizer.noise_multiplier, loader.sample_rate, steps)]
    return engine.get_epsilon(1e-5)


def test_peers_receive_only_steps_within_the_privacy_budget(
    ann: Site, bob: Site, capsys: Captured
) -> None:
    (engine, model, optimizer, loader) = private_loop()
    first_secret_step = bisect(range(1000), 3.05, key=epsilon_after)
    lab_model = nn.Linear(8, 2)
    private = {"private": {"epsilon": 3}}
    with (
        ann.join(math.inf, lab_model) as lab,
        bob.join(math.inf, model, config=private) as clinic,
    ):
        assert 0 not in (torch.initial_seed(), loader.batch_sampler.generator.initial_seed())

        def epoch() -> None:
            for inputs, labels in loader:
                optimizer.zero_grad()
                (loss := nn.functional.cross_entropy(model(inputs), labels)).backward()
                optimizer.step()
                if engine.accountant.history[-1][-1] >= first_secret_step:
                    model._module.bias.data += 5  # as if it had learned a secret
                clinic.step(loss)
                lab.step()
                time.sleep(0.005)  # simulates the duration of a step

        first = lab_model.weight.detach().clone()
        wait_for(
            lambda: epoch() or clinic.status().privacy.state == "spent",
            "the end of the budget",
        )
        lab_model.weight.data += 0.01
        merges = clinic.status().merges
        wait_for(lambda: epoch() or clinic.status().merges > merges + 3, "the lab's work")
        assert not torch.allclose(lab_model.weight, first + 0.01, atol=0.01), (
            "the lab has learned from the clinic"
        )
        clinic.close()  # Its remainder must not include the steps beyond the budget.
        lab.close()
        assert lab_model.bias.abs().max() < 2
    assert "the privacy budget of epsilon 3 is spent" in capsys.readouterr().err
    later = private_loop()
    with bob.join(math.inf, later[1], config={"private": {"epsilon": 900}}) as again:
        assert again.status().privacy.epsilon == pytest.approx(
            engine.get_epsilon(1e-5), rel=0.01
        ), "all steps are kept"
        later[2].original_optimizer.step()
        wait_for(
            lambda: again.step() or again.status().privacy.epsilon == 1000,
            "the end of all promises",
        )
    assert "made a step without Opacus" in capsys.readouterr().err
    with raises(ErrorCode.PRIVACY_CHANGED):
        bob.join(math.inf, later[1])


def test_a_loop_whose_steps_cannot_be_counted_is_refused(ann: Site) -> None:
    with raises(ErrorCode.PRIVACY_UNSUPPORTED, "private"):
        ann.join(math.inf, nn.Linear(8, 2), config={"private": {"epsilon": 3}})
    loop = private_loop(poisson_sampling=False)
    with raises(ErrorCode.PRIVACY_UNSUPPORTED, "poisson_sampling"):
        ann.join(math.inf, loop[1])


def test_a_privacy_budget_holds_across_runs(ann: Site) -> None:
    config = {"private": {"epsilon": 3}}

    def run_trial(steps: int) -> tuple[float, float]:
        """Return the node's epsilon at the start, and the epsilon of this trial alone."""
        engine, model, *_ = loop = private_loop()
        with ann.join(math.inf, model, config=config) as swarm:
            assert swarm.steps == 0
            inherited = swarm.status().privacy.epsilon
            make_steps(loop, steps, swarm.step)
        return inherited, engine.get_epsilon(1e-5)

    _, first = run_trial(steps=200)
    inherited, second = run_trial(steps=200)
    assert inherited == pytest.approx(first, rel=0.01)
    assert second < 3, "only both trials together exceed the budget"
    with raises(ErrorCode.PRIVACY_CHANGED, "private"):
        run_trial(steps=1)


def test_join_says_when_the_budget_ends_and_the_outcome_has_epsilon(
    ann: Site, capsys: Captured
) -> None:
    engine, model, *_ = loop = private_loop()
    config = {"private": {"epsilon": 2}}
    with ann.join(1000, model, config=config) as swarm:
        announced = re.search(r"warning: .* until step (\d+) of 1,000", capsys.readouterr().err)
        assert announced is not None
        make_steps(loop, int(announced[1]), swarm.step)
    assert swarm.outcome is not None
    assert swarm.outcome.epsilon == pytest.approx(engine.get_epsilon(1e-5))
    assert engine.get_epsilon(1e-5) <= 2
    make_steps(loop, 1)
    assert engine.get_epsilon(1e-5) > 2


def test_batch_norm_without_trained_parameters_is_refused_while_it_mixes_samples(ann: Site) -> None:
    norm = nn.BatchNorm1d(8, affine=False)
    _, model, *_ = loop = private_loop(norm)
    join = partial(ann.join, math.inf, model)
    with raises(ErrorCode.PRIVACY_UNSUPPORTED, "model"):
        join()

    norm.eval()
    with join() as swarm:
        make_steps(loop, 2, swarm.step)
        model.train()
        before = nn.utils.parameters_to_vector(model.parameters())
        with raises(ErrorCode.PRIVACY_UNSUPPORTED, "model"):
            make_steps(loop, 1)
        assert torch.equal(nn.utils.parameters_to_vector(model.parameters()), before)


def spent_by(loop: tuple[Any, ...], directory: Path, work: Callable[[], None]) -> PrivacySpent:
    """Return the privacy budget in `directory` after a loop has run `work` there."""
    settings = TrainerSettings("custom-loop", private=p2pnode.Private(100))
    with closing(LoopBudget(find_step_counter(loop[1]), loop[1], settings, directory)) as budget:
        work()
        spent = budget.spent()
    assert spent is not None
    return spent


@pytest.mark.third_party
def test_varying_noise_is_accounted_with_a_small_overestimate(
    tmp_path: Path,
) -> None:
    """Regression test: after 256 different noise levels, epsilon stayed at 1,000 forever."""
    from opacus.schedulers import ExponentialNoise

    loop = private_loop()
    spent = spent_by(
        loop, tmp_path, lambda: make_steps(loop, 400, ExponentialNoise(loop[2], gamma=0.999).step)
    )
    assert spent.steps == 400
    assert 1 < spent.epsilon / loop[0].get_epsilon(1e-5) < 1.05


def test_steps_count_once_in_each_directory_that_a_loop_joins_from(tmp_path: Path) -> None:
    first = private_loop()
    second = private_loop()
    for name in "ab":
        (tmp_path / name).mkdir()
    turns = [(first, "a"), (second, "a"), (first, "a"), (first, "b")]
    counts = [
        spent_by(loop, tmp_path / name, partial(make_steps, loop, 2)).steps for loop, name in turns
    ]
    assert counts == [2, 4, 6, 6]


def test_reports_steps_that_may_count_twice(tmp_path: Path, capsys: Captured) -> None:
    first = private_loop()
    second = private_loop()
    make_steps(first, 5)
    for _ in range(2):  # like a notebook cell that is run again
        assert spent_by(first, tmp_path, lambda: None).steps == 5
    assert "twice" not in capsys.readouterr().err
    second[0].accountant.load_state_dict(first[0].accountant.state_dict())
    assert spent_by(second, tmp_path, lambda: None).steps == 10
    assert "has 5 steps from before join" in capsys.readouterr().err
