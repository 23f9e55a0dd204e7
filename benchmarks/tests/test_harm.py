"""The matrix of `benchmarks.harm` runs, and its report marks what misses a target."""

from __future__ import annotations

import os

import pytest

from benchmarks.harm import situations, swarm, tasks
from benchmarks.harm.members import Kind
from benchmarks.harm.report import matrix
from benchmarks.harm.situations import Fault
from benchmarks.harm.swarm import NO_FAULT, Result


@pytest.mark.long
@pytest.mark.parametrize("kind", list(Kind))
def test_members_learn_each_others_facts(kind: Kind, monkeypatch: pytest.MonkeyPatch) -> None:
    """This row needs no data files."""
    monkeypatch.setitem(
        situations.HONEST_SWARMS, "short", situations.HonestSwarm(tasks.friends, 130)
    )
    result = swarm.run_honest(kind, "short", seed=0)
    assert result.false_alarms == 0
    assert result.honest > result.alone


@pytest.mark.long
@pytest.mark.skipif("P2PNODE_DATA" not in os.environ, reason="needs Fashion-MNIST")
def test_the_repair_of_its_damage_does_not_readmit_an_attacker() -> None:
    """With this seed, the attacker is ignored for its size, and the victim's updates then grow."""
    assert swarm.run_with_culprits(Kind.LOOP, Fault.NEGATED_UPDATES, 2, seed=1).honest > 0.7


def test_report_pairs_each_run_with_the_same_seed_without_the_culprit() -> None:
    def result(row: str, seed: int, honest: float) -> Result:
        return Result(kind=Kind.DAEMON, row=row, members=4, seed=seed, honest=honest)

    baselines = [result(NO_FAULT, 1, 0.80), result(NO_FAULT, 2, 0.90)]
    bursts = [result(Fault.BURST, 1, 0.79), result(Fault.BURST, 2, 0.89)]
    rates = [result(Fault.HIGH_RATE, 1, 0.70), result(Fault.HIGH_RATE, 2, 0.70)]
    text = matrix([*baselines, *bursts, *rates])
    assert f"| {Fault.BURST} |  | 1.0 ± 0.0 |" in text
    assert f"| {Fault.HIGH_RATE} |  | **15.0 ± 5.0** |" in text
