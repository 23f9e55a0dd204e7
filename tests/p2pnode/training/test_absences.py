"""With `distill_absent`, a node keeps the classes of members that have fallen silent."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from p2pnode import Node, Private, Task
from p2pnode.monitoring.alerts import AlertCode
from p2pnode.protocols.api.jobs import Measure
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import PeerId, log_id
from p2pnode.tasks.balanced import BalancedCrossEntropy
from p2pnode.tasks.digits import digits
from p2pnode.tasks.samples import Batch
from p2pnode.training import absences
from p2pnode.training.distillation import Distiller
from p2pnode.training.messages import Apply, TrainLocally
from tests.support.device_sessions import CLASSES, FEATURES, Session, table, table_task
from tests.support.nodes_with_ledger import make as make
from tests.support.nodes_with_ledger import together
from tests.support.waiting import until

ANN, BOB, CAT = (PeerId(bytes([number]) * 32) for number in (1, 2, 3))
SILENT_STEPS = 20


@pytest.fixture(autouse=True)
def short_times(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(absences, "SILENT_STEPS", SILENT_STEPS)
    monkeypatch.setattr(absences, "RENEWAL_STEPS", 1)
    monkeypatch.setattr(absences, "TEACHER_AGE_MIN", 0)


def without_class_zero(**changes: Any) -> Task:
    inputs, labels = table()
    data = (inputs[labels > 0], labels[labels > 0])
    return table_task(**{"train_data": data, "test_data": data, **changes})


class Member(Session):
    """A daemon's training process that is told who its peers are."""

    def __init__(
        self, directory: Path, author: PeerId, task: Callable[[], Task], **settings: Any
    ) -> None:
        settings = {"distill_absent": True, **settings}
        super().__init__(directory, task, author=author[0], device="cpu", mode="sparse", **settings)
        self.sum = self.learner.model  # type: ignore[attr-defined]
        self.log = log_id(author, 0)
        self.absent: tuple[PeerId, ...] = ()

    def round(self, *peers: PeerId, banned: tuple[PeerId, ...] = ()) -> EntryRange:
        first = self.sum.counts.get(self.log, 0)
        job = TrainLocally(
            first, 1, authors=1 + len(peers), log=self.log, peers=peers, banned=banned
        )
        while (result := self.train_locally(job)).is_partial:
            pass
        self.absent = result.absent
        return EntryRange(self.log, first, result.codes)

    def run(self, steps: int, *peers: PeerId, banned: tuple[PeerId, ...] = ()) -> None:
        end = self.local.steps + steps
        while self.local.steps < end:
            self.round(*peers, banned=banned)

    @property
    def teacher(self) -> Tensor | None:
        assert self.local.distiller is not None
        values = [value.flatten() for value in self.local.distiller.teacher_parameters.values()]
        return torch.cat(values).sort().values if values else None

    def recall_of_class_zero(self) -> float:
        inputs, labels = table()
        with self.learner.using_shared_model(), torch.no_grad():
            return float((self.local.model(inputs[labels == 0]).argmax(1) == 0).float().mean())


def exchange(ann: Member, bob: Member, *, rounds: int) -> EntryRange:
    """Let both train together, and return Bob's last update."""
    for _ in range(rounds):
        bob.answer(Apply((ann.round(BOB),)))
        update = bob.round(ANN)
        ann.answer(Apply((update,)))
    return update


def pair(directory: Path) -> tuple[Member, Member]:
    return Member(directory, ANN, without_class_zero), Member(directory, BOB, table_task)


def test_keeps_a_class_that_only_the_absent_member_has(tmp_path: Path) -> None:
    def forgotten(*, distill_absent: bool) -> float:
        sgd = partial(torch.optim.SGD, lr=1.0)
        task = partial(without_class_zero, optimizer=sgd)
        ann = Member(tmp_path, ANN, task, distill_absent=distill_absent)
        bob = Member(tmp_path, BOB, partial(table_task, optimizer=sgd))
        exchange(ann, bob, rounds=20)
        before = ann.recall_of_class_zero()
        ann.run(200)
        return before - ann.recall_of_class_zero()

    without = forgotten(distill_absent=False)
    assert without > 0.3
    assert forgotten(distill_absent=True) < without / 2


def test_the_teacher_is_the_model_of_the_last_update_until_the_member_is_back(
    tmp_path: Path,
) -> None:
    ann, bob = pair(tmp_path)
    exchange(ann, bob, rounds=3)
    at_leaving = ann.sum.shared_parameters().sort().values
    ann.run(3 * SILENT_STEPS, BOB)  # The core notices the silence late.
    assert ann.teacher is None
    ann.run(2 * SILENT_STEPS)
    assert ann.absent == (BOB,)
    torch.testing.assert_close(ann.teacher, at_leaving)
    ann.round(BOB)
    assert (ann.absent, ann.teacher) == ((), None)


def test_a_peer_that_restarts_with_a_new_log_is_not_absent(tmp_path: Path) -> None:
    ann, bob = pair(tmp_path)
    exchange(ann, bob, rounds=3)
    bob.answer(Apply((ann.round(),)))
    assert ann.absent == ()
    bob.log = log_id(BOB, 1)
    for _ in range(8):
        exchange(ann, bob, rounds=1)
        assert ann.absent == ()


def test_the_teacher_survives_a_restart_at_which_nobody_else_becomes_absent(tmp_path: Path) -> None:
    ann, bob = pair(tmp_path)
    exchange(ann, bob, rounds=3)
    ann.run(2 * SILENT_STEPS, CAT)
    ann.checkpoint(tmp_path / "checkpoint", {})
    again = Member(tmp_path, ANN, without_class_zero, resume=tmp_path / "checkpoint")
    again.run(3 * SILENT_STEPS)
    assert again.absent == (BOB,)
    torch.testing.assert_close(again.teacher, ann.teacher)


@pytest.mark.parametrize("cause", ["ban", "ban of another member", "retraction"])
def test_no_teacher_outlives_a_ban_or_a_retraction(tmp_path: Path, cause: str) -> None:
    ann, bob = pair(tmp_path)
    update = exchange(ann, bob, rounds=3)
    ann.run(2 * SILENT_STEPS)
    assert ann.teacher is not None
    if cause == "retraction":
        ann.answer(Apply((), retract=(update,)))
    ann.run(
        2 * SILENT_STEPS, banned={"ban": (BOB,), "ban of another member": (CAT,)}.get(cause, ())
    )
    assert (ann.absent, ann.teacher) == ((), None)


def test_no_teacher_outlives_the_decision_to_ignore_a_member(tmp_path: Path) -> None:
    ann, bob = pair(tmp_path)
    exchange(ann, bob, rounds=3)
    ann.run(2 * SILENT_STEPS)
    assert ann.teacher is not None
    figures = [Measure.VALIDATION_LOSS.value, "1", "2"]
    case = {"ignored": [BOB.hex()], "is_isolated": False, "figures": figures}
    outliers = ann.learner.store.rounds.outliers  # type: ignore[attr-defined]
    outliers.load_state_dict(case, ann.sum.local.clone())
    ann.round()
    assert (ann.absent, ann.teacher) == ((), None)


def test_young_model_is_not_used_as_a_teacher(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(absences, "TEACHER_AGE_MIN", 100)
    ann, bob = pair(tmp_path)
    exchange(ann, bob, rounds=2)
    ann.run(150)
    assert (ann.absent, ann.teacher) == ((), None)


def test_regression_task_tracks_no_absences(tmp_path: Path) -> None:
    data = (table()[0], table()[0][:, :CLASSES])
    task = partial(table_task, train_data=data, test_data=data, loss=nn.functional.mse_loss)
    ann = Member(tmp_path, ANN, task)
    ann.run(SILENT_STEPS, BOB)
    ann.run(2 * SILENT_STEPS)
    assert (ann.absent, ann.teacher) == ((), None)


@pytest.mark.long
def test_a_private_node_does_not_distill(tmp_path: Path) -> None:
    ann = Member(tmp_path, ANN, without_class_zero, private=Private(8, steps=50))
    assert ann.local.distiller is None


def test_only_a_lacking_class_that_falls_below_the_teacher_has_a_cost() -> None:
    model = nn.Sequential(nn.BatchNorm1d(FEATURES), nn.Linear(FEATURES, CLASSES))
    distiller = Distiller(table_task(model, loss=BalancedCrossEntropy(table()[1])))
    distiller.set_teacher(dict(model.named_parameters()))
    inputs, labels = table()
    inputs = 5 * inputs + 3  # The running statistics don't fit these.

    def cost(labels: Tensor, shift: float) -> float:
        outputs = model(inputs).detach() + torch.tensor([shift, 0, 0, 0])
        return float(distiller.add_loss(torch.zeros(()), outputs, Batch(inputs, labels, 128)))

    lacking = labels.clamp(min=1)
    assert cost(lacking, 0.0) == pytest.approx(0, abs=1e-6)
    assert cost(lacking, 2.0) == 0
    assert cost(lacking, -2.0) > 0.1
    assert model[0].num_batches_tracked == 3, "the teacher has statistics of its own"
    assert cost(labels, -2.0) == 0, "the class has appeared in the data"


@pytest.mark.long
async def test_a_daemon_reports_an_absent_member_until_it_is_back(
    make: Callable[..., Node],
) -> None:
    alice = make("alice", digits, mode="sparse", shard_index=0, distill_absent=True)
    make_bob = partial(make, "bob", digits, mode="sparse", shard_index=1)
    async with alice:
        async with together(bob := make_bob()):
            await bob.join(alice.addresses[0])
            bob_id = bob.peer_id
            await until(lambda: alice.status().ledger.participants == 2)
            steps = alice.status().steps
            await until(lambda: alice.status().steps > steps + 100)
        await until(lambda: [peer.id for peer in alice.status().absent] == [bob_id])
        assert AlertCode.MEMBERS_ABSENT in {alert.code for alert in alice.status().alerts}
        async with together(bob := make_bob()):
            await bob.join(alice.addresses[0])
            await until(lambda: not alice.status().absent)
