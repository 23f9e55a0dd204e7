"""`p2pnode export` writes the model that a daemon serves, in whatever state the daemon is."""

import json
import signal
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor

from p2pnode.monitoring.client import ask
from p2pnode.storage.checkpoints import DIRECTORY
from p2pnode.storage.runs import read_runs
from tests.support.commands import command
from tests.support.daemons import TASK, Daemon
from tests.support.forked_daemons import ForkedDaemon

BATCH_NORM_TASK = TASK.replace(":make_task", ":sgd")


def export(daemon: Daemon) -> tuple[dict[str, Any], dict[str, Tensor]]:
    path = daemon.directory.with_suffix(".safetensors")
    done = command("export", path, "--data-dir", daemon.directory, "--json")
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout), {name: each.clone() for name, each in load_file(path).items()}


@pytest.mark.long
@pytest.mark.parametrize("ending", [signal.SIGTERM, signal.SIGKILL], ids=["stopped", "killed"])
def test_an_open_ended_daemon_exports_the_same_model_after_its_end(
    ending: signal.Signals, tmp_path: Path
) -> None:
    settings: dict[str, Any] = {"mode": "sparse", "task": BATCH_NORM_TASK}
    with closing(ForkedDaemon(tmp_path / "ann", **settings)) as ann:
        join = [ann.wait_ready()]
        with closing(ForkedDaemon(tmp_path / "bob", join=join, shard_index=1, **settings)) as bob:
            bob.wait_ready()
            ann.until(lambda status: status["merges"] > 5)
            ask(ann.directory, {"do": "pause"})
            bob.end()
        ann.until(lambda status: not status["peers"])
        saved = ann.status()["checkpoint"]["number"] or 0
        ask(ann.directory, {"do": "checkpoint"})
        ann.until(lambda status: (status["checkpoint"]["number"] or 0) > saved)
        live, served = export(ann)
        ann.end(ending)
        stored, exported = export(ann)

    torch.testing.assert_close(exported, served, rtol=0, atol=0)
    assert stored["model"] == live["model"] in ("shared", "last_good")
    assert stored["age_s"] > live["age_s"] == 0
    [run] = read_runs(ann.directory)
    checkpoint = load_file(max((run.directory / DIRECTORY).glob("*.safetensors")))
    weights = [name for name, value in served.items() if value.dim() > 1]
    assert not any(torch.equal(checkpoint[f"model.{name}"], served[name]) for name in weights)
