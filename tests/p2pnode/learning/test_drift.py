"""Members with different data reach the optimum of all data, which least squares gives exactly."""

import math
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from p2pnode.protocols.api.jobs import Apply, Drift, TakeSteps
from p2pnode.protocols.sparse import outer_step
from p2pnode.protocols.sparse.code import UpdateHeader
from p2pnode.protocols.sparse.model import Lead
from p2pnode.protocols.sparse.summary import Share, SwarmSummary
from p2pnode.protocols.sparse.sync_interval import ROUND_STEPS
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import PeerId, author_of, log_id
from p2pnode.tasks.task import Task
from tests.support.inline_learners import daemon_learner

FEATURES = 64
ERROR_MAX = 0.15  # Relative to the error of the mean of the members' own optima.
HALF = Share(fraction=0.5, swarm_steps=ROUND_STEPS)
PAIR = SwarmSummary(
    members=2,
    weight=0.5,
    effective_members=2,
    usual_steps=ROUND_STEPS,
    by_weight=HALF,
    by_speed=HALF,
)


class Member:
    """Its `kind` of data has an optimum of its own, and other features that matter most."""

    def __init__(
        self, number: int, kind: int, *, rows: int = 256, start: int = 0, **settings: object
    ) -> None:
        optimum, scales = torch.rand(2, FEATURES, generator=torch.Generator().manual_seed(kind))
        generator = torch.Generator().manual_seed(100 + number)
        self.optimum = optimum - 0.5
        self.inputs = torch.randn(rows, FEATURES, generator=generator) * (0.2 + 2 * scales**2)
        self.targets = self.inputs @ self.optimum[:, None]
        model = nn.Linear(FEATURES, 1, bias=False)
        nn.init.zeros_(model.weight)
        task = Task(
            model=model,
            train_data=(self.inputs, self.targets),
            test_data=(self.inputs, self.targets),
            optimizer=partial(torch.optim.SGD, lr=0.02),
            batch_size=256,
            loss=nn.functional.mse_loss,
        )
        task = replace(task, **settings)  # type: ignore[arg-type]
        log = log_id(PeerId(bytes([number]) * 32), start)
        self.learner = daemon_learner(task, log, seed=0)
        self.learner.host.validation = None
        self.model = self.learner.model
        self.period = 1
        self.forges_votes = False

    def work(self, peers: Sequence[Member], **terms: Any) -> EntryRange:
        first = self.model.counts.get(self.model.log, 0)
        authors = tuple(author_of(peer.model.log) for peer in peers)
        codes = self.learner.answer(
            TakeSteps(first, 1, 1 + len(peers), peers=authors, **terms)
        ).codes
        if codes and self.forges_votes:
            flag = bool(first % 2)
            header = replace(UpdateHeader.unpack(codes), votes=flag)
            codes = header.pack()[:1] + codes[1:]
        return EntryRange(self.model.log, first, codes)


def train(members: Sequence[Member], jobs: int, **terms: Any) -> list[EntryRange]:
    """Return the updates. A round has about five jobs."""
    updates = []
    for job in range(jobs):
        for member in members:
            peers = [other for other in members if other is not member]
            if job % member.period == 0 and (update := member.work(peers, **terms)).codes:
                updates.append(update)
                for peer in peers:
                    peer.learner.answer(Apply((update,)))
    return updates


def error(members: Sequence[Member]) -> float:
    inputs = torch.cat([member.inputs for member in members])
    targets = torch.cat([member.targets for member in members])
    pooled: Tensor = torch.linalg.lstsq(inputs, targets).solution.flatten()
    mean = torch.stack([member.optimum for member in members]).mean(0)
    return float(members[0].model.shared_parameters().dist(pooled) / mean.dist(pooled))


def different(count: int, **settings: object) -> list[Member]:
    return [Member(number, number, rows=256, start=0, **settings) for number in range(count)]


def states(members: Sequence[Member]) -> set[Drift]:
    return {member.learner.vote.drift for member in members}


@pytest.mark.slow
@pytest.mark.parametrize("count", [2, 4, pytest.param(32, marks=pytest.mark.quality)])
def test_members_with_different_data_reach_the_pooled_optimum(count: int) -> None:
    members = different(count)
    train(members, 200)
    assert states(members) == {Drift.CORRECTED}
    assert error(members) < ERROR_MAX


@pytest.mark.quality
def test_plain_averaging_misses_it() -> None:
    members = different(4)
    for member in members:
        member.learner.outer_step.only_averages = True
    train(members, 200)
    assert states(members) == {Drift.ONLY_AVERAGES}
    assert error(members) > 2 * ERROR_MAX


@pytest.mark.quality
def test_samples_decide_the_weights_and_speed_does_not() -> None:
    members = [Member(0, 0, rows=512), Member(1, 1), Member(2, 2)]
    members[0].period = 3
    train(members, 400)
    assert error(members) < ERROR_MAX


@pytest.mark.slow
def test_the_variates_still_cancel_after_an_arrival() -> None:
    *old, late = members = different(3)
    late.learner.answer(Apply(tuple(train(old, 100))))
    while not (first := late.work(old)).codes:
        pass
    for member in old:
        member.learner.answer(Apply((first,)))
    train(members, 50)
    corrections = [member.learner.vote.correction for member in members]
    variates = torch.stack([each.variate for each in corrections if each is not None])
    assert variates.sum(0).norm() < 0.1 * variates.norm(dim=1).mean()


@pytest.mark.quality
def test_the_variates_heal_after_a_departure_and_after_a_restart() -> None:
    members = different(3)
    updates = train(members, 100)
    updates += train(members[:2], 800)
    assert error(members[:2]) < ERROR_MAX
    members[2] = Member(2, 2, start=1)
    members[2].learner.answer(Apply(tuple(updates)))
    train(members, 300)
    assert states(members) == {Drift.CORRECTED}
    assert error(members) < ERROR_MAX


@pytest.mark.slow
@pytest.mark.parametrize("restarts", [False, True])
def test_the_others_shed_their_variates_when_a_member_loses_its_own(restarts: bool) -> None:
    def variate() -> float:
        assert members[0].learner.vote.correction is not None
        return float(members[0].learner.vote.correction.variate.norm())

    members = different(3)
    updates = train(members, 100)
    before = variate()
    del members[2]
    if restarts:
        members.append(Member(2, 2, start=1))
        members[2].learner.answer(Apply(tuple(updates)))
    smallest = before
    for _ in range(15):
        train(members, 1)
        smallest = min(smallest, variate())
    assert smallest < 0.2 * before


@pytest.mark.slow
def test_the_last_member_trains_without_a_correction() -> None:
    last, _ = members = different(2)
    train(members, 100)
    assert last.learner.host.optimizers.correction.drift
    train([last], 5)
    assert not last.learner.host.optimizers.correction.drift


@pytest.mark.quality
def test_one_odd_member_begins_the_correction(monkeypatch: pytest.MonkeyPatch) -> None:
    members = [*(Member(number, 0) for number in range(4)), Member(4, 1)]
    odd_rule = members[4].learner.outer_step
    measured = outer_step.OuterStep.has_drift.fget
    only_odd = property(lambda rule: rule is odd_rule and measured(rule))
    monkeypatch.setattr(outer_step.OuterStep, "has_drift", only_odd)
    train(members, 200)
    assert states(members) == {Drift.CORRECTED}
    assert error(members) < ERROR_MAX


@pytest.mark.quality
def test_the_correction_ends_once_the_only_voter_drops_its_rounds() -> None:
    *alike, odd = members = [*(Member(number, 0) for number in range(4)), Member(4, 1)]
    for member in alike:
        member.learner.outer_step.only_averages = True  # They never vote.
    train(members, 100)
    assert states(alike) == {Drift.CORRECTED}
    odd.learner.rounds.limit.factor = 0.0
    train(members, 20)
    assert Drift.CORRECTED not in states(alike)


def test_a_crowd_corrects_drift_without_measuring_it() -> None:
    member = Member(0, 0)
    for count, expected in ((30, Drift.NONE), (31, Drift.CORRECTED)):
        peers = tuple(PeerId(bytes([number + 1]) * 32) for number in range(count))
        for _ in range(20):
            first = member.model.counts.get(member.model.log, 0)
            member.learner.answer(TakeSteps(first, 1, 1 + count, peers=peers))
        assert member.learner.vote.drift is expected


@pytest.mark.quality
def test_a_member_counts_as_much_whatever_its_learning_rate() -> None:
    members = [*different(2), Member(2, 2, optimizer=partial(torch.optim.SGD, lr=0.006))]
    train(members, 400)
    assert error(members) < ERROR_MAX


@pytest.mark.quality
def test_the_model_recovers_soon_after_a_member_has_stalled() -> None:
    stalled, *others = members = different(3)
    train(members, 30)
    stalled.learner.answer(Apply(tuple(train(others, 250))))
    train(members, 60)
    assert error(members) < 2 * ERROR_MAX


@pytest.mark.quality
def test_the_variates_still_cancel_after_a_short_stall_of_the_largest_member() -> None:
    stalled, *others = members = [Member(0, 0, rows=2048), Member(1, 1), Member(2, 2)]
    train(members, 30)
    stalled.learner.answer(Apply(tuple(train(others, 60))))
    train(members, 60)
    assert error(members) < 2 * ERROR_MAX


@pytest.mark.quality
def test_a_very_slow_member_does_not_count_as_stalled() -> None:
    members = different(3)
    members[0].period = 12
    train(members, 1200)
    assert error(members) < 0.4  # It is 0.8 if the member sheds its variate in each round.


@pytest.mark.quality
def test_one_member_cannot_interrupt_the_correction() -> None:
    members = different(4)
    train(members, 50)
    members[3].forges_votes = True
    updates = train(members, 150)
    assert all(UpdateHeader.unpack(update.codes).is_corrected for update in updates)
    assert error(members) < ERROR_MAX


@pytest.mark.quality
def test_false_step_counts_do_not_inflate_the_usual_steps() -> None:
    *honest, malicious = members = different(4)
    train(members, 50)
    code = malicious.model.code
    header = UpdateHeader(steps=10**9, votes=True, is_corrected=True)
    nothing = header.pack().ljust(code.entry_bytes, b"\0")
    for _ in range(40):
        flood = EntryRange(
            malicious.model.log, malicious.model.counts[malicious.model.log], nothing * 8
        )
        malicious.model.add(flood)
        for member in honest:
            member.learner.answer(Apply((flood,)))
            assert member.learner.vote.correction._holders.usual_steps <= ROUND_STEPS
        train(members, 5)
    assert error(members) < 3 * ERROR_MAX


@pytest.mark.long
@pytest.mark.parametrize(("kind", "rate"), [(torch.optim.Adagrad, 0.1), (torch.optim.Muon, 0.02)])
def test_members_with_a_measured_scale_stay_at_the_pooled_optimum(kind: type, rate: float) -> None:
    members = different(3, optimizer=partial(kind, lr=rate))
    train(members, 500)
    assert states(members) == {Drift.CORRECTED}
    assert error(members) < 2 * ERROR_MAX


@pytest.mark.slow
@pytest.mark.usefixtures("uncorrected_optimizers")
def test_members_that_cannot_correct_keep_the_outer_step() -> None:
    members = different(2, optimizer=partial(torch.optim.Adagrad, lr=0.1))
    train(members, 100)
    assert states(members) == {Drift.UNKNOWN_OPTIMIZER}


@pytest.mark.quality
@pytest.mark.usefixtures("uncorrected_optimizers")
def test_an_outvoted_member_that_cannot_correct_does_not_outweigh_the_others() -> None:
    members = [*different(3), Member(3, 3, optimizer=partial(torch.optim.ASGD, lr=0.02))]
    train(members, 200)
    assert states(members) == {Drift.CORRECTED}
    assert error(members) < 3 * ERROR_MAX


@pytest.mark.slow
@pytest.mark.parametrize(("growth", "restarts"), [(2, False), (10, True)])
def test_the_correction_restarts_once_if_rounds_get_far_longer(growth: int, restarts: bool) -> None:
    members = different(2)
    train(members, 100)
    corrections = {members[0].learner.vote.correction}
    for _ in range(5):
        train(members, 5 * growth - 1, compute_s=math.inf)
        assert len(train(members, 1)) == len(members)
        corrections.add(members[0].learner.vote.correction)
        assert error(members) < 1
    assert len(corrections) == 1 + restarts
    assert states(members) == {Drift.CORRECTED}


@pytest.mark.slow
def test_a_corrected_member_publishes_its_last_steps_and_no_remainder() -> None:
    members = different(2)
    train(members, 102)
    headers = [UpdateHeader.unpack(each.codes) for each in train(members, 5, is_finishing=True)]
    assert [(each.is_corrected, each.steps) for each in headers] == 2 * [(True, 12)]


@pytest.mark.slow
def test_a_plan_at_a_constant_rate_ends_with_less_noise(monkeypatch: pytest.MonkeyPatch) -> None:
    def final_error() -> float:
        members = different(3, batch_size=16)
        while members[0].learner.host.steps < 500:
            train(members, 1, plan=500, longest_plan=500)
        assert states(members) == {Drift.CORRECTED}
        return error(members)

    damped = final_error()
    monkeypatch.setattr(outer_step, "COOLDOWN_FRACTION", 1e-9)
    assert damped < 0.7 * final_error()


def test_only_far_from_steady_gradients_lower_a_corrected_share() -> None:
    def share(steadiness: float) -> float:
        rule = Member(0, 0).learner.outer_step
        header = UpdateHeader(steps=ROUND_STEPS, is_corrected=True)
        assert rule.choose(header, PAIR, relative_stride=0.01).share == 0.1
        rule.record_steadiness(steadiness)
        return rule.choose(header, PAIR, relative_stride=0.01).share

    assert [share(each) for each in (math.nan, 0.9, 0.3, 0.05)] == [0.5, 0.5, 0.5, 0.1]


@pytest.mark.parametrize(("steadiness", "moves_ahead"), [(0.9, True), (0.05, False)])
def test_momentum_waits_until_the_gradients_are_known_to_be_steady(
    steadiness: float, moves_ahead: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outer_step.OuterStep, "_lead", lambda *_: Lead(factor=0.5, decay=0.1))
    rule = Member(0, 0).learner.outer_step
    rule.record_steadiness(steadiness)
    header = UpdateHeader(steps=ROUND_STEPS, is_corrected=True)
    factors = [rule.choose(header, PAIR).lead.factor for _ in range(9)]
    assert factors == [*[0.0] * 8, 0.5 if moves_ahead else 0.0]
