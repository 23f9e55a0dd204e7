"""Three daemons finish a planned run in each mode, two on a real GPU and one on the CPU.

`REHEARSE_ON_CPU=1` puts all of them on the CPU.
"""

import re
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

import pytest
from safetensors.torch import load, save

from p2pnode import Shard
from p2pnode.monitoring.client import ask
from p2pnode.tasks.digits import digits
from tests.support.commands import command
from tests.support.forms import real_device
from tests.support.processes import running, state_of
from tests.support.scripts import ALONE, invitation_of
from tests.support.waiting import COME_S, wait_for

pytestmark = pytest.mark.long

STEPS = 600
# Three daemons on a CPU reach 0.68 in `scalars` mode, and 0.94 to 0.98 in the others.
ACCURACY_MIN = {"sparse": 0.92, "scalars": 0.55, "models": 0.9, "modest": 0.92}
# A daemon that starts long before the others rightly reports `no-peers`.
WARNING = re.compile(r"(warning|\berror\b)(?!.*\[no-peers])", re.IGNORECASE)
LOG_END_CHARACTERS = 2500


def accuracy_of(file: bytes) -> float:
    task = digits(Shard(0, 1, 0))
    task.model.load_state_dict(load(file))
    images, labels = task.test_data
    return (task.model(images).argmax(dim=1) == labels).float().mean().item()


def start_together(directories: Sequence[Path]) -> None:
    """Pause each daemon until all are connected. Only `sparse` mode has a quorum that does so."""
    starting = set(directories)

    def are_all_paused() -> bool:
        for directory in sorted(starting):
            if state_of(directory) == "running":
                ask(directory, {"do": "pause"})
                starting.remove(directory)
        return not starting

    def are_all_connected() -> bool:
        statuses = [ask(directory, {"do": "status"}) for directory in directories]
        return all(status["peers"] == len(directories) - 1 for status in statuses)

    wait_for(are_all_paused, "the daemons' start")
    wait_for(are_all_connected, "the daemons' links")
    for directory in directories:
        ask(directory, {"do": "resume"})


def run_daemons(mode: str, devices: dict[Path, str]) -> str:
    """Run a daemon in each directory until the run ends, and return their logs."""
    creator = next(iter(devices))
    processes = []
    logs = []
    with ExitStack() as stack:
        for index, (directory, device) in enumerate(devices.items()):
            flags = ["--task", "digits", "--steps", str(STEPS), "--set", f"device={device}"]
            flags += ["--shard-count", str(len(devices)), "--shard-index", str(index)]
            flags += ["--join", invitation_of(creator)] if index else ["--mode", mode]
            if mode == "sparse":
                flags += ["--min-members", str(len(devices))]
            daemon = running("run", "--data-dir", directory, *flags, env=ALONE)
            processes.append(stack.enter_context(daemon))
        if mode != "sparse":
            start_together(list(devices))
        for process in processes:
            _, log = process.communicate(timeout=2 * COME_S)
            print(log[-LOG_END_CHARACTERS:])
            assert process.returncode == 0
            logs.append(log)
    for log, device in zip(logs, devices.values(), strict=True):
        assert f" on {device}" in log
    return "".join(logs)


@pytest.mark.parametrize("mode", ACCURACY_MIN)
def test_ends_with_identical_files_that_have_learned(mode: str, tmp_path: Path) -> None:
    device = real_device()
    devices = {tmp_path / "ann": device, tmp_path / "bob": device, tmp_path / "cy": "cpu"}
    log = run_daemons(mode, devices)
    files = []
    for directory in devices:
        path = directory.with_suffix(".safetensors")
        exported = command("export", "--data-dir", directory, path)
        assert exported.returncode == 0, exported.stderr
        files.append(save(load(path.read_bytes())))  # Without the metadata of its node.
    accuracies = [accuracy_of(file) for file in files]
    is_identical = len(set(files)) == 1
    print(f"mode {mode}: {is_identical=} {accuracies=}")

    assert is_identical or mode == "models"  # There, each member keeps a model of its own.
    assert min(accuracies) >= ACCURACY_MIN[mode]
    assert [line for line in log.splitlines() if WARNING.search(line)] == []
