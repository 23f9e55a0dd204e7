"""Verdicts on peers' sums, what an adoption keeps, and probation."""

import dataclasses
from collections.abc import Callable

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from p2pnode.learning.ledger import LedgerLearner
from p2pnode.learning.scoring.guard import MEMORY_ROUNDS, REPAIR_ROUNDS, TOLERATED_REGRESSION
from p2pnode.learning.sparse.live_model import KEPT_ENTRIES_MAX
from p2pnode.protocols.api.jobs import TakeSteps, Verdict
from p2pnode.protocols.sparse.model import UNIT
from p2pnode.protocols.spsa.model import SpsaModel
from p2pnode.simulations.training.ledger_model import LedgerModel
from p2pnode.simulations.training.sparse import SparseLedgerModel
from p2pnode.simulations.training.zeroth_order import ZerothOrderModel
from p2pnode.tasks.digits import SCALARS
from p2pnode.tasks.samples import Samples
from p2pnode.tasks.task import Task
from tests.support.core import log_of
from tests.support.inline_learners import STEP_S
from tests.support.learners import flat_parameters, flatten
from tests.support.meetings import classes, dead_units, regression


def low() -> Task:
    return classes(0, 4)


def high() -> Task:
    return classes(5, 9)


def linear() -> Task:
    """Adding one number to all its parameters does not change its loss."""
    return dataclasses.replace(low(), model=nn.Linear(64, 10))


def batch_norm() -> Task:
    layers = (nn.Linear(64, 32), nn.BatchNorm1d(32), nn.ReLU(), nn.Linear(32, 10))
    return dataclasses.replace(low(), model=nn.Sequential(*layers))


def smooth() -> Task:
    return regression(0)


def node(make_task: Callable[[], Task], rounds: int = 0, number: int = 0) -> SparseLedgerModel:
    torch.manual_seed(0)
    task = make_task()
    samples = Samples(task.train_data, torch.device("cpu"))
    model = SparseLedgerModel(task, log_of(number), samples, np.random.default_rng(number), STEP_S)
    train(model, rounds)
    return model


def train(model: SparseLedgerModel, rounds: int) -> list[Verdict | None]:
    first = model.learner.model.counts.get(model.learner.model.log, 0)
    return [model.train(TakeSteps(first + index, 1)).verdict for index in range(rounds)]


def uniform(model: SparseLedgerModel, change: float) -> Tensor:
    return torch.full_like(model.learner.model.sums.values, round(change / UNIT))


def without_data(model: LedgerModel) -> LedgerLearner:
    model.host.validation = None
    return model.learner


def sum_of(model: SparseLedgerModel) -> Tensor:
    return model.learner.model.sums.values.clone()


def ruinous_sum() -> Tensor:
    return (dead_units() / UNIT).int()


def progress(model: SparseLedgerModel) -> Tensor:
    return flat_parameters(model.learner) - model.learner.model.shared_parameters()


@pytest.mark.parametrize("rounds", [0, 8], ids=["untrained", "trained"])
@pytest.mark.parametrize("make_task", [low, linear, batch_norm, smooth])
def test_64_in_every_parameter_is_bad(make_task: Callable[[], Task], rounds: int) -> None:
    model = node(make_task, rounds)
    before = {name: value.clone() for name, value in model.task.model.state_dict().items()}
    assert model.learner.inspect(uniform(model, 64.0))[0] is Verdict.BAD
    torch.testing.assert_close(model.task.model.state_dict(), before, rtol=0, atol=0)


def test_moderate_weights_with_an_absurd_loss_are_bad() -> None:
    model = node(smooth)
    assert model.learner.inspect(uniform(model, 1.0))[0] is Verdict.BAD


def test_large_weights_that_fit_local_data_are_good() -> None:
    def make_task() -> Task:
        inputs = torch.randn(100, 2)
        data = (inputs, 64 * inputs.sum(1, keepdim=True) + 64)
        return Task(nn.Linear(2, 1), data, data, nn.MSELoss(), torch.optim.SGD)

    model = node(make_task)
    assert model.learner.inspect(uniform(model, 64.0))[0] is Verdict.GOOD


@pytest.mark.parametrize("extreme", [-(2**63), 2**63 - 1, 2**56 + 1])
def test_one_extreme_value_is_bad_even_without_data(extreme: int) -> None:
    def make_task() -> Task:
        return dataclasses.replace(
            low(), model=nn.Sequential(nn.Linear(64, 2000), nn.Linear(2000, 2000))
        )

    learner = without_data(node(make_task))
    values = learner.model.sums.values.long()
    values[0] = extreme
    assert learner.inspect(values)[0] is Verdict.BAD


def test_node_without_data_refuses_only_garbage() -> None:
    model = node(low, 8)
    learner = without_data(model)
    assert learner.inspect(uniform(model, 64.0))[0] is Verdict.BAD
    assert learner.inspect(ruinous_sum())[0] is Verdict.GOOD


def test_scalars_refuse_a_widened_sum() -> None:
    task = low()
    spsa = SpsaModel(task.model, SCALARS, bytes(16), log_of(0))
    samples = Samples(task.train_data, torch.device("cpu"))
    rng = np.random.default_rng(0)
    learner = without_data(ZerothOrderModel(spsa, samples, rng, task, is_poisoner=False))
    values = learner.model.sums.values.long()
    values[0] = 2**32
    assert learner.inspect(values)[0] is Verdict.BAD


@pytest.mark.parametrize("make_task", [low, batch_norm, smooth])
def test_equally_good_sum_is_good_and_an_untrained_one_is_suspect(
    make_task: Callable[[], Task],
) -> None:
    model = node(make_task, 10)
    assert model.learner.inspect(sum_of(node(make_task, 14, number=1)))[0] is Verdict.GOOD
    assert model.learner.inspect(uniform(model, 0.0))[0] is Verdict.SUSPECT


@pytest.mark.slow
def test_model_of_other_classes_is_suspect_unless_there_is_nothing_to_lose() -> None:
    other = sum_of(node(high, 40, number=1))
    assert node(low, 8).learner.inspect(other)[0] is Verdict.SUSPECT
    assert node(low).learner.inspect(other)[0] is Verdict.GOOD


def test_forged_sum_leaves_bounded_progress_behind() -> None:
    model = node(low)
    values = uniform(model, 0.0).long()
    values[0] = 2**40
    model.learner.adopt({}, values, keep=0.5)
    assert (
        progress(model).abs().max()
        < 1.01 * KEPT_ENTRIES_MAX * model.learner.model.code.value_max * UNIT
    )


def test_second_adoption_changes_neither_baseline_nor_deadline_of_a_probation() -> None:
    model = node(low, 10)
    model.learner.adopt({}, ruinous_sum(), probation_rounds=6)
    assert train(model, 3) == [Verdict.SUSPECT] * 3
    model.learner.adopt({}, ruinous_sum(), probation_rounds=100)
    assert train(model, 3) == [Verdict.SUSPECT, Verdict.SUSPECT, Verdict.BAD]


def test_a_large_loss_is_never_accepted_without_a_person() -> None:
    model = node(low, 10)
    learner = model.learner
    good = learner.model.shared_parameters()
    learner.adopt(learner.model.counts, ruinous_sum(), guards_model=True)
    for _ in range(MEMORY_ROUNDS + 1):
        assert learner.guard.on_round(is_withheld=False) is Verdict.WORSE
    assert torch.equal(flatten(learner.shared_weights()), good)


def test_withheld_rounds_do_not_use_up_the_time_for_a_repair(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("p2pnode.learning.scoring.guard.ACCEPTED_REGRESSION", float("inf"))
    learner = node(low, 10).learner
    learner.adopt(learner.model.counts, ruinous_sum(), guards_model=True)
    for _ in range(REPAIR_ROUNDS + 1):
        assert learner.guard.on_round(is_withheld=True) is Verdict.WORSE
    verdicts = [learner.guard.on_round(is_withheld=False) for _ in range(REPAIR_ROUNDS)]
    assert verdicts[-2:] == [Verdict.WORSE, Verdict.GOOD]


def test_a_weak_model_is_not_kept_for_less_than_three_points() -> None:
    """The last updates that arrive after a pause made a young swarm's nodes serve two models."""
    model = node(lambda: classes(0, 9))
    model.train(TakeSteps(0, 1, plan=500, longest_plan=500))  # A round of five steps.
    learner = model.learner
    values = learner.model.sums.values.clone()
    smaller = [(values * (1 - step / 40)).to(values.dtype) for step in range(40)]
    scores = learner.scorer.score(*map(learner.model.weights_of, smaller))
    assert scores is not None
    losses = [scores[0].accuracy - score.accuracy for score in scores]
    slight = max((step for step in range(40) if losses[step] < 0.03), key=losses.__getitem__)
    assert losses[slight] > TOLERATED_REGRESSION * losses[-1]
    learner.adopt(learner.model.counts, smaller[slight], guards_model=True)
    assert learner.guard.verdict is Verdict.GOOD
    learner.adopt(learner.model.counts, smaller[-1], guards_model=True)
    assert learner.guard.verdict is Verdict.WORSE


def test_roll_back_discards_progress_and_probation() -> None:
    model = node(low, 10)
    counts = dict(model.learner.model.counts)
    saved = sum_of(model)
    shared = model.learner.model.shared_parameters()
    model.learner.adopt({}, ruinous_sum(), keep=0.1, probation_rounds=2)
    train(model, 1)
    model.learner.roll_back(counts, saved)
    assert torch.equal(flat_parameters(model.learner), shared)
    assert train(model, 2) == [Verdict.GOOD] * 2


def rejoin(model: SparseLedgerModel, values: Tensor, *, authors: int, rounds: int = 0) -> None:
    """Adopt a sum that this many others have made, and that lacks all of the node's entries."""
    counts = {log_of(1 + number): 10 for number in range(authors)}
    model.learner.adopt(counts, values, guards_model=True, probation_rounds=rounds)


@pytest.mark.parametrize(("authors", "verdict"), [(1, Verdict.WORSE), (2, Verdict.GOOD)])
def test_model_trained_alone_is_kept_only_against_one_other(authors: int, verdict: Verdict) -> None:
    model = node(low, 10)
    rejoin(model, sum_of(node(lambda: classes(0, 9), 1, number=1)), authors=authors)
    assert model.learner.guard.verdict is verdict


def test_model_trained_alone_is_kept_until_the_end_of_a_probation() -> None:
    model = node(low, 10)
    rejoin(model, sum_of(node(high, 10, number=1)), authors=2, rounds=200)
    assert model.learner.guard.kept is not None
    assert set(train(model, 30)) == {Verdict.SUSPECT, Verdict.GOOD}
