"""Rounds are short for young models, small swarms and small entries, and bound bytes per step."""

from __future__ import annotations

import pytest

from p2pnode.protocols.sparse.code import SLICE, SparseCode
from p2pnode.protocols.sparse.pace import (
    steps_behind,
    steps_per_round,
    swarm_age,
    swarm_compression_ratio,
)
from p2pnode.protocols.wire.entries import FORGOTTEN_LOGS
from p2pnode.protocols.wire.identity import PeerId, log_id

SMALL = SparseCode(20_000)
MEDIUM = SparseCode(SLICE)
LARGE = SparseCode(24 * SLICE)
HUGE = SparseCode(231 * SLICE)


@pytest.mark.parametrize(
    ("code", "authors", "first", "usual"),
    [
        (SMALL, 1, 5, 10),
        (SMALL, 4, 8, 10),
        (SMALL, 50, 10, 10),
        (MEDIUM, 8, 10, 10),
        (MEDIUM, 100, 10, 10),
        (MEDIUM, 10_000, 125, 125),
    ],
)
def test_small_swarms_start_with_short_rounds(
    code: SparseCode, authors: int, first: int, usual: int
) -> None:
    taken = [steps_per_round(code, authors, number * code.slices) for number in range(60)]
    assert taken == sorted(taken)
    assert (taken[0], taken[-1]) == (first, usual)
    assert [steps_behind(code, authors, rounds * code.slices) for rounds in (0, 1, 10, 60)] == [
        sum(taken[:end]) for end in (0, 1, 10, 60)
    ]


def test_rounds_get_longer_with_the_size_of_the_model() -> None:
    usual = [steps_per_round(code, 4, 50 * code.slices) for code in (MEDIUM, LARGE, HUGE)]
    assert usual == [10, 20, 30]


def test_large_swarms_get_sparser_instead_of_slower() -> None:
    ratios = [swarm_compression_ratio(HUGE, authors) for authors in (2, 16, 17, 100, 512, 1024)]
    assert ratios == [8, 8, 16, 64, 256, 256]
    steps = [steps_per_round(HUGE, authors, 0) for authors in (100, 512, 1024)]
    assert steps == [30, 30, 60]


def test_fast_node_fills_the_wait_with_more_steps() -> None:
    assert [steps_per_round(SMALL, 4, 0, fitting) for fitting in (0, 20, 500)] == [8, 20, 30]


def test_swarm_age_is_the_median_over_authors() -> None:
    """Neither a newcomer nor an attacker with a thousand entries determines it."""
    code = SparseCode(4810)
    logs = [log_id(PeerId(bytes([number]) * 32), 0) for number in range(1, 6)]
    assert swarm_age(code, {}, 7, authors=5) == 7
    counts = dict(zip(logs, (20, 20, 21, 1000, 0), strict=True))
    assert swarm_age(code, counts, 7, authors=5) == steps_behind(code, 5, 20)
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
