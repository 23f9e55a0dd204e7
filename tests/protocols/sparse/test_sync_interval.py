"""A planned run has 25 rounds on the slowest link, and an open-ended run never has to publish."""

import math

import pytest

from p2pnode.protocols.sparse.code import SparseCode
from p2pnode.protocols.sparse.sync_interval import (
    count_fragments,
    earliest_step,
    fragment_entries,
    latest_step,
    steps_behind,
    swarm_age,
)
from p2pnode.protocols.wire.entries import FORGOTTEN_LOGS
from p2pnode.protocols.wire.identity import PeerId, log_id


@pytest.mark.parametrize("parameters", [100, 1 << 20, 25_000_000])
@pytest.mark.parametrize(
    ("plan", "fast_rounds"), [(1, 1), (24, 24), (49, 49), (299, 100), (1501, 100), (10_000, 333)]
)
def test_a_plan_has_at_least_25_rounds_if_it_has_the_steps(
    parameters: int, plan: int, fast_rounds: int
) -> None:
    fragments = count_fragments(parameters, plan)
    slow = [0]
    fast = [0]
    while slow[-1] < plan:
        slow.append(int(latest_step(slow[-1], plan=plan, fragments=fragments)))
    while fast[-1] < plan:
        fast.append(earliest_step(fast[-1], plan=plan, longest_plan=plan, fragments=fragments))
    assert slow[-1] == fast[-1] == plan
    assert min(plan, 25) <= len(slow[1:]) / fragments < 50
    assert len(fast[1:]) == fast_rounds * fragments


@pytest.mark.parametrize("fragments", [1, 2, 5])
def test_an_open_ended_round_has_30_steps_or_more(fragments: int) -> None:
    assert earliest_step(7, plan=0, longest_plan=0, fragments=fragments) == 7 + 30 / fragments
    assert latest_step(7, plan=0, fragments=fragments) == math.inf


@pytest.mark.parametrize(("parameters", "fragments"), [(2**20 - 1, 1), (2**20, 2), (10**8, 5)])
def test_fragments_complete_an_update_from_any_position(parameters: int, fragments: int) -> None:
    code = SparseCode(parameters)
    assert count_fragments(parameters, plan=0) == fragments
    position = code.slices + 3
    for _ in range(fragments):
        position += fragment_entries(code, position, fragments)
    assert position == 2 * code.slices


def test_swarm_age_is_the_median_over_authors() -> None:
    """Neither a newcomer nor an attacker with a thousand entries determines it."""
    code = SparseCode(4810)
    logs = [log_id(PeerId(bytes([number]) * 32), 0) for number in range(1, 6)]
    assert swarm_age(code, {}, 7, authors=5) == 7
    counts = dict(zip(logs, (20, 20, 21, 1000, 0), strict=True))
    assert swarm_age(code, counts, 7, authors=5) == steps_behind(code, 20)
    assert swarm_age(code, counts, 10_000, authors=5) == 10_000


def test_short_lived_identities_and_forgotten_logs_do_not_change_the_swarm_age() -> None:
    code = SparseCode(4810)
    logs = [log_id(PeerId(bytes([number]) * 32), 0) for number in range(1, 100)]
    counts = dict(zip(logs, (500, 600, 700), strict=False))
    crowded = dict.fromkeys(logs, 3) | counts | {FORGOTTEN_LOGS: 1 << 30}
    assert swarm_age(code, crowded, 0, authors=3) == swarm_age(code, counts, 0, authors=3)


def test_signed_steps_limit_the_swarm_age() -> None:
    code = SparseCode(4810)
    forged = {log_id(PeerId(bytes([number]) * 32), 0): 1 << 30 for number in range(1, 9)}
    assert swarm_age(code, forged, 0, authors=3, stated_steps=[900, 1 << 40]) == 900
