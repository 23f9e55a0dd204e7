"""The limits follow the model's size, so that large updates flow within bounded memory."""

from dataclasses import replace

import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.ledger.log_table import MEMORY_LEVELS
from p2pnode.protocols.ledger.settings import adapt_limits
from p2pnode.protocols.sparse.code import SparseCode
from p2pnode.protocols.wire.limits import LAPTOP
from tests.support.fake_ledgers import TINY, ledger_swarm

PARTS = 5


@pytest.mark.parametrize("parameters", [82_000_000, 300_000_000, 1_000_000_000])
def test_limits_of_a_large_model(parameters: int) -> None:
    code = SparseCode(parameters)
    limits = adapt_limits(code, LAPTOP)
    copy_bytes = 4 * parameters

    entries_bytes = code.slices * code.entry_bytes
    assert limits.apply_bytes_max > entries_bytes / PARTS
    assert limits.apply_bytes_max <= max(LAPTOP.apply_bytes_max, entries_bytes / 3)
    most, least = (level * limits.ledger_lean_bytes_max for level in MEMORY_LEVELS)
    assert most < 0.35 * copy_bytes
    assert least > 4 * code.update_bytes
    assert limits.frame_bytes_max == LAPTOP.frame_bytes_max


def test_a_small_model_keeps_the_default_limits() -> None:
    limits = adapt_limits(SparseCode(300_000), LAPTOP)
    assert limits.ledger_lean_bytes_max > limits.ledger_bytes_max
    assert limits.apply_bytes_max == LAPTOP.apply_bytes_max
    assert limits.window_step_bytes == LAPTOP.window_step_bytes
    assert limits.answer_frames_max == LAPTOP.answer_frames_max


@pytest.mark.long
def test_history_is_kept_only_while_a_peer_is_absent() -> None:
    lean_bytes = 30_000
    limits = replace(LAPTOP, ledger_lean_bytes_max=lean_bytes, full_history_s=60.0)
    swarm = ledger_swarm(3, sparse=TINY, cycle_s=0.5, limits=limits)
    swarm.run(20)
    assert swarm[0].status.compactions
    assert swarm[0].status.memory_bytes < lean_bytes

    swarm.settle(20)
    swarm.partition([0, 1], [2])
    swarm.pause_all(False)
    swarm.frozen.add(2)
    swarm.run(40)
    assert swarm[0].status.memory_bytes > 2 * lean_bytes
    swarm.run(40)
    assert swarm[0].status.memory_bytes < lean_bytes
    assert not swarm.effects(fx.SaveSum), "compaction writes nothing"
