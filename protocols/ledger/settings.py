"""Settings of the two ledger modes: how entries are produced and how soon they are published."""

import math
from dataclasses import dataclass, replace
from typing import ClassVar

from p2pnode.protocols.sparse.code import BATCH_ENTRIES_MAX, PREFIX, SMALL_BATCH_BYTES, SparseCode
from p2pnode.protocols.sparse.sync_interval import steps_behind
from p2pnode.protocols.spsa.codes import code_named
from p2pnode.protocols.wire.entries import EntryCode, SignedBatch
from p2pnode.protocols.wire.limits import Limits

# Rounds per author and second. A small model needs 1,500 optimizer steps per second to reach this.
SPARSE_PER_S_MAX = 50.0
SPARSE_BURST_MAX = 10_000.0  # Updates at once, after an absence of days.
SPARSE_LAG_MAX = 64  # Missing updates above which a node catches up before it trains.
SUM_BYTES = 4  # Per parameter in a checkpoint.
# Rounds that two sides may each publish while apart, and still add them up when they meet. With
# two, the error of a regression already doubles (docs/design/ledger.md).
MERGE_ROUNDS_MAX = 1
# See `HistoryDifference.should_yield`. Two members with 60 rounds each then weigh as much as one
# with 1,000 rounds. Four newcomers with 12 each weigh as much as one with 156.
WEIGHT_UNIT_ROUNDS = 4
# The ledger's memory, in checkpoints. At least one checkpoint's worth of entries is then retained,
# which is what the swarm can produce while a peer with a sufficient link fetches a checkpoint.
LEDGER_CHECKPOINTS = 3
# The lower memory limit that applies while no peer is absent, lagging or fetching a checkpoint.
# About 5 to 10 updates are then retained.
LEAN_LEDGER_CHECKPOINTS = 0.5
# A large model's checkpoint is outdated within minutes, so most late joiners need a new one. The
# rate limit on such writes allows one in this interval, and a longer burst.
PEER_CHECKPOINT_INTERVAL_S_MAX = 900.0
LARGE_CHECKPOINTS_BURST_MAX = 6
# An `Apply` job holds this fraction of an update: a fragment of a fifth, with room to catch up.
APPLY_FRACTION = 1 / 4
# A congestion window regains the size of an update in this many round trips, but grows by at most a
# frame in each.
WINDOW_STEPS_PER_UPDATE = 512
# An answer to a request for missing entries may have one frame per this many batches in an update.
# Ten answers per second then deliver entries faster than authors produce them. An answer must leave
# room in the driver's queue of 256 frames.
BATCHES_PER_ANSWER_FRAME = 8
ANSWER_FRAMES_MAX = 128
UPDATES_IN_FLIGHT = 4  # Queues and bursts hold at least this many updates.
# Missing updates above which a node fetches a checkpoint instead. They cost several checkpoints,
# but a checkpoint would discard work of this node.
SPARSE_CATCH_UP_MAX = 256
# The intervals between hashes of the sum grow with models larger than this. A hash of this many
# parameters takes 0.2 s on a CPU with SHA extensions, which is 0.3% of the default interval.
FINGERPRINT_PARAMETERS = 60_000_000


def entry_code(name: str) -> EntryCode:
    """Return the code with this name, or raise `ValueError`."""
    return SparseCode.named(name) if name.startswith(PREFIX) else code_named(name)


def adapt_limits(code: EntryCode, limits: Limits) -> Limits:
    """Adapt the ledger's limits to a code. The defaults suit the one-byte entries of `scalars`."""
    if not isinstance(code, SparseCode):
        return limits
    checkpoint_bytes = SUM_BYTES * code.parameters
    update_bytes = code.update_bytes
    # Small batches are about two thirds full. Scales may cause them in an update of any size.
    batches = 3 * update_bytes // (2 * SMALL_BATCH_BYTES)
    in_flight = UPDATES_IN_FLIGHT * batches
    fingerprint_factor = max(1.0, code.parameters / FINGERPRINT_PARAMETERS)
    lean_bytes = int(LEAN_LEDGER_CHECKPOINTS * checkpoint_bytes)
    apply_bytes = math.ceil(APPLY_FRACTION * code.slices) * code.entry_bytes
    window_step = min(limits.frame_bytes_max, update_bytes // WINDOW_STEPS_PER_UPDATE)
    answer_frames = min(ANSWER_FRAMES_MAX, batches // BATCHES_PER_ANSWER_FRAME)
    write_bytes_per_s = checkpoint_bytes / PEER_CHECKPOINT_INTERVAL_S_MAX
    if write_bytes_per_s > limits.checkpoint_bytes_per_s_max:
        limits = replace(
            limits,
            checkpoint_bytes_per_s_max=write_bytes_per_s,
            checkpoints_burst_max=max(limits.checkpoints_burst_max, LARGE_CHECKPOINTS_BURST_MAX),
        )
    return replace(
        limits,
        ledger_lean_bytes_max=max(limits.ledger_lean_bytes_max, lean_bytes),
        apply_bytes_max=max(limits.apply_bytes_max, apply_bytes),
        window_step_bytes=max(limits.window_step_bytes, window_step),
        answer_frames_max=max(limits.answer_frames_max, answer_frames),
        fingerprint_s=fingerprint_factor * limits.fingerprint_s,
        fingerprint_paused_s=fingerprint_factor * limits.fingerprint_paused_s,
        batch_entries_max=code.batch_entries,
        ledger_bytes_max=max(limits.ledger_bytes_max, LEDGER_CHECKPOINTS * checkpoint_bytes),
        early_bytes_max=max(limits.early_bytes_max, in_flight * SMALL_BATCH_BYTES),
        waiting_batches_max=max(limits.waiting_batches_max, in_flight),
        pushes_per_s_max=max(limits.pushes_per_s_max, batches),
        pushes_burst_max=max(limits.pushes_burst_max, in_flight),
        entries_per_s_max=SPARSE_PER_S_MAX * code.slices,
        entries_burst_max=SPARSE_BURST_MAX * code.slices,
        lag_entries_max=min(limits.lag_entries_max, SPARSE_LAG_MAX) * code.slices,
        catch_up_entries_max=min(limits.catch_up_entries_max, SPARSE_CATCH_UP_MAX) * code.slices,
    )


@dataclass(frozen=True, slots=True)
class ScalarsSettings:
    """Settings of `scalars` mode.

    Attributes:
        code: Name of the entries' encoding; see `spsa.codes`. It is the same on all nodes.
        local_steps: Gradients computed in a row before peers' entries are applied.
        cycle_s: Minimum time between the starts of two rounds.
        batch_entries: Entries per signature. With 256, the signature adds a quarter of a byte each.
        batch_wait_s: Maximum time that an entry waits for its batch to fill.
    """

    mode: ClassVar[str] = "scalars"
    trains_without_entries: ClassVar[bool] = False  # Every step is an entry.
    is_loop: ClassVar[bool] = False
    on_data_change: ClassVar[str] = "ask"  # No round is ever dropped.
    # No local model could preserve dropped entries, so histories are merged whenever possible.
    merge_entries_max: ClassVar[float] = math.inf
    weight_unit: ClassVar[int] = 256  # Members must agree on it, but may have other rounds.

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

    @property
    def entries_per_round(self) -> int:
        """Entries per round: one for each gradient."""
        return self.local_steps

    def estimate_steps(self, entries: int) -> int:
        """Return the number of local steps that an author took to produce `entries` entries."""
        return entries

    def ends_update(self, batch: SignedBatch) -> bool:
        """Return True if a batch holds the last entry of an update."""
        return True


@dataclass(frozen=True, slots=True)
class SparseSettings:
    """Settings of `sparse` mode.

    Attributes:
        code: Name of the `SparseCode`, which includes the model's number of parameters.
        cycle_s: Minimum time between the starts of two rounds.
        is_loop: True if a training loop takes the steps. It gets `TermsChanged` in place of jobs.
        on_data_change: With "accept", dropping many rounds in a row counts as an `AcceptChange`.
        known_members: The size of a swarm that has no roster, if it is known, as in a simulation.
        refit: False if this member sends no sums for a refit, as without `check_labels`.
    """

    mode: ClassVar[str] = "sparse"
    trains_without_entries: ClassVar[bool] = True  # The next update includes all steps.
    batch_entries: ClassVar[int] = BATCH_ENTRIES_MAX  # `SparseCode.batch_entries` may be lower.
    batch_wait_s: ClassVar[float] = 0.0

    code: str = "sparse-1000"
    cycle_s: float = 0.0
    is_loop: bool = False
    on_data_change: str = "ask"
    known_members: int = 0
    refit: bool = True
    check_labels: bool = True

    @property
    def entries_per_round(self) -> int:
        """Entries per round: one for each slice of the model."""
        return SparseCode.named(self.code).slices

    @property
    def merge_entries_max(self) -> float:
        """Entries per author up to which work that was done apart is added up."""
        return MERGE_ROUNDS_MAX * self.entries_per_round

    @property
    def weight_unit(self) -> int:
        """The entries of further authors that double the weight of a history."""
        return WEIGHT_UNIT_ROUNDS * self.entries_per_round

    def ends_update(self, batch: SignedBatch) -> bool:
        """Return True if a batch holds the last entry of an update."""
        return batch.end // self.entries_per_round > batch.first // self.entries_per_round

    def estimate_steps(self, entries: int) -> int:
        """Estimate the number of local steps that an author took to produce `entries` entries."""
        return steps_behind(SparseCode.named(self.code), entries)


LedgerSettings = ScalarsSettings | SparseSettings
