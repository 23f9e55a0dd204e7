"""A custom loop in `sparse` mode, whose trainer a test drives in place of a node."""

from __future__ import annotations

import socket
import threading
import time
from concurrent.futures import Future
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Self

import torch
from torch import nn

from p2pnode.loop.model import LoopModel
from p2pnode.loop.sparse_learner import SparseLoopLearner
from p2pnode.loop.trainer import LoopTrainer
from p2pnode.protocols.encoding import tensors
from p2pnode.protocols.ledger.settings import entry_code
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import PeerId, author_of, log_id
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.training.messages import (
    Apply,
    Fingerprint,
    Request,
    RestoreSum,
    Start,
    TrainerSettings,
    TrainLocally,
)
from p2pnode.training.service import Connection

WEIGHTS = 400


class Loop:
    """A training loop that moves all weights toward `target`, together with its trainer.

    A subclass may pass its own `model`, and override `step`.
    """

    def __init__(
        self,
        author: int,
        target: float,
        directory: Path,
        stack: ExitStack,
        dtype: torch.dtype = torch.float32,
        *,
        weights: int = WEIGHTS,
        initial: float = 0.0,
        resume: bool = True,
        saved: Path | None = None,
        model: nn.Module | None = None,
    ) -> None:
        self.log = log_id(PeerId(bytes([author]) * 32), 0)
        self._target = target
        if model is None:
            model = nn.Linear(weights, 1, bias=False, dtype=dtype)
            nn.init.constant_(model.weight, initial)
        self.model: Any = model
        ours, node = socket.socketpair()
        stack.enter_context(ours)
        stack.enter_context(node)
        self.loop = LoopModel(self.model, frozenset(tensors.parameters_of(model)))
        schema = tensors.schema_of(self.model, self.loop.names).widened()
        self.trainer = LoopTrainer(
            Connection(ours, lambda: None),
            self.loop,
            schema=schema,
            initial=self.loop.copy(),
            resume=resume,
        )
        settings = TrainerSettings(
            "custom-loop", mode="sparse", swarm=bytes(16), author=author_of(self.log), resume=saved
        )
        (directory / str(author) / "blobs").mkdir(parents=True, exist_ok=True)
        self.ready = self.trainer.answer(Start(settings, directory / str(author) / "blobs"))

    def restore(self, *spans: EntryRange, checkpoint: Digest | None = None) -> Self:
        """Restore the loop's state as the node and `join` do."""
        self.trainer.answer(
            RestoreSum(checkpoint, tuple((span.log, span.first + 1) for span in spans))
        )
        self.trainer.answer(Apply(spans))
        self.trainer.answer(Fingerprint())
        point = self.trainer.restored.result(0)
        self.loop.load(point.weights)
        self.loop.load_buffers(point.buffers)
        return self

    def ask(self, request: Request[Any]) -> Any:
        """Return the response to a request while the loop makes steps."""
        done: Future[Any] = Future()

        def answer() -> None:
            try:
                done.set_result(self.trainer.answer(request))
            except BaseException as error:
                done.set_exception(error)

        threading.Thread(target=answer, daemon=True).start()
        while not done.done():
            self.step()
            time.sleep(0.001)  # simulates the duration of a step
        return done.result()

    def publish(self, position: int) -> bytes:
        """Complete a round in a swarm of two, and return its one entry."""
        while (result := self.ask(TrainLocally(position, 1, authors=2))).is_partial:
            pass
        codes: bytes = result.codes
        return codes

    def step(self) -> None:
        with torch.no_grad():
            self.model.weight += 0.05 * (self._target - self.model.weight)
        self.loop.step(float((self._target - self.model.weight.detach()).abs().max()))

    @property
    def entry_bytes(self) -> int:
        return entry_code(self.ready.code).entry_bytes

    @property
    def shared(self) -> torch.Tensor:
        assert isinstance(self.trainer._learner, SparseLoopLearner)
        return self.trainer._learner.shared_weights()["weight"]
