"""Members that train apart and then meet."""

import dataclasses
from collections.abc import Callable, Collection

import torch
from torch import Tensor, nn

from p2pnode.protocols.api.jobs import Adopt
from p2pnode.protocols.wire.identity import author_of
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.tasks.digits import digits
from p2pnode.tasks.task import Shard, Task
from tests.support.core import identity
from tests.support.members import learning_swarm
from tests.support.swarm import Swarm

DIGITS_PARAMETERS = 4810
HIDDEN_BIASES = slice(64 * 64, 65 * 64)
HALVES = ((0, 1), (2, 3))
HEAD_START_ROUNDS = 4  # The first half has done more work, so the second half yields.
# Members meet as soon as a partition ends, instead of after a random backoff.
LIMITS = dataclasses.replace(LAPTOP, redial_s_min=0.1, redial_s_max=0.2, redial_alone_s_max=0.2)
TEST_SAMPLES_MAX = 1000  # Per half.


def dead_units() -> Tensor:
    """Return a change to the flat digits model after which no hidden unit is ever active.

    It looks harmless, but training cannot repair it.
    """
    changes = torch.zeros(DIGITS_PARAMETERS)
    changes[HIDDEN_BIASES] = -30.0
    return changes


def without_keep(job: object) -> object:
    """A `Member.change_job` that discards the work of the side that yields."""
    return dataclasses.replace(job, keep=0.0) if isinstance(job, Adopt) else job


def classes(first: int, last: int) -> Task:
    """Return digits with only these classes and plain cross-entropy, which gets overconfident."""
    task = digits(Shard(0, 1, 0, None))

    def select(inputs: Tensor, labels: Tensor) -> tuple[Tensor, Tensor]:
        is_chosen = (labels >= first) & (labels <= last)
        return inputs[is_chosen], labels[is_chosen]

    return dataclasses.replace(
        task,
        train_data=select(*task.train_data),
        test_data=select(*task.test_data),
        loss=nn.functional.cross_entropy,
    )


def all_or_three_classes(shard: Shard) -> Task:
    """Return all digits for the first shard, and else three classes with weight decay."""
    if not shard.index:
        return classes(0, 9)
    return dataclasses.replace(
        classes(0, 2),
        optimizer=lambda parameters: torch.optim.SGD(parameters, 0.05, weight_decay=0.1),
        schedule=None,
    )


def regression(number: int, size: int = 4) -> Task:
    """Predict a smooth function of eight numbers, with variance 1. All shards are alike."""
    generator = torch.Generator().manual_seed(1)
    inputs = torch.randn(5000, 8, generator=generator)
    hidden = (inputs @ torch.randn(8, 12, generator=generator) / 3).tanh()
    targets = hidden @ torch.randn(12, 1, generator=generator)
    noise = 0.1 * torch.randn(5000, 1, generator=generator)
    targets = (targets - targets.mean()) / targets.std() + noise
    shard = torch.arange(number, 4000, size)
    layers = (nn.Linear(8, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 1))
    return Task(
        model=nn.Sequential(*layers),
        train_data=(inputs[shard], targets[shard]),
        test_data=(inputs[4000:], targets[4000:]),
        loss=nn.MSELoss(),
        optimizer=lambda parameters: torch.optim.Adam(parameters, 3e-3),
        eval_batch_size=1000,
    )


def late_meeting(apart: int, *, together: int = 0, size: int = 4, seed: int = 0) -> Swarm:
    """Return a regression swarm whose members have each published `apart` rounds alone.

    Before that, they have published `together` rounds as one swarm.
    """
    swarm = learning_swarm(lambda number: regression(number, size), size, seed=seed, limits=LIMITS)
    alone = [[number] for number in range(size)]
    if not together:
        swarm.partition(*alone)
    swarm.start(*range(size))
    swarm.run_rounds(together)
    swarm.partition(*alone)
    swarm.run_rounds(apart, size - 1)
    return swarm


def worst_errors(swarm: Swarm, rounds: int) -> list[float]:
    """Run for some rounds, and return the highest error of any member after each."""
    errors = []
    for _ in range(rounds):
        swarm.run_rounds(1)
        errors.append(max(member.score() for member in swarm.members))
    return errors


class Halves:
    """Four members. The first two have only classes 0 to 4, and the others only classes 5 to 9.

    Args:
        make_task: Makes a task with ten classes.
        ledger_bytes_max: A small limit makes both halves compact while they are apart. `sparse`
            raises it to three checkpoints.

    Attributes:
        stopped: The members whose learning rate is zero.
    """

    def __init__(
        self,
        make_task: Callable[[Shard], Task] = digits,
        *,
        mode: str = "sparse",
        seed: int = 0,
        ledger_bytes_max: int = 1 << 14,
    ) -> None:
        self.stopped: Collection[int] = ()
        self._make_task = make_task
        limits = dataclasses.replace(LIMITS, ledger_bytes_max=ledger_bytes_max)
        self.swarm = learning_swarm(self._task_of, 4, mode=mode, seed=seed, limits=limits)

    def train_apart(self, rounds: int) -> None:
        """Start both halves without contact, and run until the second has published `rounds`."""
        swarm = self.swarm
        swarm.partition(*HALVES)
        swarm.start(*HALVES[0])
        swarm.run_rounds(HEAD_START_ROUNDS)
        swarm.start(*HALVES[1])
        swarm.run_rounds(rounds, HALVES[1][0])

    @property
    def have_met(self) -> bool:
        """True if each member's sum includes work of the first half."""
        author = identity(HALVES[0][0]).peer
        sums = (member.model.learner.model for member in self.swarm.members)
        return all(author in map(author_of, model.counts) for model in sums)

    def accuracies(self, number: int) -> tuple[float, float]:
        """Return the accuracy of a member's shared model on the classes of each half."""
        first, second = (self.swarm[half[0]].task.test_data for half in HALVES)
        return self.swarm[number].score(first), self.swarm[number].score(second)

    def _task_of(self, number: int) -> Task:
        task = self._make_task(Shard(0, 1, 0, None))
        is_second = number in HALVES[1]

        def select(data: tuple[Tensor, Tensor], part: slice) -> tuple[Tensor, Tensor]:
            inputs, labels = data
            indices = ((labels >= 5) == is_second).nonzero()[part, 0]
            return inputs[indices], labels[indices]

        def schedule(age: int) -> float:
            if number in self.stopped:
                return 0.0
            return 1.0 if task.schedule is None else task.schedule(age)

        train = select(task.train_data, slice(number % 2, None, 2))  # type: ignore[arg-type]
        test = select(task.test_data, slice(TEST_SAMPLES_MAX))  # type: ignore[arg-type]
        return dataclasses.replace(task, train_data=train, test_data=test, schedule=schedule)
