"""The node's interface to a trainer."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from p2pnode.protocols.api.jobs import (
    Request,
    Result,
)
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.training.messages import Ready, RestoreResult

# Returns the content that the sum should have now: the snapshot of compacted entries, and the
# entries above its cut.
LedgerContents = Callable[[], tuple[Digest | None, tuple[EntryRange, ...]]]


class Trainer(Protocol):
    """Trainer that answers the requests of `messages.py`, one after the other, from any task of one
    event loop.

    Every method raises ConfigError when the user must fix something (as DiskError, the disk), and
    TrainerError when the trainer gives up. `pid`: its process, None while there is none.
    `restarts`: number of processes that replaced a dead one. `trouble`: why nothing is learned now
    (a task that crashes repeatedly, a loop that has left), else empty.
    """

    restarts: int

    @property
    def pid(self) -> int | None: ...

    @property
    def trouble(self) -> str: ...

    async def start(self) -> Ready:
        """Load the task."""

    async def ask(self, request: Request[Result]) -> Result:
        """Carry out one request, to its end even when the caller is cancelled."""

    async def restore(self, history: LedgerContents) -> RestoreResult:
        """Put the entries of `history` into the sum, now and whenever a new process replaces a dead
        one.

        Called once, before all other requests of ledger mode.
        """

    def interrupt(self) -> None:
        """End training after the present step, now and from now on."""

    async def stop(self) -> None:
        """End the trainer for good, even during work. Pending requests get a TrainerError."""
