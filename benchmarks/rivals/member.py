"""The model, data, optimizer and measurements that all systems share."""

from __future__ import annotations

import copy
import gzip
import math
import multiprocessing
import os
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from benchmarks.rivals.settings import (
    BATCH_SIZE,
    CURVE_INTERVAL,
    KILL_STEP,
    MEMBERS,
    STEPS,
    TIMEOUT_S,
    Run,
)

FORK = multiprocessing.get_context("fork")
PAUSE_WINDOW = 100  # Steps. This excludes waiting for members that have already finished.
CLASSES = 10
PIXELS = 28 * 28
PIXEL_MEAN = 72.9
PIXEL_DEVIATION = 90.0


class Meeting:
    """Coordinates the members of a run without using the network.

    Attributes:
        addresses: Member 0 puts its address or invitation here, once for each peer.
        start: All members wait here before the first step.
        end: Members that must stay reachable wait here after the last step.
    """

    def __init__(self, run: Run) -> None:
        self.addresses = FORK.SimpleQueue()
        self.start = FORK.Barrier(run.members, timeout=TIMEOUT_S)
        self.end = FORK.Barrier(run.survivors, timeout=TIMEOUT_S)


class Member:
    """One member's training state. Its batches depend only on the seed and its index."""

    def __init__(self, run: Run, index: int) -> None:
        self.run = run
        self.index = index
        torch.manual_seed(run.seed)
        self.model = nn.Sequential(nn.Linear(PIXELS, 128), nn.ReLU(), nn.Linear(128, CLASSES))
        self.optimizer = torch.optim.Adam(self.model.parameters(), run.rate, fused=True)
        self._images, self._labels = _read_split("train")
        batches = draw_batches(self._labels, skewed=run.skewed)
        self._batches = torch.cat(batches, dim=1) if run.system == "pooled" else batches[index]
        self._step_times: list[float] = []
        self._snapshots: list[nn.Module] = []

    def step(self, shared: Callable[[], AbstractContextManager[object]] = nullcontext) -> Tensor:
        """Take one optimizer step, and return its loss.

        Args:
            shared: Returns a context in which the model holds the weights for the learning curve.
        """
        step = len(self._step_times)
        started = time.monotonic()
        self._step_times.append(started)
        if step == KILL_STEP and self.index >= self.run.survivors:
            kill_process_tree(os.getpid())
        if self.index == 0 and step % CURVE_INTERVAL == 0:
            with shared():
                self._snapshots.append(copy.deepcopy(self.model))
        for group in self.optimizer.param_groups:
            group["lr"] = self.run.rate * math.cos(math.pi / 2 * step / STEPS) ** 2
        batch = self._batches[step]
        self.model.zero_grad()
        loss = cross_entropy(self.model(_standardize(self._images[batch])), self._labels[batch])
        loss.backward()
        time.sleep(max(0.0, started + self.run.step_s - time.monotonic()))
        self.optimizer.step()
        return loss.detach()

    def result(self) -> dict[str, Any]:
        """Return the test scores and the timing. Call this after training."""
        loss, accuracy = _evaluate(self.model)
        pauses = np.diff(self._step_times) - self.run.step_s
        return {
            "loss": loss,
            "accuracy": accuracy,
            "steps": len(self._step_times),
            "training_s": round(self._step_times[-1] - self._step_times[0], 2),
            "late_pause_s": round(float(pauses[KILL_STEP : KILL_STEP + PAUSE_WINDOW].max()), 2),
            "curve": [_evaluate(model)[0] for model in self._snapshots],
        }


def draw_batches(labels: Tensor, *, skewed: bool) -> list[Tensor]:
    """Return each member's sample indices, with shape (STEPS, BATCH_SIZE).

    A member whose classes have too few samples begins a second epoch.
    """
    order = torch.randperm(len(labels))
    positions = torch.arange(STEPS * BATCH_SIZE).view(STEPS, BATCH_SIZE)
    if not skewed:
        return [order[index * positions.numel() + positions] for index in range(MEMBERS)]
    owners = (torch.randperm(CLASSES) % MEMBERS)[labels[order]]
    parts = [order[owners == index] for index in range(MEMBERS)]
    return [part[positions % len(part)] for part in parts]


def kill_process_tree(pid: int) -> None:
    """Send SIGKILL to a process and all its descendants."""
    root = psutil.Process(pid)
    for process in [*root.children(recursive=True), root]:
        with suppress(psutil.NoSuchProcess):
            process.kill()


@torch.no_grad()
def _evaluate(model: nn.Module) -> tuple[float, float]:
    images, labels = _read_split("t10k")
    logits = torch.cat([model(_standardize(batch)) for batch in images.split(500)])
    accuracy = (logits.argmax(1) == labels).float().mean()
    return round(float(cross_entropy(logits, labels)), 4), round(float(accuracy), 4)


def _standardize(images: Tensor) -> Tensor:
    return (images - PIXEL_MEAN) / PIXEL_DEVIATION


@cache
def _read_split(split: str) -> tuple[Tensor, Tensor]:
    images = _read_idx(f"{split}-images-idx3-ubyte.gz", header_bytes=16)
    labels = _read_idx(f"{split}-labels-idx1-ubyte.gz", header_bytes=8)
    return images.view(-1, PIXELS), labels.long()


def _read_idx(name: str, *, header_bytes: int) -> Tensor:
    path = Path(os.environ["P2PNODE_DATA"], "fashion-mnist", name)
    content = bytearray(gzip.decompress(path.read_bytes()))
    return torch.frombuffer(content, dtype=torch.uint8, offset=header_bytes)
