"""What any earlier version has stored opens here, whole. What a later one has stored is refused."""

import json
import logging
import random
import sqlite3
import subprocess
import sys
from contextlib import ExitStack, closing, suppress

import msgpack
import pytest
from safetensors.numpy import load_file

from p2pnode.config.loading import load
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.formats import DATA_DIRECTORY
from p2pnode.protocols.api.saved_state import decode_saved_state
from p2pnode.protocols.records.setup_mode import SETUP
from p2pnode.protocols.refit.result import ResultBody
from p2pnode.protocols.rounds.planned.progress import ProgressRecord
from p2pnode.protocols.rounds.planned.saved import SavedProgress
from p2pnode.protocols.wire.fields import RecordDecoder
from p2pnode.protocols.wire.identity import SIGNATURE_BYTES
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.storage import documents, upgrade
from p2pnode.storage.checkpoints import list_checkpoints
from p2pnode.storage.checksums import add_checksum
from p2pnode.storage.database import read_version
from p2pnode.storage.runs import read_runs
from p2pnode.storage.store import Store
from tests.support.commands import command
from tests.support.errors import raises
from tests.support.memory_transport import MemoryNetwork
from tests.support.power_cuts import FATES, Disk, laid_out, logged
from tests.support.processes import environment, state_of
from tests.support.specimens import (
    SPECIMENS,
    Specimen,
    assert_same_model,
    current,
    files_in,
    later_today,
    resumed_node,
    specimens,
)
from tests.support.waiting import COME_S, until, wait_for

DAEMONS = ("sparse", "scalars", "models", "modest", "rollback", "private", "adapter")
NEWER = 99


def run_program(place, *arguments):
    return subprocess.Popen(
        [sys.executable, *arguments],
        cwd=place,
        env=environment(),
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def output_of(process):
    try:
        output, errors = process.communicate(timeout=2 * COME_S)
    finally:
        process.kill()
    assert process.returncode == 0, errors
    return output


# Older versions


@pytest.mark.realtime
@pytest.mark.parametrize("specimen", specimens("*"), ids=str)
def test_exports_the_same_models_and_changes_nothing(tmp_path, specimen):
    place = specimen.unpack(tmp_path)
    out = tmp_path / "out.safetensors"
    for member in specimen.nodes:
        directory = place / member["data_dir"]
        before = files_in(directory)
        for run in member["runs"]:
            exports = {("--dated", number): path for number, path in run["dated"].items()}
            exports |= {(): run["export"]} if "export" in run else {}
            for options, expected in exports.items():
                done = command(
                    "export", out, "--data-dir", directory, "--run", run["directory"], *options
                )
                assert done.returncode == 0, done.stderr
                assert_same_model(out, place / expected)
        assert files_in(directory) == before


@pytest.mark.parametrize("specimen", specimens("*"), ids=str)
def test_reads_the_runs_and_all_of_the_cores_state(tmp_path, specimen):
    place = specimen.unpack(tmp_path)
    for member in specimen.nodes:
        runs = {run.directory.name: run for run in read_runs(place / member["data_dir"])}
        for stored in member["runs"]:
            run = runs[stored["directory"]]
            record = stored["record"]
            assert (run.id.hex(), run.plan) == (stored["id"], record["plan"])
            assert run.is_finished == record.get("is_finished", record.get("end") != "none")
            for checkpoint in list_checkpoints(run.directory):
                state = decode_saved_state(checkpoint.memory, LAPTOP)
                for signed in state.setups:
                    SETUP.decoder.unpack(signed.body, LAPTOP)
                if state.progress:
                    progress = RecordDecoder(SavedProgress).unpack(state.progress[32:], LAPTOP)
                    assert progress.records or not run.plan
                    for signed in progress.witnesses:
                        RecordDecoder(ProgressRecord).unpack(signed.body, LAPTOP)


@pytest.mark.parametrize(
    "specimen",
    [
        pytest.param(
            each, marks=pytest.mark.realtime if each.name in DAEMONS[:3:2] else pytest.mark.long
        )
        for each in specimens(*DAEMONS)
    ],
    ids=str,
)
async def test_a_daemon_resumes_with_its_identity_members_and_model(tmp_path, specimen, caplog):
    place = specimen.unpack(tmp_path)
    member = specimen.members["ann"]
    reported = member["reported"]
    stored = member["runs"][-1]
    out = tmp_path / "out.safetensors"
    with caplog.at_level(logging.WARNING, "p2pnode"):
        # A node that exchanges whole models continues from the round after the exported model.
        if reported["mode"] in ("sparse", "scalars"):
            async with resumed_node(place, member, MemoryNetwork(), active=later_today()) as node:
                await node.export(out)
            resumed = SPECIMENS / f"{specimen}.resumed.safetensors"
            assert_same_model(out, resumed if resumed.exists() else place / stored["export"])
        async with resumed_node(place, member, MemoryNetwork()) as node:
            status = node.status()
            assert (status.peer_id, status.mode) == (reported["peer_id"], reported["mode"])
            assert status.run_dir.endswith(stored["directory"])
            assert status.steps >= stored["checkpoint"]["steps"]
            assert [*status.banned] == reported["banned"]
            if "privacy" in member:
                assert status.privacy.epsilon >= member["privacy"]["epsilon"] > 0
            await until(lambda: node.status().steps > status.steps)
            assert node.status().errors == 0
    assert [line for line in caplog.messages if "has not carried over" not in line] == []


@pytest.mark.long
@pytest.mark.parametrize("specimen", specimens("finished*"), ids=str)
def test_a_finished_daemon_keeps_its_final_model(tmp_path, specimen):
    place = specimen.unpack(tmp_path)
    member = specimen.members["ann"]
    output_of(run_program(place, *member["resume"]))
    assert command("export", "out.safetensors", "--data-dir", "ann", cwd=place).returncode == 0
    assert_same_model(place / "out.safetensors", place / member["runs"][-1]["export"])


@pytest.mark.parametrize("specimen", specimens("finished-refit"), ids=str)
def test_reads_the_fitted_layer_that_a_finished_daemon_has_exported(tmp_path, specimen):
    place = specimen.unpack(tmp_path)
    [run] = read_runs(place / "ann")
    newest = max(list_checkpoints(run.directory), key=lambda checkpoint: checkpoint.number)
    signed = decode_saved_state(newest.memory, LAPTOP).refit
    layer = RecordDecoder(ResultBody).unpack(signed[SIGNATURE_BYTES:], LAPTOP).layer
    exported = load_file(place / specimen.members["ann"]["runs"][-1]["export"])
    assert layer.values == exported[layer.weight].tobytes() + exported[layer.bias].tobytes()


@pytest.mark.long
@pytest.mark.parametrize("specimen", specimens("script-*"), ids=str)
def test_scripts_go_on_from_their_position_to_one_model(tmp_path, specimen):
    place = specimen.unpack(tmp_path)
    members = specimen.members
    processes = [run_program(place, *members["ann"]["resume"])]
    if "bob" in members and specimen.name != "script-finished":
        invitation = wait_for_invitation(place / "ann")
        processes.append(run_program(place, *members["bob"]["resume"], "--invitation", invitation))
    list(map(output_of, processes))
    reports = [json.loads(path.read_bytes()) for path in sorted(place.glob("???.json"))]
    assert len({report["digest"] for report in reports}) == 1
    for report, member in zip(reports, members.values(), strict=False):
        before = member["reported"]
        assert report["peer_id"] == before["peer_id"]
        first_step = member.get("resumes_at", before["steps"])
        assert report["first_step"] >= first_step  # The creator may step before its guest is back.
        assert report["first_step"] == first_step or member is not members["ann"]
        assert report["digest"] == before.get("digest", report["digest"])
        assert len(read_runs(place / member["data_dir"])) == len(member["runs"])


@pytest.mark.long
@pytest.mark.parametrize("specimen", specimens("script-killed"), ids=str)
def test_killed_scripts_resume_at_the_same_step_as_in_their_own_version(tmp_path, specimen):
    place = specimen.unpack(tmp_path)
    paths = {name: place / f"{name}.json" for name in specimen.members}
    with ExitStack() as stack:
        for name, member in specimen.members.items():
            paths[name].unlink(missing_ok=True)
            join = () if name == "ann" else ("--invitation", wait_for_invitation(place / "ann"))
            process = run_program(place, *member["resume"], "--hold-at=0", *join)
            stack.enter_context(process)
            stack.callback(process.kill)
        wait_for(lambda: all(path.exists() for path in paths.values()), "both scripts")
    for name, member in specimen.members.items():
        assert json.loads(paths[name].read_bytes())["first_step"] == member["resumes_at"]


def wait_for_invitation(directory):

    wait_for(lambda: state_of(directory) == "running", "the creator's node")
    return command("invite", "--data-dir", directory).stdout.strip()


@pytest.mark.long
@pytest.mark.parametrize("specimen", specimens("device"), ids=str)
def test_a_device_keeps_its_samples(tmp_path, specimen):
    member = specimen.members["ann"]
    report = json.loads(output_of(run_program(specimen.unpack(tmp_path), *member["resume"])))
    before = member["reported"]
    assert (report["peer_id"], report["samples"]) == (before["peer_id"], before["samples"])
    assert report["steps"] >= member["runs"][-1]["checkpoint"]["steps"]


@pytest.mark.parametrize("specimen", specimens("config"), ids=str)
def test_reads_the_config_file_of_init(tmp_path, specimen):
    directory = specimen.unpack(tmp_path) / "ann"
    assert load({"data_dir": directory}, {}).name == "ann"


# The upgrade itself


def test_names_what_it_cannot_carry_over_once_and_keeps_the_file(tmp_path):
    directory = Specimen(1, "sparse").unpack(tmp_path) / "ann"
    notes = {path: path.read_bytes() for path in directory.rglob("*.note")}
    with closing(Store(directory)) as store:
        store.open_run(read_runs(directory)[-1].directory)
    assert store.warnings
    assert all("setup check" in warning for warning in store.warnings)
    for path, content in notes.items():
        assert path.with_name(path.name + upgrade.KEPT_SUFFIX).read_bytes() == content
    with closing(Store(directory)) as store:
        assert store.warnings == []


def opened_whole(directory):
    """Open a data directory, and return all that it holds."""
    with closing(Store(directory)) as store:
        run = read_runs(directory)[-1]
        store.open_run(run.directory)
        [(scope,)] = store.ledger._db.execute("SELECT scope FROM ledger")
        found = (store.seed, store.records(), store.checkpoints.newest, store.ledger.load(scope))
    assert [line for line in store.warnings if "has not carried over" not in line] == []
    assert list(directory.rglob(f"*{upgrade.KEPT_SUFFIX}"))
    return found


def stored_state(directory):
    """Return what an older version would read, without SQLite's own files."""
    ignored = (".db", "-wal", "-shm", "-journal", ".tmp", upgrade.KEPT_SUFFIX)
    return {
        path: data
        for path, data in files_in(directory).items()
        if not path.name.endswith(ignored) and "blobs" not in path.parts
    }


@pytest.mark.slow
@pytest.mark.parametrize("specimen", [Specimen(1, "sparse"), Specimen(2, "script-killed")], ids=str)
def test_survives_a_power_cut_at_any_point(tmp_path, specimen):
    directory = specimen.unpack(tmp_path / "logged") / "ann"
    before = stored_state(directory)
    begin = {
        str(path): path.read_bytes() if path.is_file() else None for path in directory.rglob("*")
    }
    with logged(directory) as log:
        expected = opened_whole(directory)
    disk = Disk(str(directory), begin)
    assert len(log.steps) > 10
    for number, step in enumerate(log.steps):
        disk.take(step)
        for fate in FATES:
            survivor = tmp_path / f"{number}-{fate}"
            laid_out(disk.cut(fate, random.Random(number)), str(directory), survivor)
            assert stored_state(survivor) == before
            assert opened_whole(survivor) == expected


@pytest.mark.slow
def test_survives_a_disk_that_fills_at_any_point(tmp_path):
    specimen = Specimen(1, "sparse")
    directory = specimen.unpack(tmp_path / "logged") / "ann"
    before = stored_state(directory)
    with logged(directory) as log:
        expected = opened_whole(directory)
    versions = set()
    for first in range(log.tried):
        directory = specimen.unpack(tmp_path / str(first)) / "ann"
        with logged(directory, failing=range(first, 1 << 30)), suppress(ConfigError):
            opened_whole(directory)
        versions.add(read_version(directory / "state.db"))
        assert stored_state(directory) == before
        assert opened_whole(directory) == expected
    assert versions == {1, DATA_DIRECTORY.version}


# Newer versions


def make_newer(path):
    if path.suffix == ".db":
        with closing(sqlite3.connect(path)) as db:
            db.execute(f"PRAGMA user_version = {NEWER}")
            db.execute(f"PRAGMA application_id = {0x70327000 + NEWER}")
    elif path.name == "config.toml":
        path.write_text(f"version = {NEWER}\nunheard_of = 1\n", "utf-8")
    elif kinds := [kind for pattern, kind in upgrade.DOCUMENTS.items() if path.match(pattern)]:
        path.write_bytes(add_checksum(kinds[0].salt, json.dumps({kinds[0].version_key: NEWER})))
    else:
        path.write_text(json.dumps({"version": NEWER}), "utf-8")


@pytest.mark.realtime
@pytest.mark.parametrize("pattern", [*upgrade.DATABASES, *upgrade.DOCUMENTS, *upgrade.OTHER_FILES])
def test_every_command_refuses_a_newer_file_as_such(tmp_path, pattern):
    directory = current("sparse").unpack(tmp_path) / "ann"
    path = next(directory.glob(pattern), None)
    make_newer(path or directory / pattern.replace("*", "0001-unnamed"))
    before = files_in(directory)
    out = tmp_path / "out.safetensors"
    for words in (
        ["run", "--task", "digits"],
        ["export", out],
        ["export", "--list"],
        ["rollback", "1"],
        ["init"],
        ["invite"],
        ["status"],
        ["peers"],
        ["doctor"],
        ["plot"],
        ["dashboard"],
    ):
        done = command(*words, "--data-dir", directory)
        assert (done.returncode, words) == (2, words)
        assert f"[{ErrorCode.NEWER_VERSION}]" in done.stderr
    assert files_in(directory) == before


def test_refuses_a_newer_config_file_before_its_unknown_keys(tmp_path):
    make_newer(tmp_path / "config.toml")
    with raises(ErrorCode.NEWER_VERSION):
        load({"data_dir": tmp_path}, {})


@pytest.mark.realtime
async def test_refuses_a_newer_state_of_the_core_instead_of_discarding_it(tmp_path):
    specimen = current("sparse")
    place = specimen.unpack(tmp_path)
    for path in place.glob("ann/runs/*/checkpoints/*.note"):
        note = documents.CHECKPOINT_NOTE.read(path) | {"memory": msgpack.packb([NEWER]).hex()}
        documents.CHECKPOINT_NOTE.write(path, note)
    with raises(ErrorCode.NEWER_VERSION):
        await resumed_node(place, specimen.members["ann"], MemoryNetwork()).start()
