"""The commands of docs/how-to/members.md keep the model and the privacy budget."""

import re
import shlex
import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from p2pnode.monitoring.client import ask, fetch_status
from p2pnode.storage.directory import BUDGET_FILE
from tests.support.commands import command
from tests.support.daemons import Daemon
from tests.support.forked_daemons import ForkedDaemon
from tests.support.processes import ROOT, p2pnode, running, state_of
from tests.support.waiting import wait_for

PAGE = (ROOT / "docs/how-to/members.md").read_text("utf-8").partition("## Start a new swarm")[2]
EXPORT, CREATE, MOVE_BUDGET = re.findall(r"```sh\n(.*?)```", PAGE, re.DOTALL)
[TASK] = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)
LEARNED = 0.8  # Accuracy on digits.
UNSPENT = "unspent privacy budget"


def arguments(line: str) -> list[str]:
    return shlex.split(line)[1:]


@pytest.mark.quality
def test_members_of_the_new_swarm_start_from_the_exported_model(tmp_path: Path) -> None:
    with closing(ForkedDaemon(tmp_path / "old", task="digits", mode="sparse", cycle_s=0.2)) as old:
        old.wait_ready()
        old.until(lambda status: (status["test_metric"] or 0) > LEARNED)
        assert command(*arguments(EXPORT.splitlines()[0]), cwd=tmp_path).returncode == 0
        assert p2pnode(*arguments(EXPORT.splitlines()[1]), cwd=tmp_path).returncode == 0
    (tmp_path / "restart.py").write_text(TASK)
    new = tmp_path / "new"
    flags = ("--swarm", "test", "--listen", "/ip4/127.0.0.1/tcp/0")
    with running(*arguments(CREATE), *flags, cwd=tmp_path):
        wait_for(lambda: state_of(new) == "running", "the new swarm")
        invitation = ask(new, {"do": "invite"})["invitation"]
        with closing(
            ForkedDaemon(tmp_path / "guest", task="digits", mode="sparse", join=[invitation])
        ) as guest:
            guest.wait_ready()
            guest.until(lambda status: status["start_loss"] is not None and status["peers"])
            assert guest.status()["start_loss"] < 1, "an untrained model has a loss of 2.3"


@pytest.mark.third_party
def test_privacy_budget_continues_in_the_new_swarm(tmp_path: Path) -> None:
    private = {"epsilon": 3, "steps": 20}

    def start(name: str, **settings: object) -> closing[Daemon]:
        return closing(ForkedDaemon(tmp_path / name, task="digits", mode="sparse", **settings))

    with start("lab") as lab, start("old", join=[lab.wait_ready()], private=private) as old:
        old.wait_ready()
        old.until(lambda status: status["privacy"]["state"] == "spent")
        spent = fetch_status(old.directory).privacy
        exported = command("export", "model.safetensors", "--data-dir", "old", cwd=tmp_path)
    assert BUDGET_FILE in exported.stderr
    assert UNSPENT in old.log.read_text()

    subprocess.run(["sh", "-ec", MOVE_BUDGET], cwd=tmp_path, check=True)
    with start("new", private=private) as new:
        new.wait_ready()
        continued = fetch_status(new.directory).privacy
    assert spent is not None
    assert continued is not None
    assert (continued.steps, continued.epsilon) == (20, spent.epsilon)
    assert UNSPENT not in new.log.read_text()
