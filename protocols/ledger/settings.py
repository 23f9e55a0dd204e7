"""Settings of learning by a ledger: how entries are made and published.

The recipe determines their effect on the model.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import ClassVar

from p2pnode.protocols.sparse.code import PREFIX, SparseCode
from p2pnode.protocols.sparse.pace import steps_behind
from p2pnode.protocols.spsa.codes import code_named
from p2pnode.protocols.wire.entries import EntryCode
from p2pnode.protocols.wire.limits import Limits

# Updates of one author: a small model makes 1,500 steps for these in a second.
SPARSE_PER_S_MAX = 50.0
SPARSE_BURST_MAX = 10_000.0  # updates at once, after a long absence (guess: days)
# Entries: a node that lacks more fetches them before it learns on (guess: a few rounds of a swarm).
SPARSE_LAG_MAX = 64
SUM_BYTES = 4  # of a parameter in a checkpoint


def entry_code(name: str) -> EntryCode:
    """Return the code of that name. Raises ValueError with one sentence when there is none."""
    return SparseCode.named(name) if name.startswith(PREFIX) else code_named(name)


def limits_for(code: EntryCode, limits: Limits) -> Limits:
    """Return `limits` for a ledger of that code.

    A log of sparse updates is soon larger than the checkpoint that replaces it.
    """
    if not isinstance(code, SparseCode):
        return limits
    return replace(
        limits,
        batch_entries_max=1,
        entries_per_s_max=SPARSE_PER_S_MAX * code.slices,
        entries_burst_max=SPARSE_BURST_MAX,
        lag_entries_max=min(limits.lag_entries_max, SPARSE_LAG_MAX * code.slices),
        compaction_entries_min=min(
            limits.compaction_entries_min,
            max(code.log_block, 2 * SUM_BYTES * code.parameters // code.entry_bytes),
        ),
    )


@dataclass(frozen=True, slots=True)
class ScalarsSettings:
    """Settings of gradients: how many are measured at a time, and how soon they are published."""

    mode: ClassVar[str] = "scalars"
    # Local steps without an entry are of no use: their gradients would only wait.
    steps_alone: ClassVar[bool] = False

    # Name of the code that packs entries, as in `p2pnode.protocols.spsa.codes`; the recipe's, for
    # all nodes.
    code: str = "log"
    # Gradients measured in a row, before entries of other nodes are applied (guess).
    local_steps: int = 20
    cycle_s: float = 0.0  # least time between the starts of two rounds of probes
    # Entries signed together: 64 bytes of signature, so a quarter of a byte each.
    batch_entries: int = 256
    # An entry waits at most so long for others to be signed with it (guess).
    batch_wait_s: float = 5.0

    def __post_init__(self) -> None:
        if (
            min(self.local_steps, self.batch_entries) < 1
            or min(self.cycle_s, self.batch_wait_s) < 0
        ):
            raise ValueError(
                "local_steps and batch_entries must be at least 1, cycle_s and batch_wait_s not "
                "negative"
            )

    def updates(self, authors: int, entries: int) -> int:
        """Return the number of local updates behind so many entries of an author."""
        return entries


@dataclass(frozen=True, slots=True)
class SparseSettings:
    """Settings of sparse updates.

    `code`: names the model's number of parameters, and with it the form of entries.
    """

    mode: ClassVar[str] = "sparse"
    steps_alone: ClassVar[bool] = True  # the next entry contains them
    batch_entries: ClassVar[int] = 1  # each is large enough to be published by itself, at once
    batch_wait_s: ClassVar[float] = 0.0

    code: str = "sparse-1000"
    cycle_s: float = 0.0  # least time between the starts of two rounds of local steps

    @property
    def local_steps(self) -> int:
        """Entries made in a row: one for each slice of the model."""
        return SparseCode.named(self.code).slices

    def updates(self, authors: int, entries: int) -> int:
        """Return the number of local steps behind so many entries of an author, as far as other
        nodes can tell.
        """
        return steps_behind(SparseCode.named(self.code), authors, entries)


LedgerSettings = ScalarsSettings | SparseSettings
