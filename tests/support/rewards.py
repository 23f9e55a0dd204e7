"""Reward-based tasks, available to `p2pnode simulate` as `tests.support.rewards:NAME`."""

from collections.abc import Callable

from torch import Tensor, nn

from p2pnode import Shard, Task
from p2pnode.tasks.digits import digits


def right(outputs: Tensor, targets: Tensor) -> float:
    """Return the fraction of correct answers, computed outside torch."""
    return float((outputs.numpy().argmax(1) == targets.numpy()).mean())


def _task(
    shard: Shard, model: nn.Module, reward: Callable[[Tensor, Tensor], float], metric: bool = True
) -> Task:
    data = digits(shard)
    return Task(
        model,
        data.train_data,
        data.test_data,
        reward=reward,
        metric=right if metric else None,
        batch_size=128,
    )


def linear(shard: Shard) -> Task:
    return _task(shard, nn.Linear(64, 10), right, metric=False)


def times_1000(shard: Shard) -> Task:
    return _task(shard, nn.Linear(64, 10), lambda outputs, targets: 1000 * right(outputs, targets))


def plus_50(shard: Shard) -> Task:
    return _task(shard, nn.Linear(64, 10), lambda outputs, targets: 50 + right(outputs, targets))
