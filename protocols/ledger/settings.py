"""Settings of the two ledger modes: how entries are produced and how soon they are published."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import ClassVar

from p2pnode.protocols.sparse.code import PREFIX, SparseCode
from p2pnode.protocols.sparse.pace import steps_behind
from p2pnode.protocols.spsa.codes import code_named
from p2pnode.protocols.wire.entries import EntryCode
from p2pnode.protocols.wire.limits import Limits

# Rounds per author and second. A small model needs 1,500 optimizer steps per second to reach this.
SPARSE_PER_S_MAX = 50.0
SPARSE_BURST_MAX = 10_000.0  # Updates at once, after an absence of days. Not tuned.
SPARSE_LAG_MAX = 64  # Missing updates above which a node catches up before it trains. Not tuned.
SUM_BYTES = 4  # Per parameter in a checkpoint.


def entry_code(name: str) -> EntryCode:
    """Return the code with this name, or raise `ValueError`."""
    return SparseCode.named(name) if name.startswith(PREFIX) else code_named(name)


def adapt_limits(code: EntryCode, limits: Limits) -> Limits:
    """Adapt the ledger's limits to a code. The defaults suit the one-byte entries of `scalars`."""
    if not isinstance(code, SparseCode):
        return limits
    # A log of sparse updates soon outgrows the checkpoint that would replace it.
    entries_per_two_checkpoints = 2 * SUM_BYTES * code.parameters // code.entry_bytes
    compaction_entries = max(code.log_block, entries_per_two_checkpoints)
    return replace(
        limits,
        batch_entries_max=1,
        entries_per_s_max=SPARSE_PER_S_MAX * code.slices,
        entries_burst_max=SPARSE_BURST_MAX,
        lag_entries_max=min(limits.lag_entries_max, SPARSE_LAG_MAX * code.slices),
        compaction_entries_min=min(limits.compaction_entries_min, compaction_entries),
    )


@dataclass(frozen=True, slots=True)
class ScalarsSettings:
    """Settings of `scalars` mode.

    Attributes:
        code: Name of the recipe's code; see `spsa.codes`. It is the same on all nodes.
        local_steps: Gradients computed in a row before peers' entries are applied. Not tuned.
        cycle_s: Minimum time between the starts of two rounds.
        batch_entries: Entries per signature. With 256, the signature adds a quarter of a byte each.
        batch_wait_s: Maximum time that an entry waits for its batch to fill. Not tuned.
    """

    mode: ClassVar[str] = "scalars"
    trains_without_entries: ClassVar[bool] = False  # Every step is an entry.

    code: str = "log"
    local_steps: int = 20
    cycle_s: float = 0.0
    batch_entries: int = 256
    batch_wait_s: float = 5.0

    def __post_init__(self) -> None:
        if min(self.local_steps, self.batch_entries) < 1:
            raise ValueError("local_steps and batch_entries must be at least 1")
        if min(self.cycle_s, self.batch_wait_s) < 0:
            raise ValueError("cycle_s and batch_wait_s must not be negative")

    def estimate_steps(self, authors: int, entries: int) -> int:
        """Return the number of local steps that an author took to produce `entries` entries."""
        return entries


@dataclass(frozen=True, slots=True)
class SparseSettings:
    """Settings of `sparse` mode.

    Attributes:
        code: Name of the `SparseCode`, which includes the model's number of parameters.
        cycle_s: Minimum time between the starts of two rounds.
    """

    mode: ClassVar[str] = "sparse"
    trains_without_entries: ClassVar[bool] = True  # The next entry includes all steps.
    batch_entries: ClassVar[int] = 1  # An entry is large enough to be published on its own.
    batch_wait_s: ClassVar[float] = 0.0

    code: str = "sparse-1000"
    cycle_s: float = 0.0

    @property
    def local_steps(self) -> int:
        """Entries per round: one for each slice of the model."""
        return SparseCode.named(self.code).slices

    def estimate_steps(self, authors: int, entries: int) -> int:
        """Estimate the number of local steps that an author took to produce `entries` entries."""
        return steps_behind(SparseCode.named(self.code), authors, entries)


LedgerSettings = ScalarsSettings | SparseSettings
