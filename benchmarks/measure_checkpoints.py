"""Measures a checkpoint's size, duration and memory use, relative to the model.

`python benchmarks/measure_checkpoints.py [WIDTH]`.

Each row is one process. It builds three linear layers of WIDTH (default 5,000: 200 MB), takes two
steps, writes three checkpoints and resumes one learner. Memory is the growth of the process's
private pages, as counted by the kernel.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

OPTIMIZERS = {"SGD": {}, "SGD, momentum": {"momentum": 0.9}, "Adam": {}}


def anonymous_bytes() -> int:
    """Return this process's anonymous (not file-backed) memory."""
    lines = dict(line.split(":", 1) for line in Path("/proc/self/status").read_text().splitlines())
    return int(lines["RssAnon"].split()[0]) * 1024


def measure(name: str, width: int) -> str:
    """Measure one row of the table."""
    import torch
    from torch import nn

    from p2pnode.tasks.task import Shard, Task
    from p2pnode.training.messages import TrainerSettings
    from p2pnode.training.session import TrainingSession

    def task(shard: Shard) -> Task:
        model = nn.Sequential(nn.Linear(width, width), nn.Linear(width, width), nn.Linear(width, 2))
        data = (torch.randn(64, width), torch.arange(64) % 2)
        kind = getattr(torch.optim, name.partition(",")[0])
        return Task(
            model,
            data,
            data,
            nn.functional.cross_entropy,
            lambda p: kind(p, lr=1e-4, **OPTIMIZERS[name]),
            batch_size=8,
        )

    with tempfile.TemporaryDirectory(prefix="p2pnode-measure-") as place:
        path = Path(place) / "c.safetensors"
        blobs = Path(place) / "blobs"
        blobs.mkdir()
        node = TrainingSession(TrainerSettings(task, init_seed=1), blobs)  # type: ignore[arg-type]
        node.train(2)
        before = anonymous_bytes()
        most = [0]
        over = threading.Event()

        def watch() -> None:
            while not over.wait(0.005):
                most[0] = max(most[0], anonymous_bytes() - before)

        watching = threading.Thread(target=watch)
        watching.start()
        results = [node.checkpoint(path, {}) for _ in range(3)]
        over.set()
        watching.join()
        began = time.perf_counter()
        TrainingSession(TrainerSettings(task, init_seed=1, resume=path), blobs)  # type: ignore[arg-type]
        resumed = time.perf_counter() - began
    size = results[0].size / node.size
    seconds = sorted(result.seconds for result in results)[1]
    return (
        f"| {name} | {node.size / 1e6:.1f} | {size:.3f} | {seconds:.2f} | {most[0] / 1e6:.0f} | "
        f"{resumed:.2f} |"
    )


def main() -> None:
    """Print the table, using a new process for each row."""
    width = int(sys.argv[1]) if len(sys.argv) > 1 else 5_000
    print(
        "| optimizer | model, MB | file, models | seconds | more memory, MB | resumed in, s |\n"
        "|---|---|---|---|---|---|"
    )
    for name in OPTIMIZERS:
        subprocess.run([sys.executable, __file__, str(width), name], check=True)


if __name__ == "__main__":
    if len(sys.argv) == 3:
        print(measure(sys.argv[2], int(sys.argv[1])), flush=True)
    else:
        main()
