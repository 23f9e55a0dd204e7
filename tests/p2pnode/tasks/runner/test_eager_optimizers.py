"""The patched optimizers take the same steps, without importing torch's compiler."""

import subprocess
import sys

import pytest

from tests.support.processes import environment
from tests.support.waiting import COME_S

SCRIPT = """
import sys
import torch
from p2pnode.tasks.runner.eager_optimizers import defer_compiler_import

def train(optimizer_type, prepare=lambda step: step):
    weight = torch.ones(3, requires_grad=True)
    optimizer = optimizer_type([weight], lr=0.1)
    step = prepare(optimizer.step)
    for _ in range(3):
        optimizer.zero_grad()
        weight.square().sum().backward()
        step()
        optimizer.load_state_dict(optimizer.state_dict())
    return weight.tolist()

defer_compiler_import()
types = [torch.optim.SGD, torch.optim.Adam, torch.optim.AdamW, torch.optim.RMSprop]
eager = [train(each) for each in types]
assert "torch._dynamo" not in sys.modules
assert train(types[0], torch.compile(backend="eager")) == eager[0]
assert [train(each) for each in types] == eager
"""


@pytest.mark.long
def test_optimizers_work_without_the_compiler_and_then_with_it() -> None:
    subprocess.run([sys.executable, "-c", SCRIPT], env=environment(), check=True, timeout=COME_S)
