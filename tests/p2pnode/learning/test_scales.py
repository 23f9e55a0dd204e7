"""Members share what they learn, whatever the scale of their weights."""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import mse_loss

from p2pnode import Task
from p2pnode.learning.sparse.learner import SparseLearner
from p2pnode.protocols.api.jobs import Apply, TakeSteps, Verdict
from p2pnode.protocols.sparse.sync_interval import open_round_steps
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import PeerId, author_of, log_id
from tests.support.inline_learners import daemon_learner, local_steps, loop_learner, validation_loss
from tests.support.ledgers import log_of

SEED = 1
MEMBERS = 2
LEARNERS = {
    "daemon": daemon_learner,
    "loop": loop_learner,
    "loop with evaluate": partial(loop_learner, evaluates=True),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """A regression. The last third of its rows is the test data."""

    inputs: Tensor
    targets: Tensor
    make_model: Callable[[], nn.Module]
    optimizer: Callable[..., torch.optim.Optimizer]
    steps: int
    batch_size: int = 64


class Factors(nn.Embedding):
    """Matrix factorization. An input is a pair of rows."""

    def reset_parameters(self) -> None:
        nn.init.uniform_(self.weight, 0, 0.04)

    def forward(self, pairs: Tensor) -> Tensor:
        return torch.linalg.vecdot(*super().forward(pairs).unbind(1))[:, None]


def dollars(unit: float) -> Workload:
    """A linear model of prices around `unit`."""
    inputs = torch.randn(3000, 20)
    prices = unit * (1.5 + inputs @ (0.1 * torch.randn(20, 1)) + 0.1 * torch.randn(3000, 1))
    return Workload(
        inputs=inputs,
        targets=prices,
        make_model=partial(nn.Linear, 20, 1),
        optimizer=partial(torch.optim.SGD, lr=0.02),
        steps=300,
    )


def ratings() -> Workload:
    """A run of a few large steps, on the ratings of 500 films by 300 people."""
    pairs = torch.stack([torch.randint(300, (24_000,)), 300 + torch.randint(500, (24_000,))], 1)
    stars = 3.5 + (0.4 * torch.randn(800))[pairs].sum(1) + 0.7 * torch.randn(24_000)
    return Workload(
        inputs=torch.randperm(800)[pairs],
        targets=stars[:, None],
        make_model=partial(Factors, 800, 96),
        optimizer=partial(torch.optim.Adam, lr=0.02),
        steps=40,
        batch_size=8000,
    )


WORKLOADS: dict[str, Callable[[], Workload]] = {
    "normalized": partial(dollars, 1.0),
    "rents": partial(dollars, 1e3),
    "house-prices": partial(dollars, 2e5),
    "short-run": ratings,
}


def make_task(name: str, member: int) -> Task:
    torch.manual_seed(SEED)
    workload = WORKLOADS[name]()
    size = len(workload.inputs) // (MEMBERS + 1)
    rows = slice(member * size, (member + 1) * size)
    torch.manual_seed(SEED)
    return Task(
        model=workload.make_model(),
        train_data=(workload.inputs[rows], workload.targets[rows]),
        test_data=(workload.inputs[-size:], workload.targets[-size:]),
        loss=mse_loss,
        optimizer=workload.optimizer,
        batch_size=workload.batch_size,
    )


def error_alone(name: str, steps: int) -> float:
    task = make_task(name, member=0)
    local_steps(task, SEED).learn(steps, 0)
    return math.sqrt(validation_loss(task))


def error_together(name: str, steps: int) -> float:
    """Members publish their remainders at the end, as `close` does."""
    tasks = [make_task(name, member) for member in range(MEMBERS)]
    learners = [
        loop_learner(task, log_id(PeerId(bytes([index + 1]) * 32), 0), SEED + 100 * index)
        for index, task in enumerate(tasks)
    ]
    while learners[0].host.steps < steps:
        exchange(learners)
    while not all(learner.rounds.has_finished for learner in learners):
        exchange(learners, is_finishing=True)
    tasks[0].model.load_state_dict(learners[0].shared_weights())
    return math.sqrt(validation_loss(tasks[0]))


def exchange(learners: Sequence[SparseLearner], *, is_finishing: bool = False) -> None:
    """Let each member take one step, and then deliver all entries."""
    logs = [learner.model.log for learner in learners]
    entries = []
    for learner, log in zip(learners, logs, strict=True):
        model = learner.model
        peers = tuple(author_of(other) for other in logs if other != log)
        job = TakeSteps(
            model.counts.get(log, 0),
            model.code.slices,
            MEMBERS,
            peers=peers,
            is_finishing=is_finishing,
            round_steps=open_round_steps(
                rounds=model.position // model.code.slices, authors=MEMBERS
            ),
        )
        if codes := learner.answer(job).codes:
            entries.append(EntryRange(log, job.first, codes))
    for learner in learners:
        learner.answer(Apply(tuple(entries)))


def train(learner: SparseLearner, steps: int) -> None:
    model = learner.model
    end = learner.host.steps + steps
    is_partial = False
    while learner.host.steps < end or is_partial:
        first = model.counts.get(model.log, 0)
        is_partial = learner.answer(TakeSteps(first, model.code.slices, 1)).is_partial


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "error_max"),
    [
        ("rents", 1.01),
        ("house-prices", 1.01),
        pytest.param("short-run", 1.0, marks=pytest.mark.quality),
    ],
)
def test_the_shared_model_matches_training_alone(name: str, error_max: float) -> None:
    steps = WORKLOADS[name]().steps
    assert error_together(name, steps) <= error_max * error_alone(name, steps)


@pytest.mark.parametrize("kind", LEARNERS)
def test_a_newcomer_adopts_a_checkpoint_in_dollars(kind: str) -> None:
    creator = loop_learner(make_task("rents", member=0), log_of(0), 0)
    train(creator, steps=600)
    model = creator.model
    assert model.shared_parameters().abs().mean() > 100
    newcomer = LEARNERS[kind](make_task("rents", member=1), log_of(1), 1)
    assert newcomer.inspect(model.sums.values) == (Verdict.GOOD, "")
    newcomer.adopt(model.counts, model.sums.values)
    torch.testing.assert_close(newcomer.model.local_parameters(), model.shared_parameters())
