"""A damaged file costs no model while another copy is intact, and no damaged model is used."""

import os
import sqlite3
import subprocess
import sys
from contextlib import closing, suppress
from unittest.mock import Mock

import pytest

from p2pnode.errors import ErrorCode
from p2pnode.storage.ledger_store import LedgerStore
from p2pnode.storage.runs import read_runs
from tests.support.commands import command
from tests.support.errors import raises
from tests.support.memory_transport import MemoryNetwork
from tests.support.processes import environment
from tests.support.specimens import assert_same_model, current, files_in, later_today, resumed_node
from tests.support.waiting import until

SUM = "ledger-checkpoint-*"
SUM_UNIT = 2.0**-24


def flip(path):
    data = bytearray(path.read_bytes())
    data[-1] ^= 0x40
    path.write_bytes(data)


def truncate(path):
    os.truncate(path, path.stat().st_size // 3)


def damage(place, patterns, how):
    """Damage the last file of Ann's run that matches each pattern."""
    for pattern in patterns:
        how(max(place.glob(f"ann/runs/*/{pattern}")))


def compact(place):
    """Remove the first entries of Ann's ledger, which a long run no longer stores."""
    with closing(sqlite3.connect(max(place.glob("ann/runs/*/ledger.db")))) as db, db:
        db.execute("DELETE FROM batches WHERE first = 0")


@pytest.mark.realtime
@pytest.mark.parametrize(
    ("mode", "patterns", "how"),
    [
        ("sparse", ["ledger.db"], truncate),
        ("sparse", ["ledger.db"], os.unlink),
        ("sparse", [SUM], flip),
        ("sparse", [SUM], os.unlink),
        ("sparse", [SUM, "ledger.db"], truncate),
        ("sparse", [SUM, "ledger.db"], os.unlink),
        ("sparse", ["checkpoints/*.safetensors", "ledger.db"], truncate),
        ("sparse", ["checkpoints/*.note"], flip),
        ("scalars", ["ledger.db"], truncate),
        ("scalars", [SUM], flip),
    ],
)
async def test_a_lone_member_resumes_with_its_model(tmp_path, mode, patterns, how):
    member = current(mode).members["ann"]
    place = current(mode).unpack(tmp_path)
    compact(place)
    damage(place, patterns, how)
    exported = tmp_path / "out.safetensors"
    for _ in range(2):  # The first start must not remove what the second needs.
        async with resumed_node(place, member, MemoryNetwork(), active=later_today()) as node:
            await node.export(exported)
        assert_same_model(exported, place / member["runs"][-1]["export"], tolerance=2 * SUM_UNIT)


@pytest.mark.realtime
@pytest.mark.parametrize("mode", ["sparse", "scalars"])
async def test_a_rebuilt_sum_ends_in_the_same_bits_as_the_peers(tmp_path, mode):
    members = current(mode).members
    place = current(mode).unpack(tmp_path)
    compact(place)
    damage(place, [SUM], flip)
    network = MemoryNetwork()
    ann, bob = (resumed_node(place, members[name], network) for name in ("ann", "bob"))
    async with ann, bob:
        entries = bob.status().ledger.entries
        await bob.join(ann.addresses[0])
        await until(lambda: ann.status().merges and bob.status().merges)
        for node in (ann, bob):
            node.pause(True)
        await until(lambda: ann.status().state_digest == bob.status().state_digest is not None)
        assert ann.status().ledger.entries > entries, "the history has been kept"


@pytest.mark.realtime
async def test_stored_entries_restore_a_lost_sum_exactly(tmp_path):
    member = current("private").members["ann"]
    digests = []
    for patterns in ([], [SUM]):
        place = current("private").unpack(tmp_path / str(len(patterns)))
        damage(place, patterns, flip)
        async with resumed_node(place, member, MemoryNetwork(), active=later_today()) as node:
            await node.checkpoint()
        digests.append(max(place.glob(f"ann/runs/*/{SUM}.safetensors")).name)
    assert digests[0] == digests[1]


@pytest.mark.realtime
async def test_a_rebuilt_sum_does_not_yield_to_a_peer_that_is_behind(tmp_path):
    members = current("sparse").members
    place = current("sparse").unpack(tmp_path)
    async with resumed_node(place, members["ann"], MemoryNetwork(), on_plateau="continue") as ann:
        entries = ann.status().ledger.entries
        await until(lambda: ann.status().ledger.entries > entries + 5)
    compact(place)
    damage(place, [SUM], flip)
    network = MemoryNetwork()
    ann, bob = (resumed_node(place, members[name], network) for name in ("ann", "bob"))
    async with bob:
        bob.pause(True)
        async with ann:
            await bob.join(ann.addresses[0])
            await until(lambda: ann.status().ledger.adoptions or bob.status().ledger.adoptions)
            assert not ann.status().ledger.adoptions


@pytest.mark.realtime
async def test_a_kill_while_the_sum_is_rebuilt_counts_no_entry_twice(tmp_path, monkeypatch):
    member = current("sparse").members["ann"]
    place = current("sparse").unpack(tmp_path)
    damage(place, [SUM, "ledger.db"], truncate)
    with monkeypatch.context() as patch:
        patch.setattr(LedgerStore, "trim", Mock(side_effect=RuntimeError("killed")))
        with pytest.raises(RuntimeError, match="killed"):
            await resumed_node(place, member, MemoryNetwork()).start()
    async with resumed_node(place, member, MemoryNetwork(), active=later_today()) as node:
        await node.export(tmp_path / "out")
    assert_same_model(
        tmp_path / "out", place / member["runs"][-1]["export"], tolerance=2 * SUM_UNIT
    )


@pytest.mark.realtime
async def test_names_initial_weights_that_it_cannot_build_again(tmp_path):
    place = current("rollback").unpack(tmp_path)
    damage(place, ["initial.safetensors"], flip)
    for _ in range(2):
        with raises(ErrorCode.DAMAGED_FILE) as caught:
            await resumed_node(place, current("rollback").members["ann"], MemoryNetwork()).start()
        assert caught.value.subject.endswith("initial.safetensors")


@pytest.mark.long
@pytest.mark.parametrize("continues", [False, True])
def test_a_script_neither_loads_nor_continues_from_an_older_checkpoint(tmp_path, continues):
    place = current("script-finished").unpack(tmp_path)
    damage(place, ["checkpoints/*.note"], os.unlink)
    script = place / "specimen_script.py"
    text = script.read_text("utf-8").replace("**options,", f"continue_finished={continues},")
    script.write_text(text, "utf-8")
    run = read_runs(place / "ann")[-1].directory
    before = files_in(run / "checkpoints")
    words = [sys.executable, script, "ann", "--members=1"]
    done = subprocess.run(words, cwd=place, env=environment(), capture_output=True, text=True)
    assert done.returncode
    assert "final model" in done.stderr.rpartition("ConfigError")[2]
    assert files_in(run / "checkpoints") == before


@pytest.mark.realtime
@pytest.mark.parametrize("pattern", [SUM, "checkpoints/*.safetensors", "checkpoints/*.note"])
async def test_a_damaged_member_never_passes_on_a_final_model(tmp_path, pattern):
    place = current("finished").unpack(tmp_path)
    damage(place, [pattern], flip)
    before = files_in(place / "ann/runs")
    with raises(ErrorCode.RUN_FINISHED):
        await resumed_node(place, current("finished").members["ann"], MemoryNetwork()).start()
    assert files_in(place / "ann/runs") == before


@pytest.mark.realtime
@pytest.mark.parametrize("how", [flip, truncate])
@pytest.mark.parametrize("pattern", ["checkpoints/*.safetensors", "checkpoints/*.note"])
def test_exports_an_older_checkpoint_only_on_request(tmp_path, pattern, how):
    place = current("models").unpack(tmp_path)
    damage(place, [pattern], how)
    words = ["export", "out.safetensors", "--data-dir", "ann"]
    refused = command(*words, cwd=place)
    assert refused.returncode == 2
    assert f"[{ErrorCode.DAMAGED_FILE}]" in refused.stderr
    assert not (place / "out.safetensors").exists()
    assert command(*words, "--older", cwd=place).returncode == 0
    assert (place / "out.safetensors").exists()


def test_a_finished_run_without_its_last_checkpoint_exports_no_earlier_one(tmp_path):
    place = current("script-finished").unpack(tmp_path)
    damage(place, ["checkpoints/*.note"], os.unlink)
    with pytest.raises(OSError, match="final model"):
        read_runs(place / "ann")[-1].export(place / "out.safetensors")


@pytest.mark.realtime
def test_no_flipped_byte_of_a_dated_model_is_exported_or_rolled_back_to(tmp_path):
    place = current("sparse").unpack(tmp_path)
    path = min(place.glob("ann/runs/*/models/*"))
    intact = path.read_bytes()
    export = ["export", "out.safetensors", "--dated", path.stem]
    for offset in range(0, len(intact), 37):
        path.write_bytes(intact[:offset] + bytes([intact[offset] ^ 1]) + intact[offset + 1 :])
        for words in (export, ["rollback", path.stem], ["rollback", path]):
            assert command(*words, "--data-dir", "ann", cwd=place).returncode == 2, offset
    assert len(read_runs(place / "ann")) == 1


@pytest.mark.realtime
def test_a_damaged_base_is_not_merged_into_an_export(tmp_path):
    place = current("adapter").unpack(tmp_path)
    damage(place, ["base.safetensors"], flip)
    done = command("export", "out.safetensors", "--data-dir", "ann", cwd=place)
    assert done.returncode == 2
    assert f"[{ErrorCode.DAMAGED_FILE}]" in done.stderr


@pytest.fixture
def small_disk(tmp_path):
    """A file system of three megabytes."""
    place = tmp_path / "disk"
    place.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", "size=3m,mode=700", "p2pnode-test", place]
    if subprocess.run(mount, capture_output=True).returncode:
        pytest.skip("no right to mount")
    yield place
    subprocess.run(["umount", "-l", place], check=True)


@pytest.mark.realtime
async def test_a_finishing_node_waits_for_space_and_keeps_the_final_model(small_disk, caplog):
    place = current("sparse").unpack(small_disk)
    async with resumed_node(place, current("sparse").members["ann"], MemoryNetwork()) as node:
        steps = node.status().steps
        await until(lambda: node.status().steps > steps)
        final = small_disk.parent / "final.safetensors"
        with suppress(OSError):
            (place / "ballast").write_bytes(bytes(3 << 20))
        assert not node.finish(force=True)
        await until(lambda: "waiting until the final model can be saved" in caplog.text)
        (place / "ballast").unlink()
        await until(lambda: node.finish(force=True))
        await node.export(final)
    read_runs(place / "ann")[-1].export(place / "out.safetensors")
    assert_same_model(place / "out.safetensors", final)
