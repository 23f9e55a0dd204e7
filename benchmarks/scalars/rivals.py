"""Other methods that learn the cached reviews from forward passes, written from their papers.

All get the forward passes of four nodes with `STEPS` steps. MeZO (Malladi et al. 2023, arXiv
2305.17333, algorithm 1) has the pooled data. DeComFL (Li et al. 2024, arXiv 2405.15861) has a
server, and four clients with p2pnode's shards and loss, which all probe the same directions.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import cache, partial
from pathlib import Path

import torch
from torch import Tensor, nn

from benchmarks.common.jobs import Measurement
from benchmarks.common.records import Record, Runs, cell, markdown
from benchmarks.scalars import reviews, swarms
from benchmarks.workloads.cache import cached
from p2pnode import Shard, Task
from p2pnode.tasks import balanced
from p2pnode.tasks.balanced import training_without_gradients
from p2pnode.tasks.evaluation import trained_parameters

NODES = 4
ALPHA = 2.0
STEPS = 600
PASSES = 2 * NODES * STEPS
EPSILON = 1e-3  # As in both papers.
DIRECTIONS = 5  # Of a round of DeComFL, which takes forward differences.
LORA: Record = {"r": 8, "lora_alpha": 16, "target_modules": ["dense"]}  # MeZO's rank and scale.
TUNING_SEED = 11
RATE_FACTOR = 3.0


def _model(*, has_lora: bool) -> nn.Module:
    from peft import LoraConfig, inject_adapter_in_model

    model: nn.Module = reviews.LastLayers()
    if has_lora:
        model = inject_adapter_in_model(LoraConfig(**LORA), model)
    return model.eval()


def _batch_loss(model: nn.Module, task: Task) -> Callable[[], float]:
    inputs, labels = task.train_data
    rows = torch.randint(len(labels), (task.batch_size,))
    return lambda: float(task.loss(model(inputs[rows]), labels[rows]))


def _move(parameters: Sequence[Tensor], direction: Sequence[Tensor], distance: float) -> None:
    for parameter, part in zip(parameters, direction, strict=True):
        parameter.add_(part, alpha=distance)


def mezo(rate: float, seed: int, *, has_lora: bool) -> nn.Module:
    """Return the model after SGD along Gaussian directions, at a constant rate."""
    task = reviews.make_task(Shard(seed=seed), is_balanced=False)
    model = _model(has_lora=has_lora)
    parameters = trained_parameters(model)
    for _ in range(PASSES // 2):
        loss = _batch_loss(model, task)
        direction = [torch.randn_like(each) for each in parameters]
        _move(parameters, direction, EPSILON)
        above = loss()
        _move(parameters, direction, -2 * EPSILON)
        gradient = (above - loss()) / (2 * EPSILON)
        _move(parameters, direction, EPSILON - rate * gradient)
    return model


def decomfl(rate: float, seed: int) -> nn.Module:
    """Return the model after rounds of one local step, in which the server averages scalars."""
    tasks = [reviews.make_task(Shard(index, NODES, seed, ALPHA)) for index in range(NODES)]
    model = _model(has_lora=True)
    parameters = trained_parameters(model)
    for _ in range(PASSES // (NODES * (DIRECTIONS + 1))):
        losses = [_batch_loss(model, task) for task in tasks]
        center = sum(loss() for loss in losses)
        steps = []
        for _ in range(DIRECTIONS):
            direction = [torch.randn_like(each) for each in parameters]
            _move(parameters, direction, EPSILON)
            gradient = (sum(loss() for loss in losses) - center) / (NODES * EPSILON)
            _move(parameters, direction, -EPSILON)
            steps.append((direction, -rate * gradient / DIRECTIONS))
        for direction, distance in steps:
            _move(parameters, direction, distance)
    return model


# Each with its rate, which `tune` has chosen.
METHODS: dict[str, tuple[Callable[[float, int], nn.Module], float]] = {
    "MeZO, whole matrices": (partial(mezo, has_lora=False), 9e-5),
    "MeZO, LoRA": (partial(mezo, has_lora=True), 3e-4),
    "DeComFL, LoRA": (decomfl, 1e-3),
}


@cache
def accuracy(method: str, rate: float, seed: int) -> float:
    """Return a method's test accuracy in percent."""
    torch.manual_seed(seed)
    inputs, labels = reviews.make_task(Shard()).test_data
    with torch.no_grad(), training_without_gradients():
        model = METHODS[method][0](rate, seed)
        return 100 * float((model(inputs).argmax(1) == labels).float().mean())


def tune(method: str) -> dict[float, float]:
    """Return the accuracies of rates, until the best is no worse than both of its neighbors."""
    tried: dict[float, float] = {}

    def score(rate: float) -> float:
        rate = float(f"{rate:.1g}")
        return tried.setdefault(rate, accuracy(method, rate, TUNING_SEED))

    rate = METHODS[method][1]
    for factor in (RATE_FACTOR, 1 / RATE_FACTOR):
        while score(rate * factor) > score(rate):
            rate *= factor
    return tried


def measure(seed: int) -> Record:
    """Return each method's accuracy. p2pnode also takes about 500 passes to calibrate."""
    own = {"p2pnode, 4 nodes": swarms.measure("four", seed, steps=STEPS)["agreed"]}
    labels = torch.arange(100) % 2  # Any labels show whether the way of splitting has changed.
    shard = Shard(0, NODES, seed, ALPHA).split(labels.numpy()).tolist()
    borrowed = [Path(reviews.__file__), Path(balanced.__file__), reviews.EXAMPLE, shard]
    rivals = {
        name: cached(partial(_tuned_accuracy, name, seed), depends_on=borrowed) for name in METHODS
    }
    return own | rivals


def _tuned_accuracy(method: str, seed: int) -> float:
    return round(accuracy(method, METHODS[method][1], seed), 2)


MEASUREMENTS = [Measurement(name="scalars_rivals/all", run=measure, seeds=swarms.SEEDS, minutes=4)]


def table(results: Mapping[str, Runs]) -> str:
    """Return a line for each method."""
    runs = results["all"]
    return markdown(["method", "accuracy, %"], [[name, cell(runs, name)] for name in runs[0]])
