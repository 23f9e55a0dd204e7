"""Pooled figures state which models they describe."""

import pytest

from p2pnode.node.reporting.evaluation_exchange import read_evaluation
from p2pnode.node.reporting.pooling import EvaluationRecord, pool
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.records.presence import PresenceSettings
from p2pnode.protocols.records.statistics import Statistics
from p2pnode.protocols.rounds.planned.mode import ProgressSettings
from p2pnode.protocols.wire.identity import peer_text
from p2pnode.status.evaluation import SwarmEvaluation
from p2pnode.status.metric_sums import loss_sums
from tests.support.core import identity
from tests.support.fake_nodes import fake_swarm


def pooled(**members: tuple[str, int, float]) -> SwarmEvaluation:
    """Pool a model, its position and a loss for each member, as the member `me` does."""
    records = [
        EvaluationRecord(
            id=name, name=name, model=model, position=position, count=10, sums=loss_sums(loss, 10)
        )
        for name, (model, position, loss) in members.items()
    ]
    return pool(records, local_id="me", position=0)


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

    members = read_evaluation(core, local_id=ids[0], local=None).members
    assert [(member.model, member.position) for member in members] == [("aa", 9)] * 4
    assert [member.id for member in members if member.has_plateaued] == [ids[1]]
    assert [member.id for member in members if member.evaluates_only] == [ids[2]]
