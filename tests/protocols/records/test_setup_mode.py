"""Members compare their setup with the starter's before their first update."""

import math
import struct
from dataclasses import replace
from typing import Any

import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.api.saved_state import SavedState, decode_saved_state, encode_saved_state
from p2pnode.protocols.api.setup import Setup
from p2pnode.protocols.core.core import Core
from p2pnode.protocols.records.setup_mode import (
    WAIT_S,
    SetupMode,
    SetupRecord,
    SetupSettings,
    SetupStatus,
    Statement,
)
from p2pnode.protocols.rounds.planned.mode import ProgressSettings
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.messages import RecordKind, Records
from p2pnode.protocols.wire.signatures import sign_record
from tests.support.core import SCOPE, identity, roster_of
from tests.support.fake_ledgers import TINY, LedgerNode, ledger_swarm
from tests.support.swarm import Swarm

USUAL = Setup(optimizer="SGD", rate=0.07, input_scale=1.1)
WRONG = replace(USUAL, rate=2.0)


class CheckingNode(LedgerNode):
    """One of three members, of which member 0 has started the run."""

    ticks_at_once_max = 3

    def make_core(self, *, plan: int = 0, starter_trains: bool = True, **options: Any) -> Core:
        trains = bool(self.number) or starter_trains
        progress = ProgressSettings(plan=plan * trains, trains=trains, is_loop=True)
        setup = SetupSettings(name=str(self.number), is_starter=not self.number, trains=trains)
        return super().make_core(roster=roster_of(1, 2), other_modes=(progress, setup), **options)

    def measure(self, setup: Setup, *, may_wait: bool = True) -> None:
        self.post(ev.SetupMeasured(setup, may_wait))
        self.swarm.run(2)

    def start_again(self, **options: Any) -> None:
        self.post(ev.Leave())
        self.swarm.run(1)
        self.swarm.start(self.number, **options)
        self.swarm.run(2)

    def verdicts(self) -> list[bool]:
        return [not each.difference for each in self.swarm.effects(fx.SetupChecked, self.number)]

    def has_published(self) -> bool:
        return any(job.count for job in self.swarm.effects(fx.TakeSteps, self.number))

    def refused(self) -> list[str]:
        return [member.name for member in self.core.status(self.swarm.now).of(SetupStatus).refused]

    def forge(self, receiver: int, rate: float) -> None:
        key = identity(self.number)
        figures = struct.pack(">dd", rate, 1)
        record = SetupRecord(key.peer, 9, "", Statement.SETS_RUN, "SGD", figures)
        signed = sign_record(key, RecordKind.SETUP, SCOPE, record)
        self.swarm.inject(self.number, receiver, Records(RecordKind.SETUP, (signed,), b""))
        self.swarm.run(1)


def started(**options: Any) -> Swarm:
    swarm = ledger_swarm(3, CheckingNode, sparse=TINY, cycle_s=0.5, **options)
    swarm.run(2)
    return swarm


@pytest.mark.parametrize(
    ("change", "passes"),
    [
        ({"rate": 0.69}, True),
        ({"rate": 0.7}, False),
        ({"rate": 0.007}, False),
        ({"rate": 0.0001, "optimizer": "Adam"}, True),
        ({"input_scale": 9.0}, True),
        ({"input_scale": 80.0, "optimizer": "Adam"}, False),
        ({"input_scale": 0.01}, False),
        ({"input_scale": 0.0, "rate": 0.0}, True),
    ],
)
def test_only_a_member_with_a_similar_setup_publishes(change: dict[str, Any], passes: bool) -> None:
    swarm = started()
    swarm[1].measure(replace(USUAL, **change))
    assert swarm[0].has_published()
    assert not swarm[1].has_published()
    swarm[0].measure(USUAL)
    swarm.post(1, ev.Finish())
    swarm.run(1)
    assert swarm[1].verdicts() == [passes]
    assert swarm[1].has_published() == passes
    assert swarm[0].refused() == swarm[2].refused() == ([] if passes else ["1"])


def test_peers_learn_only_the_magnitude_of_the_inputs() -> None:
    swarm = started()
    swarm[0].measure(USUAL)
    swarm[1].measure(replace(USUAL, input_scale=77.7))
    mode = swarm[2].core.mode(SetupMode)
    records = [record for author in mode.table for record in mode.records_of(author)]
    assert [record.setup.input_scale for record in records] == [1, 64]


def test_a_repaired_member_withdraws_its_refusal() -> None:
    swarm = started()
    swarm[0].measure(USUAL)
    swarm[1].measure(WRONG)
    swarm[1].start_again()
    swarm[1].measure(USUAL)
    assert swarm[1].verdicts() == [False, True]
    assert not swarm[0].refused()


def test_the_setup_outlasts_the_starter_and_a_restart_of_the_others() -> None:
    swarm = started()
    swarm[0].measure(USUAL)
    saved = decode_saved_state(encode_saved_state(swarm[1].core.saved_state(swarm.now)), LAPTOP)
    for number in (0, 2):
        swarm.post(number, ev.Leave())
    swarm[1].start_again(memory=SavedState(setups=saved.setups))
    swarm[2].start_again()
    swarm[2].measure(WRONG)
    assert swarm[2].verdicts() == [False]


def test_a_member_that_has_published_is_not_compared_again() -> None:
    swarm = started()
    swarm[0].measure(USUAL)
    swarm[1].measure(USUAL)
    for number in (1, 2):
        swarm[number].start_again(steps=50)
        swarm[number].measure(WRONG)
    assert swarm[1].verdicts() == [True, True]
    assert swarm[2].verdicts() == [False]


def test_a_member_stands_in_for_an_idle_starter() -> None:
    swarm = started()
    swarm[1].measure(USUAL)
    swarm.run(WAIT_S)
    assert swarm[1].has_published()
    swarm[2].measure(WRONG)
    assert swarm[2].verdicts() == [False]


def test_a_late_starter_is_compared_with_its_stand_in_before_it_publishes() -> None:
    swarm = started()
    swarm[1].measure(USUAL, may_wait=False)
    assert not swarm.effects(fx.TakeSteps, 0)[-1].count
    swarm[0].measure(WRONG)
    assert swarm[0].verdicts() == [False]


def test_one_member_stands_in_for_a_starter_that_only_evaluates() -> None:
    swarm = started(plan=100_000, starter_trains=False)
    swarm.post(1, ev.SetupMeasured(USUAL))
    swarm[2].measure(WRONG)
    assert sorted(swarm[1].verdicts() + swarm[2].verdicts()) == [False, True]


def test_a_false_record_neither_stops_a_member_nor_replaces_the_creators() -> None:
    swarm = started()
    swarm[0].measure(USUAL)
    swarm[2].forge(0, rate=100.0)
    swarm[1].measure(USUAL)
    swarm[0].forge(1, rate=100.0)
    assert swarm[0].verdicts() == swarm[1].verdicts() == [True]


@pytest.mark.parametrize("rate", [math.nan, math.inf, -1.0])
def test_an_invalid_figure_is_a_fault(rate: float) -> None:
    swarm = started()
    swarm[0].forge(1, rate)
    assert swarm.reports(fx.ReportKind.PEER_FAULT)
    assert not swarm[1].core.mode(SetupMode).table
