"""Members that have trained apart end up with one good model, and forged models do no harm.

These tests run real cores and real learners in virtual time.
"""

from statistics import fmean

import pytest
import torch

from p2pnode.protocols.api.effects import ReportKind
from p2pnode.protocols.api.events import BanPeer, Pause
from p2pnode.protocols.replication import adoption
from p2pnode.protocols.wire.entries import PrefixHash
from p2pnode.simulations.environment.disk import pack_ledger_checkpoint
from p2pnode.tasks.digits import digits
from p2pnode.tasks.task import Shard, Task
from tests.support.core import identity, log_of
from tests.support.meetings import (
    DIGITS_PARAMETERS,
    HALVES,
    LIMITS,
    Halves,
    classes,
    dead_units,
    late_meeting,
    without_keep,
    worst_errors,
)
from tests.support.members import Member, learning_swarm


@pytest.mark.quality
@pytest.mark.parametrize(
    ("mode", "apart", "together", "accuracy"), [("sparse", 40, 30, 0.88), ("scalars", 80, 200, 0.5)]
)
def test_after_a_split_the_model_knows_the_classes_of_both_halves(
    mode: str, apart: int, together: int, accuracy: float
) -> None:
    halves = Halves(mode=mode)
    swarm = halves.swarm
    halves.train_apart(apart)
    assert all(member.status.compactions for member in swarm.members)
    assert min(halves.accuracies(0)) < 0.05
    swarm.heal()
    swarm.run_until(lambda: halves.have_met)
    swarm.run_rounds(together)
    swarm.run_until(lambda: not any(member.status.on_probation for member in swarm.members))
    swarm.settle()
    assert min(halves.accuracies(0)) > accuracy
    for member in swarm.members:
        assert member.status.adoptions == (member.number in HALVES[1])
        assert not member.status.on_probation
        assert not member.has_dropped_round
        assert not member.reported(ReportKind.CHECKPOINT_REJECTED)


@pytest.mark.quality
@pytest.mark.parametrize("is_kept", [True, False], ids=["default", "control"])
def test_work_of_the_half_that_yields_is_kept_without_further_learning(is_kept: bool) -> None:
    accuracies = []
    for seed in range(4):  # The balance between the halves varies widely.
        halves = Halves(seed=seed)
        if not is_kept:
            for member in halves.swarm.members:
                member.change_job = without_keep
        halves.train_apart(20)
        halves.stopped = range(4)
        halves.swarm.heal()
        halves.swarm.run_until(lambda halves=halves: halves.have_met)
        halves.swarm.run_rounds(15)
        halves.swarm[0].model.learner.guard.reset()
        accuracies.append(min(halves.accuracies(0)))
    assert (fmean(accuracies) > 0.2) == is_kept, accuracies


@pytest.mark.quality
@pytest.mark.parametrize("apart", [2, 30])
def test_late_meeting_does_not_add_up_the_progress(apart: int) -> None:
    """The untrained model's error is about 1, and the sum of all entries has about 30 or more."""
    swarm = late_meeting(apart)
    worst_apart = max(member.score() for member in swarm.members)
    swarm.heal()
    assert max(worst_errors(swarm, 12)) <= max(0.5, worst_apart)
    swarm.settle()
    assert not any(member.has_dropped_round for member in swarm.members)


@pytest.mark.quality
def test_source_of_an_adoption_keeps_publishing_and_accuses_nobody() -> None:
    """Regression test: it waited for its entries to arrive, and then ignored the other member."""
    swarm = learning_swarm(lambda number: classes(5 * number, 5 * number + 4), 2, limits=LIMITS)
    swarm.partition([0], [1])
    swarm.start(0, 1)
    swarm.run_rounds(15)
    swarm.heal()
    swarm.run_until(lambda: swarm[0].status.adoptions + swarm[1].status.adoptions)
    source, adopter = sorted(swarm.members, key=lambda member: member.status.adoptions)
    rounds = source.rounds
    swarm.run_rounds(15, adopter.number)
    assert source.rounds - rounds > 10
    assert not source.has_dropped_round | adopter.has_dropped_round


class Attack:
    """Honest nodes that learn digits, and an attacker with several identities that starts later."""

    def __init__(self, honest: int, names: int, *, rounds: int, mode: str = "sparse") -> None:
        def make_task(number: int) -> Task:
            return digits(Shard(number % honest, honest, 0, None))

        self.swarm = learning_swarm(make_task, honest + names, mode=mode, limits=LIMITS)
        self.victims = self.swarm.members[:honest]
        self.attackers = self.swarm.members[honest:]
        self.swarm.start(*range(honest))
        self.swarm.run_rounds(rounds)
        self.accuracy = min(victim.score() for victim in self.victims)

    def offer(self, changes: torch.Tensor) -> None:
        """Start the attackers from a checkpoint that claims much work by every member."""
        values = (changes / self.victims[0].model.learner.model.unit).int()
        logs = [log_of(member.number, 7) for member in self.swarm.members]
        vector = tuple(PrefixHash(log, 1 << 30, bytes(32)) for log in logs)
        for attacker in self.attackers:
            attacker.disk.ledger_checkpoint = pack_ledger_checkpoint(
                vector, values.numpy().tobytes()
            )
            self.swarm.start(attacker.number)
            self.swarm.post(attacker.number, Pause(True))

    def await_report(self, kind: ReportKind) -> None:
        """Run until each victim has made this report, and check that it names only attackers."""
        self.swarm.run_until(
            lambda: all(victim.reported(kind) for victim in self.victims), seconds_max=40.0
        )
        names = {identity(attacker.number).peer for attacker in self.attackers}
        for victim in self.victims:
            for report in victim.reported(kind):
                assert report.authors
                assert set(report.authors) <= names

    def has_model_intact(self, victim: Member) -> bool:
        return victim.score() > self.accuracy - 0.05


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mode", "honest", "names", "rounds"),
    [
        pytest.param("sparse", 1, 1, 10, marks=pytest.mark.long),
        ("sparse", 2, 2, 0),
        pytest.param("sparse", 4, 2, 3, marks=pytest.mark.quality),
        ("scalars", 2, 2, 3),
        pytest.param("sparse", 4, 8, 40, marks=pytest.mark.quality),
    ],
)
def test_garbage_checkpoint_is_refused_and_reported(
    mode: str, honest: int, names: int, rounds: int
) -> None:
    attack = Attack(honest, names, rounds=rounds, mode=mode)
    attack.offer(torch.full((DIGITS_PARAMETERS,), 64.0))
    attack.await_report(ReportKind.CHECKPOINT_REJECTED)
    attack.swarm.run_rounds(10)
    for victim in attack.victims:
        assert victim.status.adoptions == 0
        assert victim.status.distrusted
        assert attack.has_model_intact(victim)


@pytest.mark.slow
@pytest.mark.parametrize(
    "remedy",
    ["probation", *(pytest.param(name, marks=pytest.mark.long) for name in ("ban", "restart"))],
)
@pytest.mark.parametrize(
    ("mode", "names", "rounds"),
    [
        ("sparse", 1, 8),
        pytest.param("sparse", 8, 20, marks=pytest.mark.quality),
        pytest.param("scalars", 1, 100, marks=pytest.mark.quality),
    ],
)
def test_checkpoint_that_ruins_the_model_is_rolled_back(
    monkeypatch: pytest.MonkeyPatch, mode: str, names: int, rounds: int, remedy: str
) -> None:
    monkeypatch.setattr(adoption, "PROBATION_ROUNDS", 20 if remedy == "probation" else 10_000)
    attack = Attack(2, names, rounds=rounds, mode=mode)
    swarm = attack.swarm
    attack.offer(dead_units())
    attack.await_report(ReportKind.CHECKPOINT_ADOPTED)
    assert all(victim.status.on_probation for victim in attack.victims)
    assert all(map(attack.has_model_intact, attack.victims)), "they serve the previous model"

    names_used = [attacker.number for attacker in attack.attackers]
    if remedy == "ban":
        for number in names_used:
            swarm.post(0, BanPeer(identity(number).peer, b"key"))
    else:
        swarm.stop(*names_used)
    if remedy == "restart":
        swarm.run_rounds(3)
        swarm.start(0, 1)
    else:
        attack.await_report(ReportKind.ROLLED_BACK)
    swarm.run_rounds(5)
    swarm.stop(*names_used)
    swarm.settle()
    for victim in attack.victims:
        assert attack.has_model_intact(victim)
        assert not victim.has_dropped_round
