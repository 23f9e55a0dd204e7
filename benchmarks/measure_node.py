"""Compares a node's CPU time and memory with those of a plain training loop.

    P2PNODE_DATA=DIRECTORY python benchmarks/measure_node.py small

The argument is digits, small (0.1 million parameters) or large (25 million).

Two daemons with default settings and one thread each learn together. After a warm-up, the CPU time
of one training process is divided by its steps, and compared with that of a plain loop. Memory is
the PSS of a daemon and its training process: the median and the largest of five samples per second.
The plain loop runs twice at once, so that it shares libraries and caches as the nodes do. The
accuracy is that of the shared model after these steps. Prints one JSON document. Further arguments
go to `p2pnode run`.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Any

import psutil

from p2pnode.monitoring.client import ask

if TYPE_CHECKING:
    from p2pnode import Shard, Task

TASKS = {"digits": "digits", "small": "fashion-mnist", "large": f"{__file__}:large"}
STEPS = {"digits": 900, "small": 3000, "large": 300}  # of a node, while the model still improves
PLAIN_S = {"digits": 4.0, "small": 6.0, "large": 20.0}
QUIET = (
    "--listen",
    "/ip4/127.0.0.1/tcp/0",
    "--set",
    "mdns=false",
    "--set",
    "threads=1",
    "--shard-count",
    "2",
    "--json",
)


def large(shard: Shard) -> Task:
    """Make Fashion-MNIST with a 25-million-parameter perceptron, momentum and 2,000 test images."""
    import torch
    from torch import nn

    from p2pnode import Task
    from p2pnode.tasks.images import fashion_mnist_images

    found = fashion_mnist_images()
    train = found.train_images[:3000].clone(), found.train_labels[:3000].clone()
    test = found.test_images[:2000].clone(), found.test_labels[:2000].clone()
    del found
    fashion_mnist_images.cache_clear()
    shard_indices = shard.split(train[1])
    model = nn.Sequential(
        nn.Linear(784, 4620), nn.ReLU(), nn.Linear(4620, 4620), nn.ReLU(), nn.Linear(4620, 10)
    )
    loss = nn.functional.cross_entropy
    return Task(
        model,
        (train[0][shard_indices], train[1][shard_indices]),
        test,
        loss,
        lambda values: torch.optim.SGD(values, 0.01, 0.9),
    )


def plain(name: str) -> None:
    """Run a plain training loop until killed. Print steps and CPU seconds once per second."""
    import torch

    from p2pnode import Shard
    from p2pnode.tasks.loading import make

    torch.set_num_threads(1)
    task = make(TASKS[name], Shard(0, 2), 0)
    (inputs, targets) = task.train_data
    optimizer = task.optimizer(task.model.parameters())
    printed_at = 0.0
    for step in range(1, sys.maxsize):
        batch = torch.randint(len(inputs), (task.batch_size,))
        optimizer.zero_grad()
        task.loss(task.model(inputs[batch]), targets[batch]).backward()
        optimizer.step()
        if time.monotonic() > printed_at + 1:
            printed_at = time.monotonic()
            print(step, time.process_time(), flush=True)


def cpu_s(process: psutil.Process) -> float:
    """Return the CPU seconds that a process has used."""
    return sum(process.cpu_times()[:2])


def memory(processes: Sequence[psutil.Process], done: Callable[[], bool]) -> dict[str, int]:
    """Return the median and the largest PSS of the processes together (MiB), until `done`."""
    looks: list[float] = []
    while not done():
        looks.append(sum(process.memory_full_info().pss for process in processes) / 2**20)
        time.sleep(0.2)
    return {"mib": round(median(looks)), "most_mib": round(max(looks))}


def started(stack: ExitStack, *words: str) -> subprocess.Popen[str]:
    """Start Python with these arguments, and have `stack` kill it."""
    process = stack.enter_context(
        subprocess.Popen([sys.executable, *words], stdout=subprocess.PIPE, text=True)
    )
    stack.callback(process.kill)
    return process


def of_plain_loop(name: str) -> dict[str, Any]:
    """Measure the plain loop."""
    with ExitStack() as stack:
        ours, _ = (started(stack, __file__, "plain", name) for _ in range(2))
        first = [ours.stdout.readline() for _ in range(4)][-1].split()
        end = time.monotonic() + PLAIN_S[name]
        used = memory([psutil.Process(ours.pid)], lambda: time.monotonic() > end)
        ours.kill()
        last = ours.stdout.readlines()[-1].split()
    return {
        "step_ms": 1e3 * (float(last[1]) - float(first[1])) / (int(last[0]) - int(first[0])),
        **used,
    }


def of_node(name: str, flags: Sequence[str]) -> dict[str, Any]:
    """Measure one of two nodes, from the end of a round to the end of another."""
    with tempfile.TemporaryDirectory() as place, ExitStack() as stack:
        directory = Path(place, "a")
        run = ("-m", "p2pnode", "run", "--task", TASKS[name], *QUIET, *flags)
        creator = started(stack, *run, "--data-dir", str(directory))
        invitation = json.loads(creator.stdout.readline())["join"]
        daemon = psutil.Process(creator.pid)
        start_s = cpu_s(daemon)
        ask(directory, {"do": "pause"})
        started(
            stack, *run, "--data-dir", f"{place}/b", "--shard-index", "1", "--join", invitation
        ).stdout.readline()
        ask(directory, {"do": "resume"})

        def status_when(
            is_true: Callable[[dict[str, Any]], bool], look_s: float = 0.05
        ) -> dict[str, Any]:
            while not is_true(status := ask(directory, {"do": "status"}, 60)):
                time.sleep(look_s)
            return status

        def counters(status: dict[str, Any]) -> list[float]:
            return [
                cpu_s(trainer),
                cpu_s(daemon),
                time.monotonic(),
                status["steps"],
                status["bytes_sent"],
            ]

        first = status_when(lambda now: now["merges"])
        trainer = psutil.Process(first["trainer"]["pid"])
        before = counters(status_when(lambda now: now["steps"] > first["steps"]))
        used = memory(
            [daemon, trainer], lambda: ask(directory, {"do": "status"}, 60)["steps"] >= STEPS[name]
        )
        after = counters(ask(directory, {"do": "status"}, 60))
        for data_dir in (directory, Path(place, "b")):
            ask(data_dir, {"do": "pause"})
        paused = time.monotonic()
        status = status_when(lambda now: now["evaluated_s"] < time.monotonic() - paused - 1.5, 0.5)
    training_s, daemon_s, wall_s, steps, sent = (
        later - other for later, other in zip(after, before, strict=True)
    )
    each = {"step_ms": training_s, "daemon_ms": daemon_s, "wall_ms": wall_s}
    facts = {key: status[key] for key in ("parameters", "steps", "test_accuracy")}
    return (
        {key: 1e3 * value / steps for key, value in each.items()}
        | used
        | facts
        | {"sent_per_s": sent / wall_s, "start_s": start_s}
    )


def main(name: str, *flags: str) -> None:
    """Print both measurements, and their ratios."""
    loop = of_plain_loop(name)
    node = of_node(name, flags)
    ratios = {
        "share_of_cpu": loop["step_ms"] / node["step_ms"],
        "share_of_clock": loop["step_ms"] / node["wall_ms"],
        "memory": node["mib"] / loop["mib"],
        "most_memory": node["most_mib"] / loop["most_mib"],
    }
    print(
        json.dumps(
            json.loads(
                json.dumps({"plain": loop, "node": node, **ratios}),
                parse_float=lambda x: round(float(x), 3),
            )
        )
    )


if __name__ == "__main__":
    plain(sys.argv[2]) if sys.argv[1] == "plain" else main(*sys.argv[1:])
