"""Scripts in virtual time pass the campaign's checks, and planted faults don't."""

import pytest

from tests.campaign.members.plan import Data, Run, Workload
from tests.campaign.members.trial import Check
from tests.campaign.scripts.plan import Fault, Kind, Plan, Resuming, draw_with_damage
from tests.campaign.scripts.trial import Trial

WORKLOAD = Workload(size=3, data=Data.SKEWED, run=Run.PLANNED, seed=0)
REBOOT = Fault(kind=Kind.REBOOT, member=1, position=0.7, seconds=40)
OTHER_KIND = Fault(kind=Kind.OTHER_KIND, member=1, position=0.5, seconds=10)
LEAVES = Fault(kind=Kind.LEAVES, member=1, position=0.5, seconds=20)
REQUEUE = Fault(kind=Kind.REQUEUE, member=0)


@pytest.mark.smoke
def test_members_save_one_good_file_after_a_reboot_and_a_requeue() -> None:
    assert not Trial(Plan(workload=WORKLOAD, faults=(REBOOT, REQUEUE))).run().failures


@pytest.mark.long
@pytest.mark.parametrize("seed", [3, 4, 14, 8, 12, 17])  # The last three have found faults.
def test_a_member_with_a_damaged_file_goes_on_or_refuses(seed: int) -> None:
    plan = draw_with_damage(seed)
    outcome = Trial(plan).run()
    assert not outcome.failures
    assert len(outcome.incidents) == len(plan.faults)


@pytest.mark.quality
@pytest.mark.parametrize("fault", [OTHER_KIND, LEAVES], ids=lambda fault: fault.kind.name)
def test_one_member_cannot_change_the_others_run(fault: Fault) -> None:
    assert (
        not Trial(Plan(workload=WORKLOAD, resuming=Resuming.SKIP, faults=(fault,))).run().failures
    )


@pytest.mark.quality
def test_the_same_plan_gives_the_same_model() -> None:
    plan = Plan(workload=WORKLOAD, faults=(REBOOT,))
    first, second = (Trial(plan).train().machines[0].latest.result for _ in range(2))
    assert first.digest == second.digest


@pytest.mark.quality
@pytest.mark.parametrize(
    ("target", "replacement", "fault", "check"),
    [
        pytest.param(
            "p2pnode.learning.sparse.round.LocalRounds.first_counted_step",
            lambda rounds, terms: 0,
            REBOOT,
            Check.RESUMED,
            id="replayed steps are published",
        ),
        pytest.param(
            "p2pnode.node.startup.start_rules._Start._stays_finished",
            lambda entry, run: False,
            REQUEUE,
            Check.END,
            id="a finished run starts again",
        ),
        pytest.param(
            "p2pnode.protocols.wire.messages.RunKind.excludes",
            lambda kind, other: False,
            OTHER_KIND,
            Check.KIND,
            id="a run changes its kind",
        ),
    ],
)
def test_finds_a_planted_fault(
    monkeypatch: pytest.MonkeyPatch, target: str, replacement: object, fault: Fault, check: Check
) -> None:
    monkeypatch.setattr(target, replacement)
    assert check in Trial(Plan(workload=WORKLOAD, faults=(fault,))).run().failures
