"""The node's interface to a trainer.

In the modes with a ledger, the trainer holds *the sum*: the exact integer sum of all ledger entries
that it has applied. The shared model is the initial weights plus that sum.
"""

from collections.abc import Callable, Iterable
from typing import Protocol

from p2pnode.ipc.messages import Ready, RestoreResult
from p2pnode.protocols.api.jobs import Request
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.merkle import Digest

# Returns what the sum should hold now: the ledger checkpoint, and the entries beyond it. Those are
# None if the sum cannot be rebuilt from that checkpoint.
LedgerContents = Callable[[], tuple[Digest | None, Iterable[EntryRange] | None]]


class TrainerClient(Protocol):
    """Answers the requests in `messages.py` one at a time, for any task of one event loop.

    Every method may raise ConfigError if the user must fix something, DiskError if the disk fails,
    and TrainerError if the trainer gives up.

    Attributes:
        restarts: Number of processes that have replaced a dead one.
        pid: The trainer's process id, or None while there is no process.
        trouble: Why nothing is being learned, such as repeated crashes. Otherwise empty.
    """

    restarts: int

    @property
    def pid(self) -> int | None: ...

    @property
    def trouble(self) -> str: ...

    async def start(self) -> Ready:
        """Load the task."""

    async def ask[Result](self, request: Request[Result]) -> Result:
        """Carry out one request. It runs to its end even if the caller is cancelled.

        Raises:
            SumLost: The request concerns the sum, which a crash has set back to the ledger
                checkpoint. This is raised once for each such crash.
        """

    async def restore(self, contents: LedgerContents) -> RestoreResult:
        """Load the ledger into the sum, now and whenever a new process replaces a dead one.

        With a ledger, this must be called once, before all other requests.
        """

    def interrupt(self) -> None:
        """End this and all later rounds after their current step."""

    async def stop(self) -> None:
        """End the trainer permanently, even during work. Pending requests raise TrainerError."""
