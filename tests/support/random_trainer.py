"""Replaces the training process: its models are random bytes of a given size.

It answers requests and writes blobs like a training process, so the rest of the node is real. It
needs no torch and learns nothing.
"""

import asyncio
import os
from hashlib import sha256
from pathlib import Path
from typing import Any

from p2pnode.ipc.errors import TrainerError
from p2pnode.ipc.messages import (
    CheckpointResult,
    EvaluateModel,
    Evaluation,
    Ready,
    RestoreResult,
    SaveModel,
    TrainerSettings,
    WriteCheckpoint,
)
from p2pnode.node.trainers.client import LedgerContents
from p2pnode.protocols.api.jobs import Merge, Merged, ModelTrained, Request, TrainModel
from p2pnode.protocols.wire.merkle import CHUNK_BYTES, Digest, Tree, leaf, leaves
from p2pnode.protocols.wire.messages import SCHEMA_BYTES


class RandomModelTrainer:
    """A `TrainerClient` that trains nothing.

    `TrainModel` ends when it is interrupted, and returns the model that `make` has written.
    """

    restarts = 0
    pid = None
    trouble = ""

    def __init__(self, settings: TrainerSettings, blobs: Path, size: int) -> None:
        self._size = size
        self.blobs = blobs
        self._data = bytearray(os.urandom(size))
        self._leaves = tuple(leaves(memoryview(self._data)))
        self._made = 0
        self._released = asyncio.Event()
        self._digest = Digest(b"")

    async def start(self) -> Ready:
        await self.make()
        return Ready(
            schema_digest=bytes(SCHEMA_BYTES),
            size=self._size,
            size_max=self._size,
            parameters=self._size // 4,
            samples=1,
            batch_size=1,
            device="none",
            digest=self._digest,
            leaves=self._leaves,
            steps=0,
        )

    async def make(self) -> str:
        """Write the next model blob and return its digest."""
        self._made += 1
        self._data[:8] = self._made.to_bytes(8, "big")  # so that no two models are equal
        hashes = (leaf(memoryview(self._data)[:CHUNK_BYTES]), *self._leaves[1:])
        digest = Tree.of_leaves(hashes).digest
        await asyncio.to_thread((self.blobs / digest.hex()).write_bytes, self._data)
        self._digest = digest
        self._leaves = hashes
        return digest.hex()

    async def ask(self, request: Request[Any]) -> Any:
        match request:
            case TrainModel(steps):
                await self._released.wait()
                self._released.clear()
                return ModelTrained(
                    self._digest, self._size, steps, 1.0, leaves=self._leaves, seconds=1.0
                )
            case Merge(inputs=inputs):
                return Merged(
                    self._digest,
                    self._size,
                    True,
                    tuple(received.digest for received in inputs),
                    loss=1.0,
                    leaves=self._leaves,
                )
            case EvaluateModel():
                return Evaluation(
                    test_loss=1.0, test_metric=None, alone_metric=None, samples=1, seconds=0.0
                )
            case WriteCheckpoint(path=path):
                await asyncio.to_thread(path.write_bytes, b"")
                return CheckpointResult(sha256(b"").digest(), size=0, steps=0)
            case SaveModel():  # saves a dated model, which nobody reads here
                return None
        raise TrainerError(f"a given model can't answer {type(request).__name__}")

    async def restore(self, history: LedgerContents) -> RestoreResult:
        raise TrainerError("a given model is no sum")

    def interrupt(self) -> None:
        """End the training in progress."""
        self._released.set()

    async def stop(self) -> None:
        """Do nothing: there is no process."""
