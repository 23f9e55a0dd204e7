"""Members compare their setup with the starter's before their first update."""

from __future__ import annotations

import math
import struct
from dataclasses import replace
from typing import Any

import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.api.saved_state import decode_saved_state, encode_saved_state
from p2pnode.protocols.api.setup import Setup
from p2pnode.protocols.records.setup_mode import (
    WAIT_S,
    SetupMode,
    SetupRecord,
    SetupSettings,
    SetupStatus,
    Statement,
)
from p2pnode.protocols.rounds.planned.mode import ProgressSettings
from p2pnode.protocols.wire.codec import encode
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.messages import RecordKind, Records
from p2pnode.protocols.wire.signatures import sign_record
from tests.support.core import SCOPE, address, identity, roster_of
from tests.support.ledger_swarm import TINY, LedgerSwarm, ledger_core
from tests.support.planned_swarm import PlannedSwarm

USUAL = Setup(optimizer="SGD", rate=0.07, input_scale=1.1)
WRONG = replace(USUAL, rate=2.0)


class CheckingSwarm(LedgerSwarm):
    """Three members, of which member 0 has started the run."""

    def __init__(self, *, plan: int = 0, starter_trains: bool = True) -> None:
        self._verdicts: list[list[bool]] = [[], [], []]
        self._plan = plan
        self._starter_trains = starter_trains
        cores = {number: ledger_core(number, **self._options(number)) for number in range(3)}
        super().__init__(cores, sparse=TINY)
        for number in (1, 2):
            self.at(0.0, number, ev.Join((address(0),)))
        self.run(2)

    def measure(self, number: int, setup: Setup, *, may_wait: bool = True) -> None:
        self.at(self.now, number, ev.SetupMeasured(setup, may_wait))
        self.run(2)

    def start_again(self, number: int, **options: Any) -> None:
        self.at(self.now, number, ev.Leave())
        self.run(1)
        self.restart(number, **self._options(number) | options)
        self.run(2)

    def verdicts(self, number: int) -> list[bool]:
        return self._verdicts[number]

    def has_published(self, number: int) -> bool:
        return any(job.count for job in self.effects(fx.TakeSteps, number))

    def refused_at(self, number: int) -> list[str]:
        status = self.cores[number].status(self.now).of(SetupStatus)
        return [member.name for member in status.refused]

    def forge(self, author: int, receiver: int, rate: float) -> None:
        key = identity(author)
        record = SetupRecord(
            key.peer, 9, "", Statement.SETS_RUN, "SGD", struct.pack(">dd", rate, 1)
        )
        signed = sign_record(key, RecordKind.SETUP, SCOPE, record)
        frame = encode(Records(RecordKind.SETUP, (signed,), b""))
        self.at(self.now, receiver, ev.Frame(key.peer, frame))
        self.run(1)

    _handle = PlannedSwarm._handle

    def _carry_out(self, number: int, effect: fx.Effect) -> None:
        if isinstance(effect, fx.SetupChecked):
            self._verdicts[number].append(not effect.difference)
        else:
            super()._carry_out(number, effect)

    def _options(self, number: int) -> dict[str, Any]:
        trains = bool(number) or self._starter_trains
        return {
            "sparse": TINY,
            "cycle_s": 0.5,
            "roster": roster_of(1, 2),
            "progress": ProgressSettings(plan=self._plan * trains, trains=trains, is_loop=True),
            "setup": SetupSettings(name=str(number), is_starter=not number, trains=trains),
        }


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
    swarm = CheckingSwarm()
    swarm.measure(1, replace(USUAL, **change))
    assert swarm.has_published(0)
    assert not swarm.has_published(1)
    swarm.measure(0, USUAL)
    swarm.at(swarm.now, 1, ev.Finish())
    swarm.run(1)
    assert swarm.verdicts(1) == [passes]
    assert swarm.has_published(1) == passes
    assert swarm.refused_at(0) == swarm.refused_at(2) == ([] if passes else ["1"])


def test_peers_learn_only_the_magnitude_of_the_inputs() -> None:
    swarm = CheckingSwarm()
    swarm.measure(0, USUAL)
    swarm.measure(1, replace(USUAL, input_scale=77.7))
    mode = swarm.cores[2].mode(SetupMode)
    records = [record for author in mode.table for record in mode.records_of(author)]
    assert [record.setup.input_scale for record in records] == [1, 64]


def test_a_repaired_member_withdraws_its_refusal() -> None:
    swarm = CheckingSwarm()
    swarm.measure(0, USUAL)
    swarm.measure(1, WRONG)
    swarm.start_again(1)
    swarm.measure(1, USUAL)
    assert swarm.verdicts(1) == [False, True]
    assert not swarm.refused_at(0)


def test_the_setup_outlasts_the_starter_and_a_restart_of_the_others() -> None:
    swarm = CheckingSwarm()
    swarm.measure(0, USUAL)
    saved = decode_saved_state(encode_saved_state(swarm.cores[1].saved_state(swarm.now)), LAPTOP)
    for number in (0, 2):
        swarm.at(swarm.now, number, ev.Leave())
    swarm.start_again(1, setups=saved.setups)
    swarm.start_again(2)
    swarm.measure(2, WRONG)
    assert swarm.verdicts(2) == [False]


def test_a_member_that_has_published_is_not_compared_again() -> None:
    swarm = CheckingSwarm()
    swarm.measure(0, USUAL)
    swarm.measure(1, USUAL)
    for number in (1, 2):
        swarm.start_again(number, steps=50)
        swarm.measure(number, WRONG)
    assert swarm.verdicts(1) == [True, True]
    assert swarm.verdicts(2) == [False]


def test_a_member_stands_in_for_an_idle_starter() -> None:
    swarm = CheckingSwarm()
    swarm.measure(1, USUAL)
    swarm.run(WAIT_S)
    assert swarm.has_published(1)
    swarm.measure(2, WRONG)
    assert swarm.verdicts(2) == [False]


def test_a_late_starter_is_compared_with_its_stand_in_before_it_publishes() -> None:
    swarm = CheckingSwarm()
    swarm.measure(1, USUAL, may_wait=False)
    assert not swarm.effects(fx.TakeSteps, 0)[-1].count
    swarm.measure(0, WRONG)
    assert swarm.verdicts(0) == [False]


def test_one_member_stands_in_for_a_starter_that_only_evaluates() -> None:
    swarm = CheckingSwarm(plan=100_000, starter_trains=False)
    swarm.at(swarm.now, 1, ev.SetupMeasured(USUAL))
    swarm.measure(2, WRONG)
    assert sorted(swarm.verdicts(1) + swarm.verdicts(2)) == [False, True]


def test_a_false_record_neither_stops_a_member_nor_replaces_the_creators() -> None:
    swarm = CheckingSwarm()
    swarm.measure(0, USUAL)
    swarm.forge(2, 0, rate=100.0)
    swarm.measure(1, USUAL)
    swarm.forge(0, 1, rate=100.0)
    assert swarm.verdicts(0) == swarm.verdicts(1) == [True]


@pytest.mark.parametrize("rate", [math.nan, math.inf, -1.0])
def test_an_invalid_figure_is_a_fault(rate: float) -> None:
    swarm = CheckingSwarm()
    swarm.forge(0, 1, rate)
    assert swarm.reports(fx.ReportKind.PEER_FAULT)
    assert not swarm.cores[1].mode(SetupMode).table
