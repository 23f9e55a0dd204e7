"""Seeds of the campaign that have failed before, and checks that it notices planted faults."""

import pytest

from p2pnode.protocols.membership import run_choice
from tests.campaign.links.plan import draw
from tests.campaign.links.trial import Check, Trial
from tests.campaign.members import plan as members_plan
from tests.campaign.members import trial as members

pytestmark = pytest.mark.quality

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


@pytest.mark.parametrize(
    "seed", [3, 6, 1066, 2147], ids=["a streaming device", "a second run", "an outage", "a stall"]
)
def test_unlike_members_keep_their_model(seed: int) -> None:
    assert members.Trial(members_plan.draw(seed)).run().failures == {}


@pytest.mark.parametrize(
    "seed",
    [3, 4, 13, 20],
    ids=["before the first refit", "during a refit", "for long", "just after a refit"],
)
def test_a_member_that_reboots_alone_spoils_nothing(seed: int) -> None:
    assert members.Trial(members_plan.draw_with_lone_reboot(seed)).run().failures == {}


@pytest.mark.parametrize("seed", [8, 20])
def test_members_that_aggregate_keep_their_model(seed: int) -> None:
    assert members.Trial(members_plan.draw_with_aggregation(seed)).run().failures == {}


@pytest.mark.xfail(strict=True, reason="see Limitations in docs/design/core.md")
@pytest.mark.parametrize("seed", [8024, 9111], ids=["open-ended", "planned"])
def test_a_short_run_makes_up_for_a_member_that_misses_its_first_third(seed: int) -> None:
    assert members.Trial(members_plan.draw(seed)).run().failures == {}


LATE = pytest.mark.xfail(strict=True, reason="see Limitations in docs/design/core.md")


@pytest.mark.parametrize("seed", [pytest.param(9204, marks=LATE), 9246, 9264])
def test_a_saturated_link_catches_up_and_publishes_in_time(seed: int) -> None:
    assert Trial(draw(seed)).run().failures == {}


@pytest.mark.parametrize(
    ("seed", "module", "name", "value", "check"),
    [
        (6, run_choice, "_is_bound_elsewhere", lambda own, other: False, members.Check.RESUMED),
    ],
    ids=["members abandon their run"],
)
def test_notices_a_planted_fault(
    monkeypatch: pytest.MonkeyPatch,
    seed: int,
    module: object,
    name: str,
    value: object,
    check: members.Check,
) -> None:
    plan = members_plan.draw(seed)
    members.reference_of(plan.workload)  # It is cached, and must not have the fault.
    monkeypatch.setattr(module, name, value)
    assert check in members.Trial(plan).run().failures
