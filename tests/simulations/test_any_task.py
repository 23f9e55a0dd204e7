"""Any task runs in the simulator."""

import math
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import Dataset

from p2pnode.errors import ErrorCode
from p2pnode.protocols.encoding.tensors import State
from p2pnode.simulations.environment.world import World
from p2pnode.simulations.scenarios.loading import build
from p2pnode.simulations.simulation import run
from p2pnode.simulations.training.learners import Learners
from p2pnode.tasks.task import Metric, Shard, Task
from tests.fuzzer.checked import CheckedSimulation
from tests.simulations.tasks import INPUTS, LABELS, error, normalised
from tests.support.errors import raises
from tests.support.simulations import merge_job

DATA = (INPUTS, LABELS)
SGD = partial(torch.optim.SGD, lr=0.1)
WORDS = 12


class Writer(nn.Module):
    """A next-word model whose input and output layers share one embedding table."""

    def __init__(self) -> None:
        super().__init__()
        self.words = nn.Embedding(WORDS, 16)
        self.block = nn.TransformerEncoderLayer(16, 2, 32, 0.0, batch_first=True)
        self.head = nn.Linear(16, WORDS, bias=False)
        self.head.weight = self.words.weight

    def forward(self, text: Tensor) -> Tensor:
        return self.head(self.block(self.words(text)))  # type: ignore[no-any-return]


def text_loss(scores: Tensor, text: Tensor) -> Tensor:
    return cross_entropy(scores.flatten(0, 1), text.flatten())


def language(shard: Shard) -> Task:
    """Return a task with tied tensors, embeddings and a metric other than accuracy."""
    text = (torch.arange(7) * 5 + torch.arange(200)[:, None]) % WORDS
    data = (text[:, :-1], text[:, 1:])
    metric = Metric(text_loss, "perplexity", lower_is_better=True, of_mean=math.exp)
    return Task(
        Writer(),
        data,
        data,
        text_loss,
        lambda parameters: torch.optim.Adam(parameters, 0.01),
        metric=metric,
    )


class Noisy(Dataset[tuple[dict[str, Tensor], Tensor]]):
    """Returns different samples on each access, with named inputs. One sample is unreadable."""

    def __len__(self) -> int:
        return len(INPUTS)

    def __getitem__(self, index: int) -> tuple[dict[str, Tensor], Tensor]:
        if index == 7:
            raise OSError("truncated")
        return {"input": INPUTS[index] + 0.01 * torch.randn(8)}, LABELS[index]


def whole(shard: Shard) -> Task:
    """Every batch contains all samples."""
    return replace(normalised(shard), batch_size=10**7)


def augmented(shard: Shard) -> Task:
    return Task(nn.Linear(8, 3), Noisy(), Noisy(), cross_entropy, SGD)


def recurrent(shard: Shard) -> Task:
    """Return a task with an LSTM, which torch cannot batch across models."""

    class Last(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.lstm = nn.LSTM(1, 8, batch_first=True)
            self.head = nn.Linear(8, 3)

        def forward(self, inputs: Tensor) -> Tensor:
            return self.head(self.lstm(inputs.unsqueeze(2))[0][:, -1])  # type: ignore[no-any-return]

    data = (INPUTS, (INPUTS[:, -1] > 0).long())
    return Task(
        Last(), data, data, cross_entropy, lambda parameters: torch.optim.Adam(parameters, 0.1)
    )


def missing(shard: Shard) -> Task:
    """One value is missing, as is common in tabular data."""
    inputs = INPUTS.clone()
    inputs[150, 3] = math.nan
    return Task(nn.Linear(8, 3), (inputs, LABELS), DATA, cross_entropy, SGD)


MODEL = nn.LSTM(8, 3)


def shared(shard: Shard) -> Task:
    def loss(outputs: tuple[Tensor, object], targets: Tensor) -> Tensor:
        return cross_entropy(outputs[0], targets)

    return Task(MODEL, DATA, DATA, loss, SGD)


def unequal(shard: Shard) -> Task:
    model = nn.Linear(8, 3 + shard.index)
    return Task(model, DATA, DATA, cross_entropy, SGD)


def learners(task: Callable[[Shard], Task], **changes: object) -> Learners:
    name = f"{task.__module__}:{task.__name__}"
    keys = {"task": name, "mode": "models", "same_init": False, "nodes": 2}
    return Learners(build(keys | changes), World(1), 2)


@pytest.mark.parametrize(
    "task",
    [
        normalised,
        whole,
        pytest.param(language, marks=pytest.mark.long),
        augmented,
        recurrent,
        missing,
    ],
)
def test_task_learns_and_merges(task: Callable[[Shard], Task]) -> None:
    torch.manual_seed(0)
    swarm = learners(task)
    models = [swarm.gossip_model(row) for row in (0, 1)]
    before = swarm.evaluate(0, swarm.state(0)).metric
    for age in range(0, 60, 20):
        assert all(math.isfinite(model.train(20, age)[0]) for model in models)
    outcome, _ = models[0].merge(*merge_job(swarm.blob(1)))
    assert outcome.kept
    after = swarm.evaluate(0, swarm.state(0)).metric
    assert after < 0.5 * before if swarm.metric.lower_is_better else after > before + 0.15


@pytest.mark.parametrize(("task", "named"), [(shared, "same model"), (unequal, "node 1")])
def test_rejects_shared_or_mismatched_models(task: Callable[[Shard], Task], named: str) -> None:
    with raises(ErrorCode.INVALID_TASK, "task") as caught:
        learners(task)
    assert named in str(caught.value)


@pytest.mark.parametrize("changes", [{"hidden": [8]}, {"convolutional": True}])
def test_rejects_scenario_model_for_task_without_classes(changes: dict[str, object]) -> None:
    with raises(ErrorCode.CONFLICTING_SETTINGS, next(iter(changes))):
        learners(error, **changes)


def test_rejects_split_that_the_task_ignores() -> None:
    with raises(ErrorCode.CONFLICTING_SETTINGS, "split"):
        learners(normalised, split="sizes")


@pytest.mark.quality
@pytest.mark.parametrize("example", ["forecaster", "gpt", "resnet"])
def test_complete_examples_run(example: str) -> None:
    file = Path(__file__).parents[2] / "examples" / "tasks" / f"{example}.py"
    changes = {
        "mode": "models",
        "same_init": False,
        "nodes": 2,
        "seconds": 5.0,
        "grace_s": 5.0,
        "local_steps": 10,
        "step_s": 0.2,
        "test_samples": 50,
        "evaluate_s": 5.0,
    }
    result = run(build({"task": f"{file}:make_task", **changes}))
    assert result.ok, result.failures
    first = result.series[0].accuracy_mean
    last = result.series[-1].accuracy_mean
    assert last < first if result.lower_is_better else last > first


@pytest.mark.quality
@pytest.mark.parametrize(
    "task", ["tests.simulations.tasks:normalised", "tests.support.tasks:bfloat"]
)
def test_batch_norm_and_half_precision_learn_in_the_default_mode(task: str) -> None:
    result = run(build({"task": task, "nodes": 2, "seconds": 10.0, "evaluate_s": 5.0}))
    assert result.ok, result.failures
    assert result.series[-1].accuracy_mean > result.series[0].accuracy_mean + 0.15


def local_head(shard: Shard) -> Task:
    model = nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Linear(16, 3))
    return replace(normalised(Shard()), model=model, share=["0.weight", "0.bias"])


def simulate_sparse(task: Callable[[Shard], Task]) -> list[State]:
    """Return the final models of two nodes, after a run without failures."""
    changes = {"mode": "sparse", "nodes": 2, "seconds": 15.0, "grace_s": 5.0, "step_s": 0.2}
    changes |= {"seconds": 18.0, "quiet_s": 3.0}  # The last updates must arrive.
    simulation = CheckedSimulation(build({"task": f"{__name__}:{task.__name__}", **changes}))
    result = simulation.run()
    assert result.ok, result.failures
    return [node.model() for node in simulation.swarm.alive]


def test_sparse_mode_keeps_local_layers_apart() -> None:
    first, second = simulate_sparse(local_head)
    assert {name for name in first if first[name].equal(second[name])} == {"0.weight", "0.bias"}
    outputs = torch.func.functional_call(local_head(Shard()).model, first, INPUTS)
    assert (outputs.argmax(1) == LABELS).float().mean() > 0.8


@pytest.mark.slow
def test_sparse_mode_exchanges_tied_tensors() -> None:
    first, second = simulate_sparse(language)
    torch.testing.assert_close(first, second, rtol=0, atol=0)
