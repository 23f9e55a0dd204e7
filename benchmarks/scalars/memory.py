"""The peak memory of a real daemon that fine-tunes distilgpt2, beyond its imports. Linux only."""

import os
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import psutil
import torch
from torch import Tensor
from torch.nn.functional import cross_entropy

from benchmarks import ROOT
from benchmarks.common.jobs import Measurement
from benchmarks.common.records import Record, Runs, cell, markdown
from benchmarks.scalars import reviews
from p2pnode import Shard, SubspaceAdapter, Task

GPT = "distilbert/distilgpt2"
GPT_TOKENS = 32
GPT_BATCH = 4
POLL_S = 0.2
COMMAND = (sys.executable, "-m", "p2pnode")
ENVIRONMENT = {**os.environ, "PYTHONPATH": str(ROOT)}


@contextmanager
def _daemon(directory: Path, task: str, *arguments: str) -> Iterator[subprocess.Popen[bytes]]:
    options = ["--data-dir", str(directory), "--name", directory.name, "--task", task]
    options += ["--mode", "scalars", "--listen", "/ip4/127.0.0.1/tcp/0", "--set", "threads=1"]
    with directory.with_suffix(".log").open("ab") as log:
        command = [*COMMAND, "run", *options, *arguments]
        process = subprocess.Popen(command, stdout=log, stderr=log, env=ENVIRONMENT)
    try:
        yield process
    finally:
        process.terminate()
        process.wait()


def _output(*arguments: str) -> str:
    return subprocess.check_output(arguments, text=True, env=ENVIRONMENT).strip()


def gpt_task(shard: Shard, dtype: str = "float32", has_all_blocks: bool = False) -> Task:
    """Return the task of continuing film reviews with distilgpt2."""
    from transformers import AutoModelForCausalLM, AutoTokenizer

    text = " ".join(reviews.example().read_reviews()[0][:300])
    tokens = torch.tensor(AutoTokenizer.from_pretrained(GPT)(text, verbose=False).input_ids)
    passages = tokens.unfold(0, GPT_TOKENS + 1, GPT_TOKENS)
    inputs, targets = passages[:, :-1], passages[:, 1:]

    def loss(outputs: Any, targets: Tensor) -> Tensor:
        return cross_entropy(outputs.logits.flatten(0, 1).float(), targets.flatten())

    return Task(
        model=AutoModelForCausalLM.from_pretrained(GPT, dtype=dtype, use_cache=False),
        train_data=(inputs[16:], targets[16:]),
        test_data=(inputs[:16], targets[:16]),
        loss=loss,
        optimizer=torch.optim.AdamW,
        batch_size=GPT_BATCH,
        adapter=SubspaceAdapter(["transformer.h"] if has_all_blocks else None),
    )


def _peak_mib(pid: int) -> float:
    with suppress(OSError, IndexError):  # The process has just ended.
        return int(Path(f"/proc/{pid}/status").read_text().split("VmHWM:")[1].split()[0]) / 1024
    return 0.0


def print_inference_peaks(dtype: str) -> None:
    """Print this process's peak memory after the imports, and after some forward passes."""
    import transformers

    assert transformers.GPT2LMHeadModel  # Imports the model's code.
    reviews.example()
    print(_peak_mib(os.getpid()))
    task = gpt_task(Shard(), dtype)
    inputs, targets = task.test_data
    with torch.no_grad():
        for rows in torch.split(torch.arange(len(inputs)), GPT_BATCH):
            task.loss(task.model(inputs[rows]), targets[rows])
    print(_peak_mib(os.getpid()))


def measure(dtype: str, seed: int, *, has_all_blocks: bool) -> Record:
    """Return the peak memory of a creator's training process, from its start to its end."""
    script = f"from {__name__} import print_inference_peaks as run; run({dtype!r})"
    imports, inference = map(float, _output(sys.executable, "-c", script).split())
    task = f"{__name__}:gpt_task({dtype=}, {has_all_blocks=})"
    peaks = [0.0]
    with (
        TemporaryDirectory() as directory,
        _daemon(Path(directory, "node"), task, "--steps", "10") as process,
    ):
        while process.poll() is None:
            with suppress(psutil.Error):
                children = psutil.Process(process.pid).children()
                peaks.extend(_peak_mib(child.pid) for child in children)
            time.sleep(POLL_S)
        if process.returncode:
            raise RuntimeError(Path(directory, "node.log").read_text())
    return {
        "inference_mib": round(inference - imports),
        "training_mib": round(max(peaks) - imports),
        "ratio": round((max(peaks) - imports) / (inference - imports), 2),
    }


# The title, the dtype, and whether all blocks are adapted.
ROWS = {
    "float32": ("the default layers, float32", "float32", False),
    "bfloat16": ("the default layers, bfloat16", "bfloat16", False),
    "all-blocks": ("all blocks, float32", "float32", True),
}
MEASUREMENTS = [
    Measurement(
        name=f"scalars_memory/{row}",
        run=partial(measure, dtype, has_all_blocks=has_all_blocks),
        seeds=[1],
        minutes=2,
    )
    for row, (_, dtype, has_all_blocks) in ROWS.items()
]


def table(results: Mapping[str, Runs]) -> str:
    """Return a line for each row."""
    rows = [
        [
            ROWS[row][0],
            *(cell(runs, figure, 0) for figure in ("inference_mib", "training_mib")),
            cell(runs, "ratio", 2),
        ]
        for row, runs in results.items()
    ]
    return markdown(["adapter", "MiB for inference", "MiB for training", "ratio"], rows)
