"""Members with conflicting data are ignored, and rejoin once their data is fixed."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import pytest
import torch

from p2pnode.protocols.sparse.code import UpdateHeader
from p2pnode.protocols.sparse.model import SparseModel
from p2pnode.protocols.sparse.outer_step import OuterStep
from p2pnode.protocols.sparse.outliers import ModelComparison, OutlierFilter
from p2pnode.protocols.sparse.pace import steps_per_round
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import PeerId, author_of, log_id
from p2pnode.tasks.balanced import BalancedCrossEntropy
from p2pnode.tasks.digits import digits
from p2pnode.tasks.samples import Samples
from p2pnode.tasks.task import Shard, Task
from p2pnode.training.local_steps import LocalSteps
from p2pnode.training.validation import ValidationSet
from p2pnode.training.watchdog import Heartbeat

# One run on 360 test samples has a standard error of 1.5 points. This allows for two.
MAX_SHORTFALL = 0.03
CPU = torch.device("cpu")


def task_of(index: int, members: int, shift: int = 0, alpha: float | None = None) -> Task:
    """Return a digits task. `shift` is the label that this member gives to a 0."""
    task = digits(Shard(index, members, 0, alpha))
    (x, y) = task.train_data  # type: ignore[misc]
    (tested, right) = task.test_data  # type: ignore[misc]
    labels = (y + shift) % 10
    return replace(
        task,
        train_data=(x, labels),
        test_data=(tested, (right + shift) % 10),
        loss=BalancedCrossEntropy(labels),
    )


class Member:
    """One node's trained model and its outlier filter.

    An attacker sends the opposite of what it learned.
    """

    def __init__(self, index: int, task: Task, *, is_attacker: bool = False) -> None:
        torch.manual_seed(0)
        for layer in task.model:  # type: ignore[union-attr]
            if hasattr(layer, "reset_parameters"):
                layer.reset_parameters()  # type: ignore[operator]
        self.index = index
        self.is_attacker = is_attacker
        self.entries = 0
        self.sparse = SparseModel(task.model, log_id(PeerId(bytes([index]) * 32), 0))
        self.outliers = OutlierFilter(self.sparse, lambda values: self.compare(values))
        self.outer_step = OuterStep(self.sparse)
        self.learns(task)

    def learns(self, task: Task) -> None:
        """Switch to this data, and keep the current model."""
        task = replace(task, model=self.sparse.model)
        rng = np.random.default_rng(self.index)
        with self.sparse.shown(self.sparse.base):
            held_out = ValidationSet(task, task.model, Samples.of(task, "test_data", CPU), rng)
        self.compare = lambda values: held_out.compare(self.sparse.shown(values))
        steps = getattr(self, "local", None)
        self.local = LocalSteps(
            task,
            task.model,
            Samples.of(task, "train_data", CPU),
            rng,
            threading.Event(),
            Heartbeat(),
        )
        self.local.steps = steps.steps if steps else 0

    def round(self, members: int) -> EntryRange | None:
        """Train, decide, and make an update, if any is to be sent."""
        authors = members - len(self.sparse.ignored)
        self.local.learn(steps_per_round(self.sparse.code, authors, self.entries), self.local.steps)
        if self.is_attacker:
            learned = self.sparse.local - self.sparse.shared_parameters()
            self.sparse.local.sub_(2 * learned)
            return self._published(authors)
        self.outliers.check(self.local.steps)
        with self.outliers.publishing():
            return None if self.outliers.is_muted else self._published(authors)

    def _published(self, authors: int) -> EntryRange:
        code = self.sparse.code
        steps = steps_per_round(code, authors, self.entries)
        header = UpdateHeader(density=code.default_density, steps=steps)
        portion = self.outer_step.choose(header, (), authors)
        entry = self.sparse.publish(self.entries, 1, header, portion)
        self.outer_step.begin_round()
        self.entries += 1
        return entry

    @property
    def accuracy(self) -> float:
        """Return the accuracy of this member's view of the shared model, on local data."""
        with self.sparse.shown():
            [inputs, targets] = self.local.task.test_data  # type: ignore[misc]
            return float((self.sparse.model(inputs).argmax(1) == targets).float().mean())

    @property
    def ignores(self) -> set[int]:
        return {author[0] for author in self.sparse.ignored}


def learn(members: Sequence[Member], rounds: int) -> None:
    """Train all members together. Updates arrive between rounds."""
    for _ in range(rounds):
        for entry in [member.round(len(members)) for member in members]:
            for other in members if entry else ():
                if author_of(entry.log) != author_of(other.sparse.log):  # type: ignore[union-attr]
                    other.sparse.add(entry)  # type: ignore[arg-type]
    assert len({member.sparse.digest for member in members}) == 1, (
        "the sum doesn't depend on who ignores whom"
    )


def assert_as_good_as_alone(members: Sequence[Member], shifts: Sequence[int]) -> None:
    """Compare each member with a copy that makes as many steps and never exchanges anything."""
    for member, shift in zip(members, shifts, strict=True):
        alone = Member(member.index, task_of(member.index, len(members), shift=shift))
        alone.local.learn(member.local.steps, 0)
        inputs, targets = alone.local.task.test_data  # type: ignore[misc]
        accuracy = float((alone.local.model(inputs).argmax(1) == targets).float().mean())
        assert member.accuracy > accuracy - MAX_SHORTFALL, member.index


def test_member_with_shifted_labels_is_isolated_until_fixed() -> None:
    odd, *others = members = [
        Member(index, task_of(index, 3, shift=not index)) for index in range(3)
    ]
    learn(members, 30)
    assert odd.outliers.is_muted
    assert odd.ignores == {1, 2}
    found = odd.outliers.ignored
    assert found is not None
    assert found.is_isolated
    assert found.shared_accuracy < 0.5 < found.local_accuracy
    assert odd.accuracy > found.shared_accuracy + 0.3
    assert_as_good_as_alone(members, shifts=(1, 0, 0))
    assert all(member.ignores <= {0} for member in others)
    odd.learns(task_of(0, 3))
    learn(members, 100)
    assert not any(member.ignores for member in members)
    assert min(member.accuracy for member in members) > 0.95


def test_members_that_ignore_each_other_reconcile() -> None:
    """Neither publishes anything then, so one of them has to start."""
    first, second = members = [Member(index, task_of(index, 2, shift=index)) for index in range(2)]
    learn(members, 30)
    assert (first.ignores, second.ignores) == ({1}, {0})
    assert_as_good_as_alone(members, shifts=(0, 1))
    second.learns(task_of(1, 2))
    learn(members, 250)
    assert not first.ignores | second.ignores
    assert min(first.accuracy, second.accuracy) > 0.95


def test_an_attacker_costs_the_others_nothing() -> None:
    members = [Member(index, task_of(index, 4), is_attacker=not index) for index in range(4)]
    learn(members, 40)
    assert all(member.ignores == {0} for member in members[1:])
    assert min(member.accuracy for member in members[1:]) > 0.93


@pytest.mark.parametrize("alpha", [0.1, 0.3])
def test_honest_members_with_skewed_data_ignore_nobody(alpha: float) -> None:
    members = [Member(index, task_of(index, 4, alpha=alpha)) for index in range(4)]
    learn(members, 40)
    assert not any(member.ignores for member in members)


def test_isolated_member_keeps_its_model_over_restart_and_adoption() -> None:
    members = [Member(index, task_of(index, 3, shift=not index)) for index in range(3)]
    learn(members, 30)
    odd = members[0]
    local = members[0].sparse.local.clone()
    again = Member(0, task_of(0, 3, shift=1))
    again.sparse.sums.load(odd.sparse.sums.values.clone())
    again.sparse.counts = dict(odd.sparse.counts)
    again.outliers.load_state_dict(odd.outliers.state_dict(), local)
    assert again.outliers.ignored == odd.outliers.ignored
    assert again.accuracy == odd.accuracy > odd.outliers.ignored.shared_accuracy + 0.3
    again.sparse.replace_sum({}, None, keep=0.5)
    torch.testing.assert_close(again.sparse.local, local)
    assert again.accuracy == odd.accuracy


def test_nobody_is_ignored_without_a_comparison() -> None:
    model = Member(0, task_of(0, 2)).sparse
    outliers = OutlierFilter(model, lambda values: ModelComparison(0.0))
    outliers.check(1000)
    assert outliers.ignored is None
    assert not outliers.is_muted
