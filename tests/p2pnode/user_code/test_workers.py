"""The user's code may start workers. The programs are real, since the start method is global."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from p2pnode.storage.runs import read_runs
from tests.support.scripts import ALONE
from tests.support.waiting import COME_S

pytestmark = pytest.mark.long

TASK = """
import torch
from torch.utils.data import DataLoader, Dataset

import p2pnode

class Rows(Dataset):
    def __len__(self):
        return 64

    def __getitem__(self, index):
        return torch.full((4,), index / 64), index // 32

def make_task(shard):
    data = tuple(next(iter(DataLoader(Rows(), batch_size=64, num_workers=1))))
    return p2pnode.Task(
        model=torch.nn.Linear(4, 2),
        train_data=data,
        test_data=data,
        loss=torch.nn.CrossEntropyLoss(),
        optimizer=lambda parameters: torch.optim.SGD(parameters, lr=0.1),
    )
"""
CHOOSE_METHOD = "import multiprocessing; multiprocessing.set_start_method('fork')"

SCRIPT = """
import torch
from torch.utils.data import DataLoader

import p2pnode

model = torch.nn.Linear(4, 2)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
data = torch.randn(32, 4)
with p2pnode.join(model, steps=4, data_dir="node") as swarm:
    for inputs in swarm.epoch(DataLoader(data, batch_size=8)):
        loss = model(inputs).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        swarm.step(loss)
print("saved by", __name__, flush=True)
list(DataLoader(data, batch_size=8, num_workers=1))
"""

DEVICE = """
import multiprocessing

from p2pnode import BackgroundNode, Config

config = Config(data_dir="node", listen=["/ip4/127.0.0.1/tcp/0"], mdns=False, upnp=False)
with BackgroundNode(config):
    print("started by", __name__, flush=True)
worker = multiprocessing.Process(target=print)
worker.start()
worker.join()
"""


def run_python(directory: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, *arguments],
        cwd=directory,
        env=os.environ | ALONE,
        capture_output=True,
        text=True,
        check=False,
        timeout=2 * COME_S,
    )


@pytest.mark.skipif(sys.platform != "linux", reason="workers fork only on Linux")
@pytest.mark.parametrize(
    ("preamble", "command"),
    [
        ("", "check task.py:make_task"),
        ("", "run --task task.py:make_task --data-dir node --steps 4"),
        (CHOOSE_METHOD, "check task.py:make_task"),
    ],
    ids=["check", "run", "own-method"],
)
def test_task_file_reads_its_own_data_set_with_workers(
    preamble: str, command: str, tmp_path: Path
) -> None:
    (tmp_path / "task.py").write_text(preamble + TASK)
    result = run_python(tmp_path, "-m", "p2pnode", *command.split())
    assert result.returncode == 0, result.stderr


def test_worker_of_an_unguarded_script_does_not_train_again(tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(SCRIPT)
    result = run_python(tmp_path, "script.py")
    assert result.stdout.splitlines() == ["saved by __main__"]
    assert len(read_runs(tmp_path / "node")) == 1
    assert result.returncode
    assert "ConfigError" in result.stderr


def test_worker_of_an_unguarded_device_starts_no_node(tmp_path: Path) -> None:
    (tmp_path / "device.py").write_text(DEVICE)
    result = run_python(tmp_path, "device.py")
    assert result.stdout.splitlines() == ["started by __main__"]
    assert "ConfigError" in result.stderr
