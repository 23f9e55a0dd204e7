"""A training session in scalars mode: the same entries always give the same bits."""

import os
import random
import subprocess
import sys
import threading
from pathlib import Path

import pytest

import p2pnode.ipc.watchdog
from p2pnode.errors import ErrorCode
from p2pnode.ipc.messages import RestoreSum
from p2pnode.ipc.watchdog import Heartbeat
from p2pnode.protocols.api.jobs import (
    Adopt,
    Adopted,
    Apply,
    Inspect,
    Inspected,
    SaveSum,
    TakeSteps,
    Verdict,
)
from p2pnode.protocols.spsa.sums import GROUP
from p2pnode.protocols.wire.entries import FORGOTTEN_LOGS, EntryRange, PrefixHash
from p2pnode.protocols.wire.merkle import Tree
from p2pnode.storage.ledger_store import ledger_checkpoint_path
from tests.support.errors import raises
from tests.support.ledger_nodes import (
    AUTHORS,
    BELOW,
    LEDGER,
    ME,
    TAIL,
    VECTOR,
    full,
    learner,
    of,
    put_blob,
    saved,
    state,
)

FLIPS = int(os.environ.get("P2PNODE_BIT_FLIPS", "20"))


def test_entry_order_does_not_change_the_model(
    tmp_path: Path,
) -> None:
    """Each node trains while it receives the other's entries late and in pieces."""
    nodes = [
        learner(tmp_path / str(i), author=AUTHORS[i][:32], shard_index=i, shard_count=2)
        for i in range(2)
    ]
    assert nodes[0].ready().schema_digest == nodes[1].ready().schema_digest
    published: list[bytes] = [b"", b""]
    for turn in range(6):
        for i, node in enumerate(nodes):
            published[i] += node.train_locally(TakeSteps(len(published[i]), 3 + i)).codes
            if turn % 2 == i:  # receives late
                node.answer(Apply((EntryRange(AUTHORS[1 - i], 0, published[1 - i]),)))
    for i, node in enumerate(nodes):
        node.answer(Apply((EntryRange(AUTHORS[1 - i], 0, published[1 - i]),)))
    assert [len(codes) for codes in published] == [18, 24]
    assert of(nodes[0]).model.digest == of(nodes[1]).model.digest
    assert state(nodes[0]) == state(nodes[1])
    third = learner(tmp_path / "third", author=AUTHORS[2][:32])
    third.answer(
        Apply((EntryRange(AUTHORS[1], 0, published[1]), EntryRange(AUTHORS[0], 0, published[0])))
    )
    assert state(third) == state(nodes[0])


def test_incompatible_nodes_have_different_digests(tmp_path: Path) -> None:
    plain = learner(tmp_path / "a")
    peer = learner(tmp_path / "e", shard_index=1, shard_count=2, author=AUTHORS[1][:32])
    others = [
        learner(tmp_path / "b", "tests.support.ledger_nodes:with_other_scalars"),
        learner(tmp_path / "c", init_seed=8),
        learner(tmp_path / "models", init_seed=7, mode="models"),
    ]
    assert len({node.ready().schema_digest for node in (plain, *others)}) == 4
    assert peer.ready().schema_digest == plain.ready().schema_digest
    assert plain.ready().code == "log"


def test_task_without_a_config_is_refused(tmp_path: Path) -> None:
    with raises(ErrorCode.UNSUITABLE_MODE, "scalars") as caught:
        learner(tmp_path, "tests.support.ledger_nodes:without_scalars")
    assert "\n" not in caught.value.headline
    session = learner(tmp_path, "tests.support.ledger_nodes:without_scalars", mode="models")
    assert not session.learner.has_ledger


def test_task_with_local_layers_is_refused(tmp_path: Path) -> None:
    with raises(ErrorCode.UNSUITABLE_MODE, "share"):
        learner(tmp_path, "tests.support.tasks:local_head_task")


def test_a_batch_ends_at_a_gradient_that_is_not_finite(tmp_path: Path) -> None:
    node = learner(tmp_path, "tests.support.ledger_nodes:with_bad_moments")
    # Validating the task has computed three losses.
    assert len(node.train_locally(TakeSteps(0, 20)).codes) == 4 - 1
    began = of(node).model.digest
    result = node.train_locally(TakeSteps(3, 20))
    assert len(result.codes) == 5 - 1
    assert result.loss == pytest.approx(0.7, abs=0.2)
    assert of(node).model.counts == {ME: 7}
    assert of(node).model.digest != began
    kept = state(node)
    of(node).model.materialize()
    assert state(node) == kept  # the probe that failed left nothing behind


def test_interrupt_ends_a_round(tmp_path: Path) -> None:
    interrupt = threading.Event()
    node = learner(tmp_path, interrupt=interrupt)
    assert len(node.train_locally(TakeSteps(0, 4)).codes) == 4
    interrupt.set()
    assert len(node.train_locally(TakeSteps(4, 1000)).codes) == 1


def test_applying_many_entries_sends_heartbeats(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With a large model this takes minutes.

    Without heartbeats, the process would be killed after the time that a few entries took.
    """
    monkeypatch.setattr(p2pnode.ipc.watchdog, "BEAT_S", 0.0)
    words: list[float] = []
    node = learner(tmp_path, heartbeat=Heartbeat(words.append))
    words.clear()
    node.answer(Apply((EntryRange(AUTHORS[1], 0, b"\x40" * 3 * GROUP),)))
    assert len(words) >= 3


def test_ledger_checkpoint_plus_tail_equals_all_entries(tmp_path: Path) -> None:
    session, made = saved(tmp_path / "one")
    expected = state(full(tmp_path / "direct"))
    assert state(session) == expected
    data = (tmp_path / "one" / "blobs" / made.digest.hex()).read_bytes()
    assert Tree.of(data).digest == made.digest
    assert Tree.of(data).levels[0] == made.leaves
    assert len(data) == made.size

    newcomer = learner(tmp_path / "new", author=AUTHORS[2][:32])
    digest = put_blob(tmp_path / "new", data)
    files = set((tmp_path / "new").rglob("*"))
    assert newcomer.answer(Inspect(digest)) == Inspected(VECTOR, Verdict.GOOD)
    assert newcomer.answer(Adopt(digest)) == Adopted()
    assert set((tmp_path / "new").rglob("*")) == files
    newcomer.answer(Apply(TAIL))
    assert state(newcomer) == expected

    restarted = learner(tmp_path / "one")
    assert restarted.answer(RestoreSum(made.digest, ())).ledger_checkpoint == made
    restarted.answer(Apply(TAIL))
    assert state(restarted) == expected
    assert saved(tmp_path / "other", author=AUTHORS[3][:32])[1] == made


def test_forgotten_logs_stay_in_the_sum(tmp_path: Path) -> None:
    session = learner(tmp_path)
    session.answer(Apply(BELOW))
    before = state(session)
    session.answer(Apply((), forget=(VECTOR[0].log,)))
    assert of(session).model.counts == {VECTOR[1].log: VECTOR[1].count}
    made = session.answer(SaveSum((PrefixHash(FORGOTTEN_LOGS, 256, bytes(32)), VECTOR[1])))
    restarted = learner(tmp_path)
    restarted.answer(RestoreSum(made.digest, ()))
    assert state(restarted) == before
    assert of(restarted).model.counts == of(session).model.counts
    assert of(session).model.counts[FORGOTTEN_LOGS] == 256


def test_rolls_back_to_a_sum_that_was_saved_without_entries(tmp_path: Path) -> None:
    session = learner(tmp_path)
    before = state(session)
    made = session.answer(SaveSum(()))
    session.answer(Apply(LEDGER))
    session.answer(RestoreSum(made.digest, (), discard_progress=True))
    assert state(session) == before
    assert of(session).model.counts == {}


def test_sum_is_not_saved_under_a_wrong_vector(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="256"):
        full(tmp_path).answer(SaveSum(VECTOR))


def test_damaged_or_missing_ledger_checkpoint_is_reported(tmp_path: Path) -> None:
    node, made = saved(tmp_path)
    path = ledger_checkpoint_path(tmp_path, made.digest)
    good = path.read_bytes()
    in_the_sum = 8 * (len(good) - 200)
    for bit in (in_the_sum, *random.Random(3).choices(range(8 * len(good)), k=FLIPS)):
        data = bytearray(good)
        data[bit // 8] ^= 1 << bit % 8
        path.write_bytes(data)
        with raises(ErrorCode.DAMAGED_FILE, str(path)):
            node.answer(RestoreSum(made.digest, ()))
    path.unlink()
    with raises(ErrorCode.DAMAGED_FILE, str(path)):
        learner(tmp_path).answer(RestoreSum(made.digest, ()))


@pytest.mark.quality
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_learning_needs_memory_for_one_sum() -> None:
    """Beyond the model itself, learning needs one model size for the sum (1.18 measured).

    The control case, with float directions, needs two.
    """
    command = [sys.executable, "-m", "tests.support.ledger_memory", "sums", "floats"]
    # By default, glibc keeps a varying amount of freed memory, which would count as needed.
    env = os.environ | {"MALLOC_MMAP_THRESHOLD_": "65536", "MALLOC_ARENA_MAX": "1"}
    result = subprocess.run(
        command, env=env, capture_output=True, text=True, timeout=120, check=True
    )
    sums, floats = map(float, result.stdout.split())
    assert 1.0 <= sums <= 1.3
    assert 1.9 <= floats <= 2.1
