"""Print how much memory learning from scalars takes, as a multiple of the model size.

    python -m tests.support.ledger_memory WAY...

WAY is `sums`, or `floats`: the control, which generates each direction as floats. File-backed
memory does not count. Each method runs in its own fork and prints a line.
Linux only (/proc), since torch's memory is not Python's.
"""

import os
import re
import sys
import tempfile
import threading
from pathlib import Path

import numpy as np
import torch
from torch import nn

from p2pnode.ipc.messages import RestoreSum, TrainerSettings
from p2pnode.ipc.watchdog import Heartbeat
from p2pnode.learning.files.blob_files import OfferedModel
from p2pnode.learning.files.model_files import save_model
from p2pnode.protocols.api.jobs import Adopt, Apply, Inspect, SaveSum, TakeSteps
from p2pnode.protocols.encoding import tensors
from p2pnode.protocols.encoding.plain import Plain
from p2pnode.protocols.spsa.config import ScalarsConfig
from p2pnode.protocols.spsa.parameters import trainable
from p2pnode.protocols.wire.entries import EntryRange, PrefixHash
from p2pnode.protocols.wire.identity import PeerId, author_of, log_id
from p2pnode.tasks.runner.learners import make_learner
from p2pnode.tasks.samples import Samples
from p2pnode.tasks.task import Shard, Task
from p2pnode.tasks.training.host import TaskHost
from p2pnode.tasks.training.local_data import UnrestrictedData
from p2pnode.tasks.training.local_steps import LocalSteps
from p2pnode.tasks.training.signals import RawSignals

# 40 MiB
WIDTH = 1448
LAYERS = 5
ME, OTHER = (log_id(PeerId(letter * 32), 0) for letter in (b"m", b"o"))


def own_memory() -> int:
    """Return the bytes of this process's memory that no file backs."""
    found = re.search(r"RssAnon:\s+(\d+) kB", Path("/proc/self/status").read_text())
    assert found, "no RssAnon in /proc/self/status"
    return int(found[1]) * 1024


def learn(model: nn.Module, initial: OfferedModel, directory: Path) -> None:
    """Run every operation that a training process performs on a sum."""
    data = (torch.randn(8, WIDTH), torch.randn(8, WIDTH))
    task = Task(
        model, data, data, nn.functional.mse_loss, lambda parameters: torch.optim.SGD(parameters)
    )
    task.scalars = ScalarsConfig(lr=1e-4, epsilon=1e-3, scale=10.0)
    settings = TrainerSettings("", mode="scalars", swarm=bytes(16), author=author_of(ME))
    samples = Samples(data, torch.device("cpu"))
    interrupt = threading.Event()
    local = LocalSteps(task, samples, np.random.default_rng(0), interrupt, Heartbeat())
    local_data = UnrestrictedData(task=task, shard=Shard(), train=samples, test=samples)
    signals = RawSignals(local_data, settings, beat=lambda: None)
    host = TaskHost(local, signals, trainable(model), directory=directory)
    learner = make_learner(host, initial, settings, interrupt=interrupt, beat=lambda: None)
    learner.answer(Apply((EntryRange(OTHER, 0, b"\x40" * 30),)))
    learner.answer(TakeSteps(0, 3))
    save_model(model, directory / "model.safetensors", {})
    vector = (PrefixHash(OTHER, 30, bytes(32)), PrefixHash(ME, 3, bytes(32)))
    made = learner.answer(SaveSum(vector))
    learner.answer(RestoreSum(made.digest, ()))
    learner.answer(Inspect(made.digest))
    learner.answer(Adopt(made.digest, probation_rounds=1))


def in_floats(model: nn.Module) -> None:
    """One step of MeZO, a direction for all parameters at a time."""
    with torch.no_grad():
        directions = [torch.randn_like(parameter) for parameter in model.parameters()]
        for parameter, direction in zip(model.parameters(), directions, strict=True):
            parameter.add_(direction, alpha=1e-3)
        _ = [torch.randn_like(parameter) for parameter in model.parameters()]


def main(way: str) -> float:
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(LAYERS)))
        (blobs := directory / "blobs").mkdir()
        initial = OfferedModel(tensors.schema_of(model), Plain(), blobs, tensors.state_of(model))
        size = sum(parameter.nbytes for parameter in model.parameters())
        seen = [own_memory()]
        dstore = threading.Event()

        def watch() -> None:
            while not dstore.wait(0.001):
                seen.append(own_memory())

        watcher = threading.Thread(target=watch)
        watcher.start()
        learn(model, initial, directory) if way == "sums" else in_floats(model)
        dstore.set()
        watcher.join()
        return (max(seen) - seen[0]) / size


if __name__ == "__main__":
    for way in sys.argv[1:]:
        if not (child := os.fork()):
            print(main(way), flush=True)
            os._exit(0)
        os.waitpid(child, 0)
