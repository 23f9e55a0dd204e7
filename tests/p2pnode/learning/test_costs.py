"""Estimates of what a model costs, and the refusal of one that cannot fit."""

import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
import torch

from p2pnode import cpus
from p2pnode.errors import ErrorCode
from p2pnode.ipc.codec import FRAME_BYTES_MAX
from p2pnode.learning import costs
from p2pnode.learning.costs import available_memory, estimate_memory
from p2pnode.protocols.ledger.settings import entry_code
from p2pnode.protocols.wire.limits import LAPTOP
from tests.p2pnode.loop.fragments import make_pair, train
from tests.support.errors import raises
from tests.support.sparse_loop import WEIGHTS, Loop

BILLION = 10**9


def parameters(count: int, dtype: torch.dtype = torch.float32) -> list[torch.Tensor]:
    return [torch.empty(count, dtype=dtype, device="meta")]


def test_a_billion_parameters_are_within_the_limits() -> None:
    assert 8 * BILLION < LAPTOP.model_bytes_max < LAPTOP.fetch_bytes_max, "as a sum in int64"
    code = entry_code(f"sparse-{BILLION}")
    assert code.entry_bytes * code.slices < FRAME_BYTES_MAX  # type: ignore[attr-defined]


def test_half_precision_costs_more_memory() -> None:
    full = estimate_memory(parameters(BILLION), is_loop=True)
    half = estimate_memory(parameters(BILLION, torch.bfloat16), is_loop=True)
    assert (full, half) == (12 * BILLION, 20 * BILLION)


@pytest.mark.skipif(sys.platform != "linux", reason="cgroups")
@pytest.mark.parametrize(
    ("line", "directory", "files", "prefix"),
    [
        ("0::/job/step", "job", ("memory.max", "memory.current"), ""),
        (
            "4:memory:/job",
            "memory/job",
            ("memory.limit_in_bytes", "memory.usage_in_bytes"),
            "total_",
        ),
    ],
)
def test_available_memory_respects_a_cgroup_and_counts_its_page_cache(
    line: str,
    directory: str,
    files: tuple[str, str],
    prefix: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(cpus, "CGROUP_ROOT", tmp_path)
    monkeypatch.setattr(cpus, "OWN_CGROUPS", tmp_path / "own")
    monkeypatch.setattr(costs, "MEMINFO", tmp_path / "meminfo")
    (tmp_path / "meminfo").write_text("MemAvailable: 50 kB\nSwapFree: 1 kB\n")
    (tmp_path / "own").write_text(line)
    group = tmp_path / directory
    group.mkdir(parents=True)
    (group / files[0]).write_text("max\n")
    (group / files[1]).write_text("9000\n")
    (group / "memory.stat").write_text(f"{prefix}active_file 200\n{prefix}inactive_file 30\n")
    assert available_memory(torch.device("cpu")) == 51 * 1024
    (group / files[0]).write_text("10000\n")
    assert available_memory(torch.device("cpu")) == 1230 + 1024


@pytest.mark.realtime
def test_a_loop_is_refused_only_if_its_copies_do_not_fit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with ExitStack() as stack:
        monkeypatch.setattr(costs, "available_memory", lambda device: 12 * WEIGHTS)
        Loop(1, 1.0, tmp_path, stack)
        monkeypatch.setattr(costs, "available_memory", lambda device: 12 * WEIGHTS - 1)
        with raises(ErrorCode.NOT_ENOUGH_MEMORY, "model"):
            Loop(2, 1.0, tmp_path, stack)


@pytest.mark.realtime
def test_a_loop_is_refused_if_its_optimizer_has_taken_the_room_of_a_later_copy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(costs, "CHECKED_BYTES_MIN", 0)
    with ExitStack() as stack:
        ann, bob = make_pair(tmp_path, stack, torch.float32)
        monkeypatch.setattr(costs, "available_memory", lambda device: WEIGHTS)
        with raises(ErrorCode.NOT_ENOUGH_MEMORY, "model"):
            train(ann, bob, rounds=3)
