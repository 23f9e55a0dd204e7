"""Pooled figures state which models they describe."""

import pytest

from p2pnode.node.reporting.evaluation_exchange import read_evaluation
from p2pnode.node.reporting.pooling import EvaluationRecord, pool
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.records.presence import PresenceSettings
from p2pnode.protocols.records.statistics import NamedSum, Statistics
from p2pnode.protocols.rounds.planned.mode import ProgressSettings
from p2pnode.protocols.wire.identity import peer_text
from p2pnode.status.evaluation import SwarmEvaluation
from p2pnode.status.metric_sums import loss_sums
from tests.support.core import identity
from tests.support.fake_nodes import fake_swarm
from tests.support.swarm import Swarm


def pooled(**members: tuple[str, int, float]) -> SwarmEvaluation:
    """Pool a model, its position and a loss for each member, as the member `me` does."""
    records = [
        EvaluationRecord(
            id=name,
            name=name,
            model=model,
            position=position,
            count=10,
            sums=loss_sums(loss, 10),
            evaluated_at=0.0,
        )
        for name, (model, position, loss) in members.items()
    ]
    return pool(records, local_id="me", position=0, now=0.0)


@pytest.mark.parametrize(
    ("model", "position", "members", "is_exact"),
    [("aa", 100, 2, True), ("bb", 90, 2, False), ("", 100, 2, False), ("bb", 10, 1, True)],
)
def test_mixed_models_are_marked_and_old_models_left_out(
    model: str, position: int, members: int, is_exact: bool
) -> None:
    evaluation = pooled(me=("aa", 100, 1.0), other=(model, position, 3.0))
    assert evaluation.pooled is not None
    assert (evaluation.pooled.members, evaluation.pooled.is_exact) == (members, is_exact)
    assert evaluation.pooled.metrics == {"loss": 2.0 if members == 2 else 1.0}
    assert [member.is_pooled for member in evaluation.members] == [True, members == 2]


def test_reports_of_progress_mark_evaluations() -> None:
    modes = (ProgressSettings(), PresenceSettings())
    swarm = fake_swarm(5, modes=modes)
    ids = [peer_text(identity(number).peer) for number in swarm.cores]
    for number in range(1, 5):
        swarm.post(
            number, ev.ModelEvaluated(9, None, sums=Statistics(10, "aa", position=9).encode())
        )
    activities = (ev.Activity.SATISFIED, ev.Activity.EVALUATING, ev.Activity.TRAINING)
    for number, activity in enumerate(activities, start=1):  # Member 4 reports nothing.
        swarm.post(number, ev.ActivityChanged(activity))
    swarm.run(5)
    core = swarm[0].core.status(swarm.now)

    members = read_evaluation(core, local_id=ids[0], local=None, now=swarm.now).members
    assert [(member.model, member.position) for member in members] == [("aa", 9)] * 4
    assert [member.id for member in members if member.has_plateaued] == [ids[1]]
    assert [member.id for member in members if member.evaluates_only] == [ids[2]]


def report(swarm: Swarm, number: int, *, model: str, loss: float) -> None:
    arrays = (NamedSum.of("loss", [2], loss_sums(loss, 10)["loss"]),)
    sums = Statistics(10, model, arrays, position=9).encode()
    swarm.post(number, ev.ModelEvaluated(9, None, sums=sums))


def read(swarm: Swarm) -> SwarmEvaluation:
    local = EvaluationRecord(
        id="me", name="", model="aa", position=9, count=10, sums=loss_sums(1.0, 10), evaluated_at=0
    )
    return read_evaluation(swarm[0].core.status(swarm.now), "me", local, swarm.now)


@pytest.mark.parametrize("has_left", [False, True], ids=["killed", "stopped"])
@pytest.mark.parametrize(("model", "loss"), [("bb", 1.0), ("aa", 2.0)], ids=["old", "same"])
def test_an_absent_member_counts_only_with_a_score_of_the_current_weights(
    model: str, loss: float, has_left: bool
) -> None:
    swarm = fake_swarm(3, modes=(ProgressSettings(), PresenceSettings()))
    report(swarm, 1, model=model, loss=3.0)
    swarm.run(5)
    assert [member.is_pooled for member in read(swarm).members] == [True, True]

    if has_left:
        swarm.post(1, ev.Leave())
        swarm.run(1)
    swarm.stop(1)
    swarm.run_until(lambda: read(swarm).members[1].is_absent, 60)
    evaluation = read(swarm)
    assert evaluation.pooled is not None
    assert evaluation.pooled.metrics == {"loss": loss}
    assert evaluation.members[1].is_pooled is evaluation.is_complete is (model == "aa")


def test_only_a_new_score_renews_its_age() -> None:
    swarm = fake_swarm(2, modes=(PresenceSettings(),))
    report(swarm, 1, model="aa", loss=3.0)
    swarm.run(600)  # The member repeats its report meanwhile.
    assert read(swarm).members[1].age_s == pytest.approx(600, abs=5)

    report(swarm, 1, model="bb", loss=2.0)
    swarm.run(10)
    assert read(swarm).members[1].age_s <= 10
