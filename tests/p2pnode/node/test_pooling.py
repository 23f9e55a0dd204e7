"""Pooled figures state which models they describe, and a plateau needs every peer."""

from __future__ import annotations

import pytest

from p2pnode.monitoring.evaluation import SwarmEvaluation
from p2pnode.node.early_stopping import EarlyStopping
from p2pnode.node.pooling import EvaluationRecord, ModelTag, pool
from p2pnode.tasks.metric_sums import loss_sums


def pooled(**members: tuple[str, float]) -> SwarmEvaluation:
    """Pool a tag and a loss for each member, as the member `me` does."""
    records = []
    for name, (text, loss) in members.items():
        tag = ModelTag.parse(text)
        assert tag is not None
        sums = loss_sums(loss, 10)
        records.append(EvaluationRecord(id=name, name=name, tag=tag, count=10, sums=sums))
    return pool(records, local_id="me", position=0)


@pytest.mark.parametrize(
    ("tag", "members", "is_exact"),
    [("aa:100:", 2, True), ("bb:90:", 2, False), (":100:", 2, False), ("bb:10:", 1, True)],
)
def test_mixed_models_are_marked_and_old_models_left_out(
    tag: str, members: int, is_exact: bool
) -> None:
    evaluation = pooled(me=("aa:100:", 1.0), other=(tag, 3.0))
    assert evaluation.pooled is not None
    assert (evaluation.pooled.members, evaluation.pooled.is_exact) == (members, is_exact)
    assert evaluation.pooled.metrics == {"loss": 2.0 if members == 2 else 1.0}
    assert [member.is_pooled for member in evaluation.members] == [True, members == 2]


@pytest.mark.parametrize("text", ["", "aa", "aa:-1:", "\x1b[2J:1:", "aa:" + "9" * 40 + ":"])
def test_malformed_tags_are_rejected(text: str) -> None:
    assert ModelTag.parse(text) is None


def test_idles_only_after_all_connected_peers_stop_training() -> None:
    stopping = EarlyStopping(100, steps=0)
    evaluation = pooled(me=("aa:9:", 1.0), done=("aa:9:p", 1.0), busy=("aa:9:", 1.0))
    for steps in (0, 100):
        assert not stopping.should_idle(evaluation, [])
        stopping.on_evaluated(evaluation, steps=steps)
    assert stopping.should_idle(evaluation, ["done"])
    assert not stopping.should_idle(evaluation, ["done", "busy"])
    assert not stopping.should_idle(evaluation, ["done", "unknown"])


def test_new_validation_data_restarts_the_patience() -> None:
    stopping = EarlyStopping(100, steps=0)
    for steps in (0, 100):
        stopping.on_evaluated(pooled(me=("aa:9:", 1.0)), steps=steps)
    assert stopping.has_plateaued
    stopping.on_evaluated(pooled(me=("aa:9:", 1.0), new=("aa:9:", 5.0)), steps=100)
    assert not stopping.has_plateaued


def test_best_model_survives_other_data_until_the_loss_falls_on_it() -> None:
    stopping = EarlyStopping(100, steps=0)
    stopping.on_evaluated(pooled(me=("aa:9:", 1.0)), steps=1)
    best = stopping.score(None)
    for loss, is_better in ((5.0, False), (6.0, False), (4.0, True)):
        stopping.on_evaluated(pooled(me=("aa:9:", 1.0), new=("aa:9:", loss)), steps=10)
        score = stopping.score(best)
        assert (score is not None and score.beats(best)) is is_better


def test_untrained_weights_are_never_the_best_model() -> None:
    stopping = EarlyStopping(100, steps=0)
    stopping.on_evaluated(pooled(me=("aa:0:", 0.69)), steps=0)
    assert stopping.score(None) is None
    stopping.on_evaluated(pooled(me=("bb:9:", 0.8)), steps=25)
    assert stopping.score(None) is not None
