"""Commit the checkpoints of a running node.

The training process first makes the model file durable. Only then is the checkpoint's note
committed, together with the core's saved state, and only from then on does the checkpoint count.
`CheckpointScheduler` decides when this happens.
"""

import time
from collections.abc import Callable
from pathlib import Path

from p2pnode.node.persistence.disk_writer import DiskWriter
from p2pnode.protocols.api.saved_state import SavedState, encode_saved_state
from p2pnode.protocols.core.status import CoreStatus
from p2pnode.status.node import CheckpointStatus
from p2pnode.storage.checkpoints import Checkpoint


class CheckpointWriter:
    """Commits the checkpoint files that the training process writes.

    Args:
        disk: The node's store.
        schema: The model's schema digest, in hexadecimal.
        core_status: Returns the core's status.
        saved_state: Returns the part of the core's state that survives a restart.
    """

    def __init__(
        self,
        disk: DiskWriter,
        *,
        schema: str,
        core_status: Callable[[], CoreStatus],
        saved_state: Callable[[], SavedState],
    ) -> None:
        self._disk = disk
        self._schema = schema
        self._core_status = core_status
        self._saved_state = saved_state
        self._checkpoints = disk.store.checkpoints
        self._number = 0

    def begin(self) -> Path:
        """Start the next checkpoint, and return the path of its file."""
        self._number, path = self._checkpoints.next()
        return path

    async def commit(self, sha256: bytes, *, size: int, steps: int) -> None:
        """Commit the file of the last `begin`. Call this before the model changes again.

        Args:
            sha256: Hash of the whole file.
            size: Size of the file in bytes.
            steps: Local steps of the model in the file.

        Raises:
            OSError, sqlite3.Error: The checkpoint doesn't count. Write a new one later.
        """
        status = self._core_status()
        checkpoint = Checkpoint(
            number=self._number,
            sha256=sha256,
            size=size,
            sequence=status.sequence,
            age=status.age,
            steps=steps,
            schema=self._schema,
            created=time.time(),
            memory=encode_saved_state(self._saved_state()),
        )
        await self._disk.run(lambda: self._checkpoints.commit(checkpoint))

    async def save_core_state(self) -> None:
        """Bring the newest checkpoint's note up to date, without its model. Raises `OSError`."""
        memory = encode_saved_state(self._saved_state())
        await self._disk.run(lambda: self._checkpoints.replace_memory(memory))

    def status(self) -> CheckpointStatus:
        """Describe the newest checkpoint."""
        last = self._checkpoints.newest
        if last is None:
            return CheckpointStatus()
        return CheckpointStatus(
            number=last.number,
            age_s=round(max(0.0, time.time() - last.created), 3),
            bytes=last.size,
            steps=last.steps,
        )
