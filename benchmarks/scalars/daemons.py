"""Real daemons that fine-tune real language models, started as a user starts them. Linux only."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import psutil
import torch
from safetensors.torch import load_file
from torch import Tensor
from torch.nn.functional import cross_entropy

from benchmarks import ROOT, BenchmarkError
from benchmarks.common.records import Record
from benchmarks.scalars import reviews
from p2pnode import NotRunning, Shard, SubspaceAdapter, Task
from p2pnode.monitoring.client import fetch_status
from p2pnode.storage.safetensors import checksum_tensors

GPT = "distilbert/distilgpt2"
GPT_TOKENS = 32
GPT_BATCH = 4
STEPS = 300  # Of each of the three daemons.
TIMEOUT_S = 3600.0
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


def _wait(process: subprocess.Popen[bytes], condition: Callable[[], object]) -> None:
    """Wait until the condition holds, or the daemon has ended without an error."""
    deadline = time.monotonic() + TIMEOUT_S
    while not condition() and process.poll() is None:
        if time.monotonic() > deadline:
            raise BenchmarkError("a daemon has not advanced in time", "read its log")
        time.sleep(POLL_S)
    if process.returncode:
        raise BenchmarkError(f"a daemon has exited with {process.returncode}", "read its log")


def _has_steps(directory: Path, steps: int) -> bool:
    with suppress(NotRunning):
        status = fetch_status(directory, TIMEOUT_S)
        return status.ledger is not None and status.steps >= steps
    return False


# Three daemons


def three_daemons(directory: Path) -> Record:
    """Run examples/tasks/reviews.py on skewed shards, and kill one member halfway."""
    task = f"{ROOT / 'examples' / 'tasks' / 'reviews.py'}:make_task"
    settings = ["--steps", str(STEPS), "--min-members", "2", "--set", "patience_s=60"]
    settings += ["--shard-count", "3", "--set", "alpha=2"]
    ann, bob, cat = (directory / name for name in ("ann", "bob", "cat"))
    with ExitStack() as stack:
        processes = [stack.enter_context(_daemon(ann, task, *settings))]
        _wait(processes[0], partial(_has_steps, ann, 0))
        for index, guest in enumerate((bob, cat), start=1):
            invitation = _output(*COMMAND, "invite", "--data-dir", str(ann))
            joining = ["--shard-index", str(index), "--join", invitation]
            processes.append(stack.enter_context(_daemon(guest, task, *settings, *joining)))
        _wait(processes[2], partial(_has_steps, cat, STEPS // 2))
        processes.pop().kill()
        for process in processes:
            _wait(process, lambda: False)
    files = [each.with_suffix(".safetensors") for each in (ann, bob)]
    for file in files:
        _output(*COMMAND, "export", str(file), "--data-dir", str(file.with_suffix("")))
    example = reviews.example()
    model = example.RobertaForMaskedLM.from_pretrained(example.BASE).eval()
    pretrained = _score_reviews(model)
    model.load_state_dict(load_file(files[0]))
    distinct = len(set(map(checksum_tensors, files)))
    return {"distinct_files": distinct, "pretrained": pretrained, "exported": _score_reviews(model)}


@torch.no_grad()
def _score_reviews(model: Any) -> Record:
    """Evaluate a plain `RobertaForMaskedLM` on the example's test data."""
    task = reviews.example().make_task(Shard())
    tokens, labels = task.collate(task.test_data)
    states = model.roberta(**tokens).last_hidden_state[tokens["input_ids"] == task.model.mask]
    logits = model.lm_head(states)[:, task.model.answers]
    accuracy = 100 * float((logits.argmax(1) == labels).float().mean())
    return {"loss": round(float(cross_entropy(logits, labels)), 3), "accuracy": round(accuracy, 1)}


# Memory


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


def memory(directory: Path, *, dtype: str, has_all_blocks: bool) -> Record:
    """Return the peak memory of a creator's training process, from its start to its end."""
    script = f"from {__name__} import print_inference_peaks as run; run({dtype!r})"
    imports, inference = map(float, _output(sys.executable, "-c", script).split())
    task = f"{__name__}:gpt_task({dtype=}, {has_all_blocks=})"
    peaks = [0.0]
    with _daemon(directory / "node", task, "--steps", "10") as process:

        def observe() -> bool:
            with suppress(psutil.Error):
                children = psutil.Process(process.pid).children()
                peaks.extend(_peak_mib(child.pid) for child in children)
            return False

        _wait(process, observe)
    return {
        "imports_mib": round(imports),
        "inference_mib": round(inference - imports),
        "training_mib": round(max(peaks) - imports),
        "ratio": round((max(peaks) - imports) / (inference - imports), 2),
    }
