"""A damaged file costs no model while another copy is intact, and no damaged model is used."""

import os
import subprocess
from contextlib import suppress

import pytest

from p2pnode.errors import ErrorCode
from p2pnode.storage.runs import read_runs
from tests.support.commands import command
from tests.support.errors import raises
from tests.support.memory_transport import MemoryNetwork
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


@pytest.mark.realtime
@pytest.mark.parametrize(
    ("mode", "patterns", "how"),
    [
        ("sparse", ["ledger.db"], truncate),
        ("sparse", ["ledger.db"], os.unlink),
        ("sparse", [SUM], flip),
        ("sparse", [SUM], os.unlink),
        ("sparse", [SUM, "ledger.db"], truncate),
        ("sparse", ["checkpoints/*.safetensors", "ledger.db"], truncate),
        ("sparse", ["checkpoints/*.note"], flip),
        ("scalars", ["ledger.db"], truncate),
        ("scalars", [SUM], flip),
    ],
)
async def test_a_lone_member_resumes_with_its_model(tmp_path, mode, patterns, how):
    member = current(mode).members["ann"]
    place = current(mode).unpack(tmp_path)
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
        assert ann.status().ledger.entries > entries, "the intact history has won"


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
