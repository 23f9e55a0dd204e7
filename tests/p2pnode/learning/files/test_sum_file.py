"""The file format of a ledger checkpoint, which peers exchange, is validated in full."""

from pathlib import Path
from typing import Any

import pytest
import torch
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from safetensors import safe_open

from p2pnode.learning.files.sum_file import MARK_BYTES, SumFileError, SumLayout, read_sum, write_sum
from p2pnode.protocols.api.jobs import Adopt, Apply, Inspect, SaveSum, Verdict
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.storage.ledger_store import ledger_checkpoint_path
from p2pnode.tasks.runner.session import TaskSession
from tests.support.ledger_nodes import BELOW, VECTOR, full, learner, of, put_blob, saved


def test_ledger_checkpoint_is_safetensors(tmp_path: Path) -> None:
    node = learner(tmp_path)
    node.answer(Apply(BELOW))
    made = node.answer(SaveSum(VECTOR))
    with safe_open(ledger_checkpoint_path(tmp_path, made.digest), framework="pt") as file:
        found = {name: file.get_tensor(name) for name in file.keys()}  # noqa: SIM118 - not a mapping
    assert sorted(found) == [
        "cut",
        "scope",
        *(f"sum.{name}" for name in ("0.bias", "0.weight", "2.bias", "2.weight")),
    ]
    assert found["sum.0.weight"].shape == (8, 2)
    assert torch.cat([found[f"sum.{name}"].reshape(-1) for name in of(node).model.live]).equal(
        of(node).model.sums.values
    )
    assert found["cut"].shape == (2, MARK_BYTES)


def change(data: bytes, at: float, new: bytes) -> bytes:
    place = int(at * len(data))
    return data[:place] + new + data[place + len(new) :]


@pytest.fixture(scope="module")
def adopting(tmp_path_factory: pytest.TempPathFactory) -> tuple[TaskSession, bytes, Path]:
    """A node with entries, a good ledger checkpoint, and the node's directory."""
    directory = tmp_path_factory.mktemp("adopting")
    _, made = saved(directory / "giver")
    return (
        full(directory / "taker"),
        (directory / "giver" / "blobs" / made.digest.hex()).read_bytes(),
        directory / "taker",
    )


@given(
    st.floats(0, 0.999), st.binary(min_size=1, max_size=80), st.integers(-200, 200), st.booleans()
)
@settings(
    max_examples=40, suppress_health_check=[HealthCheck.function_scoped_fixture], deadline=None
)
def test_malformed_ledger_checkpoint_is_refused(
    adopting: tuple[TaskSession, bytes, Path],
    at: float,
    new: bytes,
    longer: int,
    to_the_front: bool,
) -> None:
    """Changed, missing or added bytes are refused with a reason, and have no effect.

    The exception is a change that affects only numeric values.
    """
    node, good, directory = adopting
    data = change(good, at / 8 if to_the_front else at, new)
    data = data + bytes(longer) if longer > 0 else data[: len(data) + longer]
    before = of(node).model.digest
    counts = dict(of(node).model.counts)
    result = node.answer(Inspect(put_blob(directory, data)))
    assert of(node).model.digest == before
    assert of(node).model.counts == counts
    if not result.vector:
        assert result.verdict is Verdict.BAD
        assert result.reason
        assert data != good
    else:
        header = int.from_bytes(good[:8], "little") + 8
        assert data[:header] == good[:header]
        assert len(data) == len(good)
        assert all(prefix.count > 0 for prefix in result.vector)
        assert len({prefix.log for prefix in result.vector}) == len(result.vector)


@given(st.binary(max_size=300))
@settings(
    max_examples=40, suppress_health_check=[HealthCheck.function_scoped_fixture], deadline=None
)
def test_random_bytes_are_refused(adopting: tuple[TaskSession, bytes, Path], data: bytes) -> None:
    node, good, directory = adopting
    for some in (data, good[:8] + data, len(data).to_bytes(8, "little") + data, b"\xff" * 8 + data):
        result = node.answer(Inspect(put_blob(directory, some)))
        assert (result.vector, result.verdict) == ((), Verdict.BAD)


@pytest.mark.parametrize(
    "difference",
    [
        {"swarm": bytes(16)},
        {"task": "tests.support.ledger_nodes:with_other_scalars"},
        {"init_seed": 8},
        {"task": "tests.support.tasks:make_wide_task"},
    ],
    ids=["swarm", "config", "base", "model"],
)
def test_checkpoint_of_another_ledger_is_refused(
    adopting: tuple[TaskSession, bytes, Path], tmp_path: Path, difference: dict[str, Any]
) -> None:
    node = learner(tmp_path, **difference)
    digest = put_blob(tmp_path, adopting[1])
    result = node.answer(Inspect(digest))
    assert (result.vector, result.verdict) == ((), Verdict.BAD)
    assert node.answer(Adopt(digest)).reason
    assert of(node).model.counts == {}


def test_checkpoint_that_is_gone_is_refused(tmp_path: Path) -> None:
    node = learner(tmp_path)
    assert node.answer(Inspect(Digest(bytes(32)))).verdict is Verdict.BAD
    assert node.answer(Adopt(Digest(bytes(32)))).reason


def test_int64_sum_has_one_canonical_form(tmp_path: Path) -> None:
    layout = SumLayout({"w": (2, 3)}, bytes(16))
    for values, reason in (
        (torch.tensor([1 << 40, -5, 0, 1, 2, 3]), ""),
        (torch.tensor([1, -5, 0, 1, 2, 3]), "fit into int32"),
        (torch.tensor([1, -5, 0, 1, 2, 3], dtype=torch.int32), ""),
    ):
        write_sum(tmp_path / "sum", layout, [], values)
        if reason:
            with pytest.raises(SumFileError, match=reason):
                read_sum(tmp_path / "sum", layout)
        else:
            assert torch.equal(read_sum(tmp_path / "sum", layout).values, values)
