"""Real daemons keep dated models, and an operator returns them to one."""

import json
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, save_file

from p2pnode.errors import ControlError, NotRunning
from p2pnode.storage.dated_models import Occasion, list_models
from p2pnode.storage.runs import read_runs
from tests.support.commands import command
from tests.support.daemons import Daemon
from tests.support.forked_daemons import ForkedDaemon
from tests.support.waiting import wait_for

pytestmark = pytest.mark.long


def succeed(daemon: Daemon, *words: str | Path) -> Any:
    done = command(*words, "--data-dir", daemon.directory, "--json")
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads(done.stdout)


def wait_for_second_run(daemon: Daemon) -> None:
    def has_entered() -> bool:
        with suppress(NotRunning, ControlError):  # Between its two nodes.
            status = daemon.status()
            return bool(Path(status["run_dir"]).name.startswith("0002") and status["peers"])
        return False

    wait_for(has_entered, f"the new run in {daemon.directory}", timeout_s=180)


@pytest.mark.timeout(600)
def test_daemons_follow_the_creator_back_to_a_dated_model(tmp_path: Path) -> None:
    with ExitStack() as stack:

        def start(name: str, **settings: Any) -> Daemon:
            daemon = ForkedDaemon(
                tmp_path / name, mode="sparse", run="study", cycle_s=0.3, **settings
            )
            return stack.enter_context(closing(daemon))

        creator = start("creator")
        creator.wait_ready()
        online, offline = (
            start(name, join=[succeed(creator, "invite")["invitation"]]) for name in ("on", "off")
        )
        online.wait_ready()
        offline.wait_ready()
        offline.until(lambda status: status["peers"] == 2)
        offline.end()
        wait_for(lambda: list_models(read_runs(creator.directory)[0].directory), "a dated model")
        number = succeed(creator, "export", "--list")["models"][0]["number"]
        dated = tmp_path / "dated.safetensors"
        succeed(creator, "export", dated, "--dated", number)

        wrong = tmp_path / "wrong.safetensors"
        save_file({name: torch.nan * value for name, value in load_file(dated).items()}, wrong)
        refused = ((online, dated), (creator, wrong), (creator, creator.log), (creator, "99"))
        for daemon, model in refused:
            assert command("rollback", model, "--data-dir", daemon.directory).returncode == 2
            assert len(read_runs(daemon.directory)) == 1

        for daemon in (creator, online):
            succeed(daemon, "pause")
        succeed(creator, "rollback", number)
        wait_for_second_run(online)
        succeed(online, "export", tmp_path / "now.safetensors")
        torch.testing.assert_close(load_file(tmp_path / "now.safetensors"), load_file(dated))

        creator.end()
        wait_for_second_run(start("off"))
        online.until(lambda status: status["ledger"]["entries"])


@pytest.mark.quality
def test_paused_daemon_exports_the_model_that_it_has_kept(tmp_path: Path) -> None:
    settings: dict[str, Any] = {
        "mode": "sparse",
        "task": "tests.support.meetings:all_or_three_classes",
    }
    with closing(ForkedDaemon(tmp_path / "paused", **settings)) as paused:
        invitation = paused.wait_ready()
        paused.until(lambda status: (status["test_accuracy"] or 0) > 0.9)
        succeed(paused, "pause")
        with closing(
            ForkedDaemon(tmp_path / "laptop", join=[invitation], shard_index=1, **settings)
        ) as laptop:
            laptop.wait_ready()
            paused.until(lambda status: status["ledger"]["keeps_model"])
            entries = paused.status()["ledger"]["entries"]
            paused.until(lambda status: status["ledger"]["entries"] > entries + 40)
            succeed(paused, "export", tmp_path / "running.safetensors")
            paused.end()
        succeed(paused, "export", tmp_path / "stopped.safetensors")

    dated = list_models(read_runs(paused.directory)[0].directory)
    kept = [model.path for model in dated if model.occasion is Occasion.LOSS][-1]
    for name in ("running", "stopped"):
        torch.testing.assert_close(load_file(tmp_path / f"{name}.safetensors"), load_file(kept))
