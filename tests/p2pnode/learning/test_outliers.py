"""Members are ignored for measured harm or oversized updates, and their damage is undone.

These swarms run real rounds in one thread, so every run has the same result.
"""

from __future__ import annotations

import json
import math
import threading
from collections.abc import Callable, Sequence
from functools import partial

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from p2pnode.ipc.watchdog import Heartbeat
from p2pnode.learning.files.checkpoint_file import LEDGER_STATE_KEY
from p2pnode.learning.score import Score, Validation
from p2pnode.learning.scorer import Scorer
from p2pnode.learning.sparse.learner import SparseLearner
from p2pnode.learning.windowed_model import WindowedModel
from p2pnode.protocols.api.jobs import Apply, Drift, Figures, Fingerprint, Measure, TrainLocally
from p2pnode.protocols.encoding.tensors import Model
from p2pnode.protocols.sparse import conflict
from p2pnode.protocols.sparse.code import LEVELS, UpdateHeader
from p2pnode.protocols.sparse.conflict import HARM_MIN
from p2pnode.protocols.sparse.evidence import LossComparison
from p2pnode.protocols.sparse.model import UNIT
from p2pnode.protocols.sparse.outliers import CASES_MAX, INITIAL_RETRY_DELAY
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import PeerId, author_of, log_id
from p2pnode.simulations.training.ledger_model import SimulatedSums
from p2pnode.simulations.training.sparse import SparseLedgerModel
from p2pnode.tasks.runner.host import TaskHost
from p2pnode.tasks.runner.local_steps import LocalSteps
from p2pnode.tasks.runner.signals import DataSignals
from p2pnode.tasks.runner.validation import TaskValidation
from p2pnode.tasks.samples import Samples
from p2pnode.tasks.task import Task
from tests.support.learners import flat_parameters, sparse_model_of

CPU = torch.device("cpu")
RATE = 0.005
MAX_SHORTFALL = 0.03  # Runs that differ only in their batches differ by about one point.

Pairs = tuple[Tensor, Tensor]
Preparation = Callable[[Tensor, Tensor], Pairs]


def table(rows: int, seed: int) -> Pairs:
    """Return rows of 16 measurements and their classes, which follow one rule everywhere."""
    rule = torch.randn(2, 16, 4, generator=torch.Generator().manual_seed(99))
    inputs = torch.randn(rows, 16, generator=torch.Generator().manual_seed(seed))
    return inputs, (inputs @ rule[0] + inputs.abs() @ (rule[1] - rule[1].mean(0)) / 2).argmax(1)


def unchanged(inputs: Tensor, labels: Tensor) -> Pairs:
    return inputs, labels


def shifted_labels(inputs: Tensor, labels: Tensor) -> Pairs:
    return inputs, (labels + 1) % 4


def reversed_columns(inputs: Tensor, labels: Tensor) -> Pairs:
    return inputs.flip(1), labels


def only(*classes: int) -> Preparation:
    def select(inputs: Tensor, labels: Tensor) -> Pairs:
        is_kept = torch.isin(labels, torch.tensor(classes))
        return inputs[is_kept], labels[is_kept]

    return select


def make_task(number: int, prepare: Preparation, rate: float = RATE) -> Task:
    torch.manual_seed(0)
    return Task(
        model=nn.Sequential(nn.Linear(16, 32), nn.ReLU(), nn.Linear(32, 4)),
        train_data=prepare(*table(3000, number)),
        test_data=prepare(*table(500, 50 + number)),
        optimizer=partial(torch.optim.Adam, lr=rate, fused=True),
        batch_size=32,
        loss=nn.functional.cross_entropy,
        eval_batch_size=256,
    )


class OnlyTrainingLosses(Validation):
    """The validation of a host that can score no model."""

    has_losses = False

    def score(self, models: Sequence[Model], *, matches_offset: bool = False) -> None:
        return None


class Member:
    """A node's learner. Its evidence is "validation" data, only "losses", or "none"."""

    def __init__(
        self,
        number: int,
        prepare: Preparation = unchanged,
        *,
        evidence: str = "validation",
        rate: float = RATE,
    ) -> None:
        task = make_task(number, prepare, rate)
        self.prepare = prepare
        self.model = sparse_model_of(task.model, log_id(PeerId(bytes([number]) * 32), 0))
        rng = np.random.default_rng(number)
        samples = Samples.of(task, "train_data", CPU)
        self.local = LocalSteps(task, task.model, samples, rng, threading.Event(), Heartbeat())
        self.host = TaskHost(self.local, DataSignals(), self.model.shapes)
        test = Samples.of(task, "test_data", CPU)
        kinds = {
            "validation": TaskValidation(
                task, test, rng.spawn(1)[0], self.host.holding, beat=lambda: None
            ),
            "losses": OnlyTrainingLosses(),
            "none": None,
        }
        self.host.validation = kinds[evidence]
        store = SimulatedSums(len(self.model.base))
        self.learner = SparseLearner(self.host, self.model, store, steps_per_interval=0)
        self.ever_ignored: set[int] = set()

    @property
    def ignores(self) -> set[int]:
        ignored = self.learner.outliers.ignored
        return {author[0] for author in ignored.members} if ignored else set()

    def accuracy(self, prepare: Preparation | None = None) -> float:
        """Return the accuracy of the shared model as this member sees it, on data like its own."""
        inputs, labels = (prepare or self.prepare)(*table(3000, 100))
        with torch.no_grad(), self.host.holding(self.learner.shared_weights()):
            return float((self.local.model(inputs).argmax(1) == labels).float().mean())


def attacker(number: int) -> Member:
    """Return a member that publishes the opposite of what it learns."""
    member = Member(number)
    task = make_task(number, unchanged)
    samples = Samples.of(task, "train_data", CPU)
    rng = np.random.default_rng(number)
    simulated = SparseLedgerModel(task, member.model.log, samples, rng, 0, torch.neg)
    member.model = simulated.learner.model
    member.host = simulated.host
    member.local = simulated.local
    member.learner = simulated.learner
    return member


def train(members: Sequence[Member], steps: int) -> None:
    """Let each member make this many more steps. A member that trains alone is no author."""
    end = members[0].local.steps + steps
    while members[0].local.steps < end:
        for member in members:
            others = [other for other in members if other is not member]
            publishing = [other for other in others if not other.learner.outliers.is_isolated]
            peers = tuple(author_of(other.model.log) for other in publishing)
            first = member.model.counts.get(member.model.log, 0)
            job = TrainLocally(first, 1, authors=1 + len(peers), peers=peers)
            codes = member.learner.answer(job).codes
            member.ever_ignored |= member.ignores
            if codes:
                deliver(EntryRange(member.model.log, first, codes), others)
    assert len({member.model.digest for member in members}) == 1, "the sum holds every update"


def deliver(entries: EntryRange, members: Sequence[Member]) -> None:
    for member in members:
        member.learner.answer(Apply((entries,)))


def burst(model: WindowedModel, number: int, updates: int, *, levels_below: int = 0) -> EntryRange:
    """Return copies of an entry whose values are near the largest that the code allows."""
    code = model.code
    shape = (code.blocks, code.kept(code.default_compression_ratio))
    places = 2 * np.arange(shape[1])[None] + code.block // 2 - 1
    level = np.full(code.blocks, code.levels(code.default_compression_ratio) - 1 - levels_below)
    signs = np.random.default_rng(number).integers(2, size=shape)
    header = UpdateHeader(compression_ratio=code.default_compression_ratio)
    entry = code.entry(header, places, level, level, np.ones(shape, np.int64), signs)
    return EntryRange(log_id(PeerId(bytes([number]) * 32), 0), 0, entry * updates)


def accuracy_alone(steps: int, prepare: Preparation = unchanged) -> float:
    member = Member(0, prepare)
    train([member], steps)
    return member.accuracy()


@pytest.fixture
def without_correction(monkeypatch: pytest.MonkeyPatch) -> None:
    """As with BatchNorm, or when few members have drift."""
    monkeypatch.setattr("p2pnode.protocols.sparse.outer_step.DRIFT_MIN", math.inf)


# Honest members


@pytest.mark.long
@pytest.mark.parametrize("classes", [[(0, 1), (2, 3)], [(0, 1), (0, 1), (0, 1), (2, 3)]])
def test_members_with_other_classes_ignore_nobody(classes: list[tuple[int, int]]) -> None:
    members = [Member(number, only(*own)) for number, own in enumerate(classes)]
    train(members, 400)
    assert not any(member.ever_ignored for member in members)
    assert not any(member.learner.outliers.warning for member in members)
    assert not any(member.model.excluded for member in members)


@pytest.mark.long
def test_the_backlog_of_a_member_with_other_classes_is_applied() -> None:
    ours, theirs = members = [Member(0, only(0, 1)), Member(1, only(2, 3))]
    backlogs = []
    for member, rounds in [(ours, 10), (theirs, 100)]:
        jobs = [TrainLocally(first, 1) for first in range(rounds)]
        codes = b"".join(member.learner.answer(job).codes for job in jobs)
        backlogs.append(EntryRange(member.model.log, 0, codes))
    deliver(backlogs[0], [theirs])
    deliver(backlogs[1], [ours])
    assert not ours.model.excluded | theirs.model.excluded
    train(members, 100)
    assert not any(member.ever_ignored for member in members)


@pytest.mark.long
@pytest.mark.parametrize("is_restarted", [False, True])
def test_a_converged_member_accepts_a_newcomer_with_other_classes(is_restarted: bool) -> None:
    """Regression test: it compared the newcomer's updates with its own last, tiny ones."""
    ours = Member(0, only(0, 1))
    newcomer = Member(1, only(2, 3))
    for first in range(100):
        ours.local.optimizer.param_groups[0]["lr"] = RATE if first < 15 else RATE / 1000
        codes = ours.learner.answer(TrainLocally(first, 1)).codes
        deliver(EntryRange(ours.model.log, first, codes), [newcomer])
    if is_restarted:
        ours = restarted(ours, only(0, 1))
        ours.local.optimizer.param_groups[0]["lr"] = RATE / 1000
    train([ours, newcomer], 200)
    assert not ours.ever_ignored | newcomer.ever_ignored


@pytest.mark.parametrize("rounds_before", [0, 60])
def test_a_newcomer_does_not_take_a_trained_loss_for_the_untrained_one(rounds_before: int) -> None:
    """Regression test: small differences then looked large, and it warned of honest peers."""
    ours, newcomer = members = [Member(1, evidence="none"), Member(2, evidence="losses")]
    peers = (author_of(ours.model.log),)
    job = TrainLocally(0, 1, authors=2, peers=peers)
    assert newcomer.learner.answer(job).is_partial
    for first in range(rounds_before):
        codes = ours.learner.answer(TrainLocally(first, 1)).codes
        deliver(EntryRange(ours.model.log, first, codes), [newcomer])
    train(members, 20)
    assert (newcomer.learner.outliers._conflicts.untrained_loss is None) == bool(rounds_before)


def test_the_loss_of_a_long_first_round_is_not_the_untrained_one() -> None:
    """Regression test: it was up to 30 times too low, so every later loss looked high."""
    member = Member(0, evidence="losses")
    member.learner.outliers.check(100, 0.08, age=100)
    assert member.learner.outliers._conflicts.untrained_loss is None


@pytest.mark.long
def test_a_higher_learning_rate_that_helps_is_accepted() -> None:
    slow, fast = members = [Member(0, rate=RATE / 30), Member(1)]
    train(members, 40)
    assert slow.model.excluded, "its updates are large"
    train(members, 230)
    assert not slow.ever_ignored
    assert slow.accuracy() == fast.accuracy() > 0.8


@pytest.mark.long
@pytest.mark.usefixtures("without_correction")
def test_loss_that_stays_low_after_a_trial_is_not_a_conflict() -> None:
    """Here the other member corrects its data. A lower learning rate has the same effect."""
    ours, theirs = members = [
        Member(0, evidence="losses"),
        Member(1, reversed_columns, evidence="none"),
    ]
    for _ in range(100):
        train(members, 10)
        if ours.learner.outliers.is_muted:
            break
    assert ours.learner.outliers.is_muted, "no trial has begun"
    theirs.local.feed = Member(1).local.feed
    train(members, 300)
    assert not ours.ever_ignored
    assert ours.learner.outliers.warning is None


@pytest.mark.slow
@pytest.mark.parametrize("start", [120, 160])
def test_a_short_spike_of_the_loss_starts_no_trial(start: int) -> None:
    """Regression test: the loss recovered by itself, which passed for the trial's benefit."""
    ours, _ = members = [Member(0, only(0, 1), evidence="losses"), Member(1, only(2, 3))]
    train(members, start)
    usual_feed = ours.local.feed
    ours.local.feed = Member(0, lambda *pairs: only(0, 1)(*shifted_labels(*pairs))).local.feed
    train(members, 10)
    ours.local.feed = usual_feed
    for _ in range(16):
        train(members, 10)
        assert not ours.learner.outliers.is_muted


def test_a_trial_changes_neither_the_shared_model_nor_the_final_update() -> None:
    odd, *others = members = [Member(0, shifted_labels), Member(1), Member(2)]
    for _ in range(100):
        train(members, 2)
        if odd.model.exclusions and odd.model.exclusions[0].total.any():
            break
    assert odd.learner.outliers.is_muted
    assert not odd.ignores
    assert torch.equal(odd.model.shared_parameters(), others[0].model.unfiltered_parameters())
    odd.learner.finishing.request({})
    first = odd.model.counts[odd.model.log]
    assert odd.learner.answer(TrainLocally(first, 1)).codes
    assert not odd.model.excluded


# Conflicts


@pytest.mark.long
@pytest.mark.parametrize(
    ("prepare", "evidence", "measure"),
    [
        (shifted_labels, "validation", Measure.ACCURACY),
        (reversed_columns, "validation", Measure.ACCURACY),
        (reversed_columns, "losses", Measure.TRAINING_LOSS),
    ],
)
def test_outlier_is_isolated_and_matches_training_alone(
    prepare: Preparation, evidence: str, measure: Measure
) -> None:
    odd, *others = members = [
        Member(number, prepare if number == 0 else unchanged, evidence=evidence)
        for number in range(3)
    ]
    train(members, 450)
    ignored = odd.learner.outliers.ignored
    assert ignored is not None
    assert ignored.is_isolated
    assert ignored.figures.measure is measure
    assert (ignored.figures.own > ignored.figures.shared) == (measure is Measure.ACCURACY)
    assert odd.accuracy() > accuracy_alone(450, prepare) - MAX_SHORTFALL
    assert all(member.ever_ignored <= {0} for member in others)
    assert min(member.accuracy() for member in others) > accuracy_alone(450) - MAX_SHORTFALL


@pytest.mark.long
def test_a_member_that_may_be_memorizing_its_samples_is_only_warned(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Scorer, "memorization", 1.0)
    odd = Member(0, reversed_columns, evidence="losses")
    train([odd, Member(1, evidence="none")], 400)
    assert not odd.ever_ignored
    assert odd.learner.outliers.warning is not None


@pytest.mark.slow
@pytest.mark.usefixtures("without_correction")
def test_severe_and_lasting_harm_needs_no_trial(monkeypatch: pytest.MonkeyPatch) -> None:
    """On an easy task, the training loss is too low for a trial to show a benefit."""
    monkeypatch.setattr(conflict, "BENEFIT_MIN", math.inf)
    odd, *_ = members = [Member(0, shifted_labels), Member(1), Member(2)]
    train(members, 350)
    assert odd.learner.outliers.is_isolated


@pytest.mark.long
@pytest.mark.parametrize("evidence", ["validation", "losses"])
@pytest.mark.parametrize(("honest", "odd"), [(1, 1), (2, 1), (2, 2)])
def test_drift_correction_does_not_hide_wrong_labels(honest: int, odd: int, evidence: str) -> None:
    preparations = [unchanged] * honest + [shifted_labels] * odd
    members = [Member(*each, evidence=evidence) for each in enumerate(preparations)]
    train(members, 70)
    assert members[0].learner.vote.drift is Drift.CORRECTED
    train(members, 380)
    for member in members[:honest]:
        assert member.ever_ignored.isdisjoint(range(honest))
        assert member.accuracy() > accuracy_alone(450) - MAX_SHORTFALL


@pytest.mark.slow
def test_private_node_makes_no_data_dependent_decision() -> None:
    members = [Member(0, shifted_labels, evidence="none"), Member(1, evidence="none")]
    for _ in range(30):
        train(members, 10)
        assert not any(member.model.excluded for member in members)


def restarted(member: Member, prepare: Preparation) -> Member:
    """Return a new member with the sum and the saved state of another."""
    again = Member(member.model.log[0], prepare)
    again.model.load_sum(member.model.counts, member.model.sums.values.clone())
    again.model.materialize()
    again.local.steps = member.local.steps
    state = json.loads(json.dumps(member.learner.outliers.state_dict(), allow_nan=False))
    again.learner.outliers.load_state_dict(state, flat_parameters(member.learner))
    return again


@pytest.mark.long
def test_an_isolated_member_keeps_its_model_until_its_data_is_corrected() -> None:
    odd, *others = members = [Member(0, shifted_labels), Member(1), Member(2)]
    train(members, 300)
    still_odd = restarted(odd, shifted_labels)
    assert still_odd.learner.outliers.ignored == odd.learner.outliers.ignored
    train([still_odd, *others], 30)
    assert still_odd.learner.outliers.is_isolated

    corrected = restarted(still_odd, unchanged)
    train([corrected, *others], 30)
    assert not corrected.ignores
    assert corrected.accuracy() > 0.8

    local = flat_parameters(odd.learner)
    odd.learner.adopt({}, torch.zeros_like(odd.model.sums.values), keep=0.5)
    torch.testing.assert_close(odd.model.shared_parameters(), local)


@pytest.mark.long
def test_one_of_two_isolated_members_starts_to_publish_again() -> None:
    """Otherwise the other could never find out that the conflict has ended."""
    members = [Member(0), Member(1, shifted_labels)]
    train(members, 60)
    state = {"is_isolated": True, "figures": [Measure.ACCURACY.value, "0.9", "0.4"]}
    for member, other in zip(members, reversed(members), strict=True):
        member.local.learn(100, 0)
        member.model.reset_to(flat_parameters(member.learner))
        ignored = {"ignored": [author_of(other.model.log).hex()]}
        member.learner.outliers.load_state_dict(state | ignored, flat_parameters(member.learner))
    train(members, 20)
    assert all(member.learner.outliers.is_isolated for member in members)
    train(members, 2 * INITIAL_RETRY_DELAY + 100)
    assert [member.learner.outliers.is_isolated for member in members] == [False, True]
    assert min(member.accuracy() for member in members) > 0.85


@pytest.mark.long
@pytest.mark.parametrize("honest", [1, 2, 3])
def test_negated_updates_cost_the_others_little(honest: int) -> None:
    members = [Member(number) for number in range(honest)]
    train([*members, attacker(9)], 400)
    assert all(member.ever_ignored == {9} for member in members)
    assert min(member.accuracy() for member in members) > accuracy_alone(400) - MAX_SHORTFALL


@pytest.mark.long
def test_the_best_recent_model_returns_when_a_member_is_ignored() -> None:
    """The victim's learning rate has decayed, so training could not repair the damage."""
    victim, culprit = Member(0), Member(1)
    train([victim, culprit], 300)
    before = victim.accuracy()
    victim.local.set_rates(0, factor=0.001)
    small = burst(victim.model, 9, 40, levels_below=24)
    width = victim.model.width
    for first in range(20):  # Each is within the limit.
        deliver(EntryRange(small.log, first, small.codes[:width]), [victim])
    assert not victim.model.excluded
    train([victim], 90)
    assert victim.accuracy() < before - 0.1

    large = burst(victim.model, 9, 300)
    deliver(EntryRange(large.log, 20, large.codes), [victim])
    train([victim], 250)
    assert victim.ignores == {9}
    assert victim.accuracy() > before - MAX_SHORTFALL


# Size


@pytest.mark.long
@pytest.mark.parametrize("evidence", ["validation", "losses", "none"])
def test_a_learning_rate_100_times_too_high_costs_the_other_member_nothing(evidence: str) -> None:
    sound = Member(0, evidence=evidence)
    train([sound, Member(1, rate=100 * RATE)], 250)
    ignored = sound.learner.outliers.ignored
    assert ignored is not None
    assert not ignored.is_isolated
    assert ignored.figures.measure is Measure.UPDATE_SIZE
    assert sound.accuracy() > accuracy_alone(250) - MAX_SHORTFALL


@pytest.mark.long
@pytest.mark.parametrize(("updates", "levels_below"), [(1, 0), (300, 0), (300, 16)])
def test_a_burst_never_reaches_the_model(updates: int, levels_below: int) -> None:
    members = [Member(number) for number in range(2)]
    train(members, 200)
    before = members[0].model.shared_parameters()
    deliver(burst(members[0].model, 9, updates, levels_below=levels_below), members)
    assert torch.equal(members[0].model.shared_parameters(), before)
    train(members, 100)
    assert all(member.ever_ignored == {9} for member in members)
    assert min(member.accuracy() for member in members) > 0.85


@pytest.mark.slow
def test_a_burst_on_one_parameter_never_reaches_the_model() -> None:
    """Each of these updates has the usual size, and their sum is within a random walk's reach."""
    members = [Member(number) for number in range(2)]
    train(members, 100)
    model = members[0].model
    code = model.code
    shape = (1, code.kept(code.default_compression_ratio))
    places = np.arange(code.block - shape[1], code.block)[None]
    is_high = (places == code.block - 1).astype(np.int64)
    high = np.array([np.searchsorted(LEVELS, 0.1 / UNIT)])
    header = UpdateHeader(compression_ratio=code.default_compression_ratio)
    entry = code.entry(header, places, 0 * high, high, is_high, 0 * is_high)
    before = model.shared_parameters()
    deliver(EntryRange(log_id(PeerId(bytes([9]) * 32), 0), 0, 300 * entry), members)
    assert torch.equal(model.shared_parameters(), before)
    train(members, 100)
    assert all(member.ever_ignored == {9} for member in members)


@pytest.mark.slow
def test_harmful_updates_stay_out_when_many_small_ones_follow() -> None:
    """Regression test: their sum fell below the limit, which grows with their number."""
    ours, culprit = members = [Member(1), Member(2, rate=100 * RATE, evidence="none")]
    train(members, 120)
    assert ours.ignores == {2}
    code = ours.model.code
    small = burst(ours.model, 2, 2000, levels_below=code.levels(code.default_compression_ratio) - 2)
    deliver(EntryRange(small.log, culprit.model.counts[small.log], small.codes), [ours])
    train([ours], 20)
    assert ours.ignores == {2}


@pytest.mark.long
def test_a_member_that_is_still_warming_up_ignores_nobody() -> None:
    early, late = members = [Member(number, evidence="losses") for number in range(2)]
    early.local.task.schedule = lambda age: min(1.0, (early.local.steps + 1) / 500)
    late.local.task.schedule = lambda age: min(1.0, (late.local.steps + 1) / 500)
    while early.local.steps < 100:
        first = early.model.counts.get(early.model.log, 0)
        codes = early.learner.answer(TrainLocally(first, 1)).codes
        deliver(EntryRange(early.model.log, first, codes), [late])
    train(members, 600)
    assert not late.ever_ignored
    assert not late.model.excluded


@pytest.mark.slow
def test_a_member_with_a_low_learning_rate_accepts_the_size_of_the_majority() -> None:
    slow = Member(0, evidence="losses", rate=RATE / 30)
    train([slow, *(Member(number, evidence="losses") for number in (1, 2, 3))], 150)
    assert not slow.ever_ignored
    assert slow.accuracy() > 0.8


def swarm_with_newcomer(*, rounds_before: int, rate: float = RATE) -> list[Member]:
    """Return a member that has trained alone, and a newcomer. Neither has validation data."""
    early = Member(0, evidence="losses")
    newcomer = Member(1, evidence="losses", rate=rate)
    for first in range(rounds_before):
        codes = early.learner.answer(TrainLocally(first, 1)).codes
        deliver(EntryRange(early.model.log, first, codes), [newcomer])
    return [early, newcomer]


@pytest.mark.slow
def test_a_newcomer_with_a_low_learning_rate_accepts_small_changes_to_a_trained_model() -> None:
    _, newcomer = members = swarm_with_newcomer(rounds_before=60, rate=RATE / 30)
    train(members, 150)
    assert not newcomer.ever_ignored


@pytest.mark.long
def test_an_ignored_member_is_accepted_once_the_local_learning_rate_has_risen() -> None:
    _, newcomer = members = swarm_with_newcomer(rounds_before=5)
    newcomer.local.task.schedule = lambda age: 0.02 if newcomer.local.steps < 150 else 1.0
    train(members, 500)
    assert newcomer.ever_ignored == {0}
    assert not newcomer.model.excluded


@pytest.mark.long
def test_many_attackers_take_bounded_memory() -> None:
    members = [Member(number) for number in range(2)]
    train(members, 100)
    for number in range(10, 10 + 2 * CASES_MAX):
        deliver(burst(members[0].model, number, 300), members)
        train(members, 45)
        assert len(members[0].model.exclusions) <= CASES_MAX
    assert len(members[0].ignores) == 2 * CASES_MAX
    assert members[0].accuracy() > 0.85


def test_a_small_update_does_not_hide_the_large_one_before_it() -> None:
    members = [Member(number) for number in range(2)]
    train(members, 200)
    model = members[0].model
    before = model.shared_parameters()
    large = burst(model, 9, 1)
    small = burst(model, 9, 1, levels_below=100)
    deliver(EntryRange(large.log, 0, large.codes + small.codes), members)
    assert torch.equal(model.shared_parameters(), before)


def test_a_paused_member_applies_only_the_harmless_updates_that_it_holds_back() -> None:
    slow = Member(0, rate=RATE / 20)
    fast = Member(1)
    deliver(EntryRange(slow.model.log, 0, slow.learner.answer(TrainLocally(0, 1)).codes), [fast])
    codes = b"".join(fast.learner.answer(TrainLocally(first, 1)).codes for first in range(10))
    deliver(EntryRange(fast.model.log, 0, codes), [slow])
    harmful = burst(slow.model, 9, 1)
    deliver(harmful, [slow])

    slow.learner.answer(Fingerprint())
    assert slow.model.excluded == {author_of(fast.model.log), author_of(harmful.log)}
    slow.learner.answer(Fingerprint(is_paused=True))
    assert slow.model.excluded == {author_of(harmful.log)}
    assert not slow.ignores


class NanValidation(Validation):
    """Simulates an `evaluate` that averages over no samples."""

    has_losses = True

    def score(self, models: Sequence[Model], *, matches_offset: bool = False) -> list[Score]:
        """A third model is the untrained one. With NaN for it, no model is compared again."""
        return [Score(loss=loss) for loss in (math.nan, math.nan, 1.39)[: len(models)]]


def test_nan_validation_loss_does_not_admit_a_burst() -> None:
    member = Member(0)
    member.host.validation = NanValidation()
    train([member], 150)
    deliver(burst(member.model, 9, 300), [member])
    train([member], 50)
    assert member.ignores == {9}


@pytest.mark.parametrize(("shared_loss", "is_harmed"), [(3.44, False), (6.0, True)])
def test_an_overfitted_model_is_not_harmed_by_one_that_is_as_bad(
    shared_loss: float, is_harmed: bool
) -> None:
    comparison = LossComparison(
        figures=Figures(Measure.VALIDATION_LOSS, 3.43, shared_loss),
        untrained_loss=1.39,
        own_loss=3.43,
        shared_loss=shared_loss,
        adjusted_loss=shared_loss,
    )
    assert (comparison.harm >= HARM_MIN) == is_harmed


# Restarts and other sums


def test_a_restart_during_a_trial_does_not_undo_the_updates_that_were_held_back() -> None:
    odd, *_ = members = [Member(0, shifted_labels), Member(1), Member(2)]
    for _ in range(100):
        train(members, 2)
        if odd.model.exclusions and odd.model.exclusions[0].total.any():
            break
    assert odd.model.excluded
    assert not odd.ignores

    again = Member(0, shifted_labels)
    again.learner.resumption.expect(
        odd.learner.save_state({})[LEDGER_STATE_KEY], odd.host.parameters()
    )
    again.learner.restore(odd.model.counts, odd.model.sums.values, ends=odd.model.counts)
    assert torch.equal(flat_parameters(again.learner), odd.model.unfiltered_parameters())


@pytest.mark.parametrize("is_burst_first", [False, True])
def test_a_rollback_leaves_neither_the_adopted_sum_nor_a_burst(is_burst_first: bool) -> None:
    member = Member(0)
    train([member], 100)
    model = member.model
    accuracy = member.accuracy()
    if is_burst_first:
        deliver(burst(model, 9, 300), [member])
    counts = dict(model.counts)
    values = model.sums.values.clone()

    member.learner.adopt(counts, -values, probation_rounds=8)
    if not is_burst_first:
        deliver(burst(model, 9, 300), [member])
    assert model.excluded
    member.learner.roll_back(counts, values)
    assert member.accuracy() > accuracy - MAX_SHORTFALL
