"""The decisions that the members of `p2pnode train` make between two rounds."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from itertools import permutations
from typing import Any

import pytest

from p2pnode.protocols.records.progress import DETAIL_BYTES_MAX
from p2pnode.recipes.rounds import (
    RETURNING_ROUNDS_MAX,
    ROSTER_MAX,
    TRAINING_ROUNDS,
    Progress,
    RoundReport,
    SchedulePhase,
    advance,
    count_departed,
    member_tag,
)
from p2pnode.recipes.session import ABSENT_AFTER_S, Delays


def report(progress: Progress, member: int, loss: float, count: int = 10) -> RoundReport:
    return RoundReport(
        progress=progress,
        member=member,
        model=progress.round,
        loss_sum=loss * count,
        count=count,
    )


def after(
    losses: Iterable[float], progress: Progress | None = None, members: Sequence[int] = (1, 2)
) -> Progress:
    progress = progress or Progress()
    for loss in losses:
        progress = advance([report(progress, member, loss) for member in members])
    return progress


def test_members_decide_alike_on_the_loss_of_their_pooled_examples() -> None:
    reports = [report(Progress(), *row) for row in ((1, 0.1, 70), (2, 0.7, 20), (3, 0.9, 10))]
    [progress] = {advance(order) for order in permutations(reports)}
    assert progress.loss == pytest.approx(0.3)


def test_training_ends_once_the_rate_has_fallen() -> None:
    progress = after([0.5] * TRAINING_ROUNDS)
    assert (after([0.5]).rate, progress.rate) == pytest.approx((1, 1 / TRAINING_ROUNDS))
    assert progress.phase is SchedulePhase.TRAINING
    assert after([0.5], progress).phase is SchedulePhase.FINISHED


def test_an_overfitted_model_returns_to_the_best_one() -> None:
    progress = after([1.0, 0.5] + [0.7] * TRAINING_ROUNDS)
    assert (progress.phase, progress.best_model) == (SchedulePhase.RETURNING, 1)
    assert after([0.6], progress).phase is SchedulePhase.RETURNING
    assert after([0.6, 0.501], progress).phase is SchedulePhase.FINISHED
    assert after([0.6] * RETURNING_ROUNDS_MAX, progress).phase is SchedulePhase.FINISHED


def test_only_a_new_member_restarts_finished_training() -> None:
    finished = after([0.5] * (TRAINING_ROUNDS + 1))
    assert after([0.9], finished, members=[2]) == finished
    restarted = after([0.9], finished, members=[1, 2, 3])
    assert (restarted.phase, restarted.best_loss) == (SchedulePhase.TRAINING, 0.9)


def test_a_report_survives_publication_unless_it_is_malformed() -> None:
    sent = report(after([1.0, 0.5]), 1, 0.4)
    assert RoundReport.decode(sent.encode()) == sent
    for malformed in (b"", b"\x01", sent.encode()[:-1]):
        assert RoundReport.decode(malformed) is None


@pytest.mark.parametrize(
    "change",
    [
        {"loss_sum": -1.0},
        {"loss_sum": 1e100},
        {"loss_sum": float("nan")},
        {"member": 1 << 60},
        {"progress": Progress(round=1 << 53)},
        {"progress": Progress(round=9, phase_start=10**9)},
        {"progress": Progress(round=9, best_loss=-1.0)},
        {"progress": Progress(round=9, roster=frozenset(range(4000)))},
    ],
)
def test_an_impossible_report_is_ignored(change: dict[str, Any]) -> None:
    assert RoundReport.decode(replace(report(Progress(), 1, 0.4), **change).encode()) is None


def test_a_replaced_member_has_departed_but_one_with_new_data_has_not() -> None:
    old, grown, replaced = (
        Progress(roster=frozenset({1, member_tag(*other, secret=b"key")}))
        for other in (("bob", b"old"), ("bob", b"new"), ("cat", b"old"))
    )
    assert grown.roster != old.roster
    assert (count_departed(old, grown), count_departed(old, replaced)) == (0, 1)


def test_a_correct_guess_of_the_data_does_not_reproduce_a_members_tag() -> None:
    assert member_tag("ann", b"data", secret=b"ann") != member_tag("ann", b"data", secret=b"eve")


def test_a_member_that_is_briefly_behind_is_not_dropped_with_an_absent_one() -> None:
    delays = Delays()
    assert not delays.update(["ann", "cat"], now=0.0)
    assert not delays.update(["ann"], now=1.0)
    assert delays.update(["ann", "cat"], now=ABSENT_AFTER_S + 1) == ["ann"]


def test_the_largest_report_fits_into_a_progress_record() -> None:
    roster = frozenset((1 << 47) + number for number in range(ROSTER_MAX))
    assert len(report(Progress(roster=roster), 1, 1.0).encode()) <= DETAIL_BYTES_MAX
