"""Progress records reach the other members, and false or malformed records do no harm."""

import math
from dataclasses import replace
from random import Random
from typing import Any

import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.api.effects import ReportKind
from p2pnode.protocols.api.events import Activity
from p2pnode.protocols.api.model_state import OWN_MODELS, Pace
from p2pnode.protocols.api.phases import EndReason, Phase
from p2pnode.protocols.core.core import Core
from p2pnode.protocols.gossip.settings import GossipSettings
from p2pnode.protocols.records.store import tag_of
from p2pnode.protocols.rounds.planned.mean import pack_values
from p2pnode.protocols.rounds.planned.mode import (
    BURST_S,
    REPORTS_PER_S_MAX,
    ProgressMode,
    ProgressSettings,
)
from p2pnode.protocols.rounds.planned.progress import (
    CALLERS_MAX,
    LEDGER_BYTES_MAX,
    MEAN_VALUES_MAX,
    NON_FINITE_CALLS_MAX,
    POSITION_UNITS,
    RELEASES_MAX,
    START_MAX,
    STEPS_MAX,
    Call,
    ProgressRecord,
    Question,
    Release,
    Result,
)
from p2pnode.protocols.rounds.planned.status import MemberProgress, ProgressStatus
from p2pnode.protocols.wire.fields import PENALTY_MALFORMED, pack
from p2pnode.protocols.wire.identity import peer_text
from p2pnode.protocols.wire.messages import RECORD_BYTES_MAX, Ping, Pong, RunKind
from tests.protocols.rounds.planned.progress_records import CALL, PLAN, message
from tests.support.core import Bench, identity, roster_of
from tests.support.fake_nodes import fake_swarm
from tests.support.swarm import Swarm

RELEASE = Release(tag_of(identity(0).peer), counted_steps=PLAN, steps=100, is_catching_up=True)


def progress_of(author: int, core: Core) -> MemberProgress | None:
    status = core.status(0.0).of(ProgressStatus)
    assert status is not None
    return {member.id: member for member in status.members}.get(peer_text(identity(author).peer))


def pair() -> Swarm:
    swarm = fake_swarm(2, modes=(ProgressSettings("Ann"),))
    swarm.run(5)
    return swarm


class Planned(Bench):
    """A loop with a plan, to which node 1 relays the records of all members."""

    def __init__(self, patience_s: float = 20.0) -> None:
        super().__init__(modes=(ProgressSettings(plan=PLAN, patience_s=patience_s, is_loop=True),))
        self._number = 0
        self.befriend(1)

    def report(self, author: int, **fields: Any) -> None:
        self._number += 1
        record = message(author, number=self._number, **({"plan": PLAN} | fields))
        self.say(1, record, after=0.01)

    @property
    def pace(self) -> Pace:
        pace: Pace = self.of(fx.PaceChanged, self.all)[-1].pace
        return pace

    @property
    def record(self) -> ProgressRecord:
        return own_record(self)


def own_record(bench: Bench) -> ProgressRecord:
    mode = bench.core.mode(ProgressMode)
    assert mode is not None
    [record] = mode.records_of(identity(0).peer)
    return record


@pytest.fixture
def bench() -> Bench:
    bench = Bench(modes=(ProgressSettings(),))
    bench.befriend(1)
    return bench


# Open-ended runs


def test_a_change_of_activity_reaches_peers_at_once() -> None:
    swarm = pair()
    assert progress_of(1, swarm[0].core) is None
    swarm.post(1, ev.ActivityChanged(Activity.SATISFIED))
    swarm.run(0.5)
    assert progress_of(1, swarm[0].core) == MemberProgress(
        id=peer_text(identity(1).peer), name="Ann", activity=Activity.SATISFIED, makes_calls=False
    )


def test_a_repeated_report_sends_nothing(bench: Bench) -> None:
    event = ev.ActivityChanged(Activity.SATISFIED)
    assert bench.said(1, bench.do(event))
    assert not bench.said(1, bench.do(event, after=0.5))


def test_a_member_that_has_left_is_training_again_after_a_restart() -> None:
    swarm = pair()
    training = MemberProgress(id=peer_text(identity(1).peer), name="Ann", makes_calls=False)
    swarm.post(1, ev.Finish())
    swarm.post(1, ev.Leave())
    swarm.run(2)
    left = replace(training, activity=Activity.FINISHED, has_left=True)
    assert progress_of(1, swarm[0].core) == left

    swarm.start(1)
    swarm.run(2)
    assert progress_of(1, swarm[0].core) == training


def steps_of(author: int, core: Core) -> int:
    member = progress_of(author, core)
    return member.counted_steps if member else 0


@pytest.mark.parametrize("alone_s", [0, 3])
@pytest.mark.parametrize("saved_steps", [0, 100])
def test_the_steps_from_before_a_crash_still_count(saved_steps: int, alone_s: int) -> None:
    swarm = fake_swarm(2, modes=(GossipSettings(), ProgressSettings(has_ledger=False)))
    swarm.run_until(lambda: steps_of(1, swarm[0].core) >= 400)
    for sequence in (1000, 2000):
        reported = steps_of(1, swarm[0].core)
        swarm.partition([0], [1])
        swarm.start(1, steps=saved_steps, sequence=sequence)
        swarm.run(alone_s)
        swarm.heal()
        swarm.run(10)
        swarm.post(1, ev.Leave())
        swarm.run(0.1)
        taken = swarm[1].core.status(swarm.now).steps - saved_steps
        assert taken > 0
        assert steps_of(1, swarm[0].core) == steps_of(1, swarm[1].core) == reported + taken


def test_a_lost_member_keeps_its_steps_of_a_plan_without_a_ledger() -> None:
    settings = ProgressSettings(plan=PLAN, patience_s=20, has_ledger=False, keeps_pace=False)
    bench = Bench(modes=(GossipSettings(), settings))
    bench.befriend(1)
    bench.say(1, message(2, plan=PLAN, steps=300))
    bench.wait(30)
    member = progress_of(2, bench.core)
    assert member is not None
    assert (member.is_absent, member.counted_steps) == (True, 300)


def test_an_outdated_peer_does_not_make_a_restarted_node_reuse_a_number(bench: Bench) -> None:
    """Number 8 would never replace the last record of the earlier run, which other peers have."""
    bench.say(1, message(0, number=7))
    bench.say(1, message(0, number=8, has_left=True))
    assert own_record(bench).number > 8
    assert not own_record(bench).has_left


# Planned runs


def test_a_short_patience_keeps_a_large_swarm_within_the_rate_limit() -> None:
    members = 100
    bench = Planned(patience_s=0.0)
    for author in range(1, members):
        bench.report(author)
    before = bench.record.number
    bench.wait(10)
    assert 0 < members * (bench.record.number - before) <= (10 + BURST_S) * REPORTS_PER_S_MAX


@pytest.mark.parametrize("honest", [0, 1], ids=["pair", "three"])
@pytest.mark.parametrize(
    "lies",
    [
        [{"steps": PLAN, "end_reason": EndReason.DONE}],
        [{"steps": STEPS_MAX, "end_reason": EndReason.DONE, "has_left": True}],
        [{"plan": 1, "steps": 1, "end_reason": EndReason.DONE}],
        [{"plan": 0}, {"steps": PLAN, "end_reason": EndReason.DONE}],
        [{"steps": PLAN, "published_steps": PLAN, "run_position_units": POSITION_UNITS}],
        [{"steps": PLAN, "end_reason": EndReason.DONE, "ledger": b"x", "is_frozen": True}],
        [{"start": 1}, {"start": 2, "steps": PLAN, "run_position_units": POSITION_UNITS}],
        [{"steps": PLAN, "run_position_units": POSITION_UNITS, "releases": (RELEASE,)}],
    ],
)
def test_a_false_claim_neither_discards_steps_nor_ends_the_run(
    honest: int, lies: list[dict[str, Any]]
) -> None:
    bench = Planned()
    for author in range(1, 2 + honest):
        bench.report(author, steps=100)
    bench.do(ev.LoopAdvanced(100))
    for lie in lies:
        bench.report(1, **lie)
    bench.do(ev.LoopAdvanced(101))
    assert not bench.pace.has_run_ended
    assert not bench.pace.has_stopped
    assert bench.pace.steps_max > 101
    assert bench.pace.first_step == 0


def test_the_absence_of_a_third_member_does_not_let_a_false_claim_end_the_run() -> None:
    bench = Planned(patience_s=20.0)
    for author in (1, 2):
        bench.report(author, steps=100)
    steps = int(bench.pace.steps_max)
    bench.do(ev.LoopAdvanced(steps))
    while bench.pace.steps_max <= steps:
        bench.report(1, steps=steps)
        bench.tick(1.0)
    bench.report(1, steps=PLAN, end_reason=EndReason.DONE, ledger=b"x")
    bench.do(ev.LoopAdvanced(steps + 1))
    assert not bench.pace.has_run_ended


def test_a_member_that_only_sends_records_is_waited_for_until_a_person_proceeds() -> None:
    bench = Planned(patience_s=20.0)
    bench.report(1, steps=100)
    bench.do(ev.LoopAdvanced(int(bench.pace.steps_max)))
    for second in range(40):
        bench.report(1, steps=100, name=str(second))
        bench.tick(1.0)
    assert bench.pace.steps_max < 130
    bench.do(ev.Proceed())
    assert bench.pace.steps_max == math.inf


def test_a_linked_member_gains_no_trust_by_withholding_its_records() -> None:
    bench = Planned(patience_s=300.0)
    bench.report(1, steps=100)
    bench.do(ev.LoopAdvanced(100))
    for _ in range(30):
        for sent in bench.said(1, bench.wait(1.0)):
            if isinstance(sent, Ping):
                bench.say(1, Pong(sent.token))
    assert bench.active
    bench.report(1, steps=PLAN, end_reason=EndReason.DONE, ledger=b"x")
    assert (bench.pace.first_step, bench.pace.has_run_ended) == (0, False)


def test_a_newcomer_cannot_move_the_position_of_a_member_that_has_published() -> None:
    bench = Planned()
    bench.do(ev.StepsTaken(0, b"update", 0.0, steps=10, published_steps=10))
    bench.report(1, steps=PLAN, published_steps=PLAN, run_position_units=POSITION_UNITS)
    assert bench.pace.first_step == 10


def test_the_largest_record_can_be_sent() -> None:
    values = pack_values([0.0] * MEAN_VALUES_MAX)
    ids = (CALL.id,) * CALLERS_MAX
    numbers = ("plan", "steps", "dropped_steps", "published_steps", "missed_steps")
    largest: dict[str, Any] = dict.fromkeys(numbers, STEPS_MAX)
    record = ProgressRecord(
        identity(0).peer,
        number=START_MAX,
        name="x" * 32,
        ledger=bytes(LEDGER_BYTES_MAX),
        call=(replace(CALL, span=STEPS_MAX, values=values),),
        result=(Result(ids, values, True, CALLERS_MAX, ids[:NON_FINITE_CALLS_MAX]),),
        start=START_MAX,
        run_position_units=POSITION_UNITS,
        releases=(replace(RELEASE, counted_steps=STEPS_MAX, steps=STEPS_MAX),) * RELEASES_MAX,
        **largest,
    )
    assert len(pack(record)) <= RECORD_BYTES_MAX


@pytest.mark.parametrize(
    "fields",
    [
        {"activity": len(Activity)},
        {"plan": -1},
        {"steps": STEPS_MAX + 1},
        {"steps": 1.0},
        {"ledger": bytes(LEDGER_BYTES_MAX + 1)},
        {"call": (CALL, CALL)},
        {"call": (replace(CALL, span=0),)},
        {"call": (replace(CALL, weight=b""),)},
        {"call": (replace(CALL, values=pack_values([0.0] * (MEAN_VALUES_MAX + 1))),)},
        {"result": (Result((b"short",), b"", is_unanimous=False, callers=1),)},
        {"run_position_units": POSITION_UNITS + 1},
        {"releases": (RELEASE,) * (RELEASES_MAX + 1)},
    ],
)
def test_a_malformed_record_is_penalized(bench: Bench, fields: dict[str, Any]) -> None:
    bench.say(1, message(1, **fields))
    assert bench.score(1) == PENALTY_MALFORMED


def hostile_fields(draw: Random, own: ProgressRecord) -> dict[str, Any]:
    """Return valid fields with extreme values. Calls and results often fit the victim's call."""
    [victim] = own.call or (CALL,)
    numbers = (0.0, -1.0, 1.0, 5e-324, 1.7e308, math.inf, math.nan)
    values = draw.choice([b"", b"odd", pack_values(draw.choices(numbers, k=2))])
    call = Call(
        id=draw.choice([victim.id, draw.randbytes(8)]),
        layout=victim.layout,
        span=draw.choice([1, 100, STEPS_MAX]),
        weight=pack_values([draw.choice(numbers)]),
        values=values,
    )
    answered = draw.choice([(), (victim.id,), (call.id,) * 3])
    result = Result(answered, values, draw.random() < 0.5, callers=draw.randrange(3))
    question = Question(call.id, call.layout, call.span, member=tag_of(own.author))
    return {
        "activity": draw.randrange(len(Activity)),
        "plan": draw.choice([0, 1, PLAN, PLAN, PLAN, STEPS_MAX]),
        "steps": draw.choice([0, 1, own.steps, own.steps, own.steps, PLAN, STEPS_MAX]),
        "end_reason": draw.choice(list(EndReason)) if draw.random() < 0.25 else EndReason.NONE,
        "has_left": draw.random() < 0.2,
        "ledger": draw.choice([b"", b"ledger"]),
        "call": draw.choice([(), (call,), (call,)]),
        "result": draw.choice([(), (), (), (result,)]),
        "question": draw.choice([(), (question,)]),
        "releases": draw.choice([(), (RELEASE,)]),
        "start": draw.randrange(2),
        "published_steps": draw.choice([0, own.steps, STEPS_MAX]),
        "missed_steps": draw.choice([0, STEPS_MAX]),
    }


@pytest.mark.parametrize("seed", range(4))
def test_hostile_records_raise_nothing_and_every_call_returns(seed: int) -> None:
    draw = Random(seed)
    bench = Planned(patience_s=0.0)
    for calls in range(1, 41):
        bench.report(1, steps=20 * calls)
        bench.do(ev.LoopAdvanced(20 * calls))
        bench.do(ev.MeanCalled("loss", 1.0, (1.0, 2.0)), after=0.2)
        for _ in range(6):
            bench.report(draw.randint(1, 3), **hostile_fields(draw, bench.record))
            bench.core.status(bench.now)
        bench.wait(2.5)
        returned = bench.of(fx.MeanReturned, bench.all)
        assert len(returned) == calls
        assert len(returned[-1].values) in (0, 2)
        bench.down(1)  # It has answered no ping.
        bench.befriend(1)


# The kind of a run


def evaluator(*, is_open: bool = False, **settings: Any) -> Bench:
    modes = (
        GossipSettings(),
        ProgressSettings(trains=False, has_ledger=False, keeps_pace=False, **settings),
    )
    bench = Bench(modes=modes, roster=None if is_open else roster_of(1, 2))
    bench.do(ev.Pause(True, ev.PauseReason.WAITING))
    bench.befriend(1)
    return bench


def pace_after_a_planned_end(bench: Bench) -> Pace:
    end = {"end_reason": EndReason.DONE, "ledger": OWN_MODELS, "is_frozen": True, "has_left": True}
    bench.say(1, message(1, plan=1, steps=1, **end))
    bench.down(1)
    bench.wait(15)
    pace: Pace = bench.core.status(bench.now).of(ProgressStatus).pace
    return pace


def test_an_evaluator_takes_the_kind_of_the_first_member_that_trains() -> None:
    assert pace_after_a_planned_end(evaluator()).phase is Phase.OVER
    bench = evaluator()
    bench.say(1, message(2, steps=5))
    pace = pace_after_a_planned_end(bench)
    assert (pace.kind, pace.has_end) == (RunKind.OPEN_ENDED, False)
    assert ReportKind.OTHER_KIND in [report.kind for report in bench.of(fx.Report, bench.all)]


@pytest.mark.parametrize("options", [{"is_open": True}, {"kind": RunKind.OPEN_ENDED}])
def test_no_record_ends_an_open_ended_run_for_an_evaluator(options: dict[str, Any]) -> None:
    assert not pace_after_a_planned_end(evaluator(**options)).has_end
