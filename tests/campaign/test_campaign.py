"""Seeds of the campaign that have failed before, and a check that it notices a split swarm."""

import pytest

from tests.campaign.links.plan import draw
from tests.campaign.links.trial import Check, Trial

pytestmark = pytest.mark.long

SEEDS = {
    "laptop returns": 4,
    "flapping link": 6,
    "late on a slow link": 12,
    "laptop trains on": 3,
    "all resume": 14,
    "one slow pong": 151,
    "paused laptop keeps its model": 176,
}


@pytest.mark.parametrize("seed", SEEDS.values(), ids=list(SEEDS))
def test_swarm_keeps_its_promises(seed: int) -> None:
    assert Trial(draw(seed)).run().failures == {}


def test_notices_a_member_that_never_returns() -> None:
    plan = draw(SEEDS["laptop returns"])
    trial = Trial(plan)
    trial.swarm.partition([plan.last])
    expected = {Check.CATCH_UP, Check.IN_STEP, Check.AGREEMENT, Check.QUALITY}
    assert trial.run().failures.keys() == expected
