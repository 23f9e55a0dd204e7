"""Daemons with `--steps` keep pace, and exit with one model, including its running statistics."""

import json
import subprocess
from contextlib import AbstractContextManager
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from p2pnode.cli.render import ExitStatus
from p2pnode.errors import ErrorCode
from p2pnode.monitoring.client import ask
from p2pnode.storage.directory import NEW_RUN_HINT
from p2pnode.storage.runs import read_runs
from p2pnode.storage.safetensors import read_header
from tests.support.commands import command
from tests.support.daemons import TASK
from tests.support.errors import printed_code
from tests.support.processes import running, state_of
from tests.support.waiting import COME_S, wait_for

PLANS = {"ann": 900, "bob": 300}
BATCH_NORM_TASK = TASK.replace(":make_task", ":sgd")


def daemon(directory: Path, *flags: str) -> AbstractContextManager[subprocess.Popen[str]]:
    local = ("--data-dir", directory, "--name", directory.name, "--listen", "/ip4/127.0.0.1/tcp/0")
    return running("run", "--task", BATCH_NORM_TASK, *local, *flags)


def planned(directory: Path, *flags: str) -> AbstractContextManager[subprocess.Popen[str]]:
    return daemon(directory, "--steps", str(PLANS[directory.name]), "--min-members", "2", *flags)


def wait_for_exit(process: subprocess.Popen[str], status: ExitStatus) -> str:
    """Return what the process has written to stderr."""
    _, stderr = process.communicate(timeout=COME_S)
    assert process.returncode == status, stderr
    return stderr


@pytest.mark.smoke
@pytest.mark.long
@pytest.mark.timeout(600)
def test_daemons_with_unequal_plans_exit_with_one_model(tmp_path: Path) -> None:
    ann = tmp_path / "ann"
    bob = tmp_path / "bob"
    with planned(ann) as creator:
        wait_for(lambda: state_of(ann) == "running" or creator.poll(), "a running node")
        join = ("--join", ask(ann, {"do": "invite"})["invitation"])
        with daemon(tmp_path / "eve", *join) as unplanned:
            refusal = wait_for_exit(unplanned, ExitStatus.BAD_INPUT)
        assert printed_code(refusal) is ErrorCode.CONFLICTING_SETTINGS
        with planned(bob, *join) as guest:
            wait_for_exit(guest, ExitStatus.OK)
        wait_for_exit(creator, ExitStatus.OK)

    exports = []
    for directory in (ann, bob):
        path = directory.with_suffix(".safetensors")
        assert command("export", path, "--data-dir", directory).returncode == ExitStatus.OK
        exports.append({name: value for name, value in load_file(path).items() if value.dim()})
        metadata = read_header(path).metadata
        [run] = read_runs(directory)
        assert (metadata["run"], run.is_finished) == (run.id.hex(), True)
        members = json.loads(metadata["members"])
        assert {member["name"]: member["steps"] for member in members} == PLANS
        assert not any(member["is_partial"] or member["is_missing"] for member in members)
    torch.testing.assert_close(*exports, rtol=0, atol=0)

    plot = json.loads(
        command("plot", "--data-dir", ann, "--data-dir", bob, "--against", "plan", "--json").stdout
    )
    ends = {curve["name"]: curve["x"][-1] for curve in plot["curves"] if not curve["alone"]}
    assert ends == dict.fromkeys(PLANS, 100)

    path = tmp_path / "requeued.safetensors"
    with planned(ann) as restarted:
        assert "had finished before this start" in wait_for_exit(restarted, ExitStatus.OK)
    assert command("export", path, "--data-dir", ann).returncode == ExitStatus.OK
    requeued = {name: value for name, value in load_file(path).items() if value.dim()}
    torch.testing.assert_close(requeued, exports[0], rtol=0, atol=0)

    with daemon(ann, "--steps", "20") as changed:
        assert NEW_RUN_HINT in wait_for_exit(changed, ExitStatus.BAD_INPUT)
    with daemon(ann, "--steps", "20", "--run", "next") as renamed:
        wait_for_exit(renamed, ExitStatus.OK)
