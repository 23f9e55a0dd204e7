"""`p2pnode check`: its report, tracebacks, and output from the task itself."""

import json
from pathlib import Path

import pytest

from p2pnode.cli.render import ExitStatus
from tests.support.commands import command
from tests.support.processes import p2pnode

TIED = """
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from p2pnode import Task

print("loading my data")

class Writer(nn.Module):
    def __init__(self):
        super().__init__()
        self.words, self.head = nn.Embedding(9, 4), nn.Linear(4, 9, bias=False)
        self.head.weight = self.words.weight

    def forward(self, text):
        print("forward")
        return self.head(self.words(text))

def make_task(shard):
    text = torch.arange(90) % 9
    optimizer = lambda parameters: torch.optim.SGD(parameters, 0.1)
    return Task(Writer(), (text, text), (text, text), cross_entropy, optimizer)
"""


def test_task_output_stays_out_of_result(tmp_path: Path) -> None:
    (tmp_path / "task.py").write_text(TIED)
    done = command("check", f"{tmp_path}/task.py:make_task", "--json")
    assert done.returncode == 0, done.stderr
    found = json.loads(done.stdout)
    assert (found["travels"], found["local_tensors"]) == (["words.weight 9x4"], []), (
        "the output layer is the embedding"
    )
    assert "loading my data" in done.stderr


@pytest.mark.parametrize(
    "statement", ['print("loading my data")', 'print("forward")'], ids=["import", "forward"]
)
def test_shows_the_traceback_of_the_task(tmp_path: Path, statement: str) -> None:
    (tmp_path / "task.py").write_text(TIED.replace(statement, "my_own_bug()"))
    done = command("check", f"{tmp_path}/task.py:make_task")
    assert (done.returncode, done.stdout) == (ExitStatus.BAD_INPUT, "")
    assert "Traceback" in done.stderr
    assert "my_own_bug()" in done.stderr


@pytest.mark.third_party
def test_takes_a_private_step() -> None:
    done = command("check", "digits", "--private", "epsilon=8, steps=300", "--json")
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["private"]["noise"] > 0


@pytest.mark.long
def test_leftover_task_thread_does_not_block_exit(tmp_path: Path) -> None:
    waits = (
        "import threading\nthreading.Thread(target=threading.Event().wait, name='reader').start()\n"
    )
    (tmp_path / "task.py").write_text(waits + TIED)
    done = p2pnode("check", f"{tmp_path}/task.py:make_task")
    assert done.returncode == 0, done.stderr
    assert "a node can train it" in done.stdout
    assert "threads are still running: reader" in done.stderr


def test_names_the_mode_that_a_float64_task_needs(tmp_path: Path) -> None:
    (tmp_path / "task.py").write_text(TIED.replace("Writer(),", "Writer().double(),"))
    assert "--mode models" in command("check", f"{tmp_path}/task.py:make_task").stdout
