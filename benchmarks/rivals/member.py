"""The model, the optimizer and the step that all scripts share. This does not import p2pnode."""

import json
import sys
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector

from benchmarks.rivals.settings import BATCH_SIZE, STEP_S, Run

CLASSES = 10
SUBMIT_S_MIN = 2.0
SUBMIT_FRACTION = 0.04  # Of the time so far. This is the resolution of a result.
POLL_S = 0.05


def make_model() -> nn.Module:
    """Return a convolutional network with 0.5 M parameters, for images of 1 x 28 x 28."""
    return nn.Sequential(
        nn.Conv2d(1, 16, 5, stride=2, padding=2),
        nn.ReLU(),
        nn.Conv2d(16, 32, 3, stride=2, padding=1),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(32 * 7 * 7, 312),
        nn.ReLU(),
        nn.Linear(312, CLASSES),
    )


class Member:
    """One script's training state. Its arguments are a directory, its index and a `Run` as JSON.

    Attributes:
        network: What a step calls. A script may replace it with a wrapper of `model`.
    """

    def __init__(self) -> None:
        directory, index, run = sys.argv[1:]
        self.directory = Path(directory)
        self.index = int(index)
        self.run = Run(**json.loads(run))
        torch.manual_seed(self.run.seed)
        self.model = make_model()
        self.network = self.model
        self.optimizer = torch.optim.Adam(self.model.parameters(), self.run.rate, fused=True)
        self._steps = 0
        self._started_at = self._submitted_at = time.monotonic()
        self._batches: list[Tensor] = []
        torch.manual_seed(self.run.seed + 1000 * (1 + self.index))
        if self.index < self.run.members:
            with np.load(self.directory / f"data-{self.index}.npz") as data:
                self._images = torch.from_numpy(data["images"])
                self._labels = torch.from_numpy(data["labels"])

    def backward(self) -> Tensor:
        """Add the next batch's gradient, and return its loss. This takes at least `STEP_S`."""
        started = time.monotonic()
        if not self._steps:
            (self.directory / f"{started}.first-step").touch()
        self._batches = self._batches or [*torch.randperm(len(self._labels)).split(BATCH_SIZE)]
        batch = self._batches.pop(0)
        loss = cross_entropy(self.network(self._images[batch]), self._labels[batch])
        loss.backward()
        self._steps += 1
        time.sleep(max(0.0, started + STEP_S - time.monotonic()))
        return loss.detach()

    def step(self) -> Tensor:
        """Take one optimizer step, and return its loss."""
        self.model.zero_grad()
        loss = self.backward()
        self.optimizer.step()
        return loss

    def submit(self, model: nn.Module | None = None) -> None:
        """Show the referee a model that this member holds now."""
        self._submitted_at = time.monotonic()
        weights = parameters_to_vector((model or self.model).parameters()).detach().numpy()
        path = self.directory / f"{self.index}.unfinished"
        path.write_bytes(weights.tobytes())
        path.rename(self.directory / f"{self._submitted_at}_{self.index}_{self._steps}.weights")

    def submit_if_due(
        self,
        model: nn.Module | None = None,
        within: Callable[[], AbstractContextManager[object]] = nullcontext,
    ) -> None:
        """Call `submit` now and then, in the context that `within` returns."""
        gap_s = max(SUBMIT_S_MIN, SUBMIT_FRACTION * (self._submitted_at - self._started_at))
        if time.monotonic() >= self._submitted_at + gap_s:
            with within():
                self.submit(model)

    def announce(self, address: str) -> None:
        """Tell the other members how to join."""
        path = self.directory / "address.unfinished"
        path.write_text(address, "utf-8")
        path.rename(self.directory / "address")

    def wait_for_address(self) -> str:
        """Return what member 0 announces."""
        path = self.directory / "address"
        while not path.exists():
            time.sleep(POLL_S)
        return path.read_text("utf-8")
