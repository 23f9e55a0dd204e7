"""A read-only view of a node's ledger, which is also `NodeStatus.ledger`."""

from dataclasses import dataclass
from enum import StrEnum

from p2pnode.protocols.aggregation.status import AggregationStatus
from p2pnode.protocols.api.refit import RefitStatus


@dataclass(frozen=True, slots=True, kw_only=True)
class Forecast:
    """For the whole plan. A time is 0 until it has been measured.

    Attributes:
        steps_s: The time that this member's steps take.
        sending_s: The time that its uplink needs for the fewest updates that the plan allows.
    """

    steps_s: float = 0.0
    sending_s: float = 0.0


class HoldReason(StrEnum):
    """Why a node is not publishing. Each value is an explanation for the user.

    Attributes:
        CATCHING_UP: The node lacks many of its peers' entries.
        SLOW_LINKS: Its links have not carried its earlier entries yet.
        OUTAGE: Its last link has just broken.
    """

    CATCHING_UP = "it is fetching many missing entries from other nodes first"
    SLOW_LINKS = "the bandwidth is saturated; the next entry contains all steps since the last"
    OUTAGE = "it waits a while for a broken link; the next update contains all steps since the last"


@dataclass(frozen=True, slots=True, kw_only=True)
class Conflict:
    """A peer whose history cannot be merged with this node's."""

    peer_id: str  # The peer's id.
    since_s: float  # Time since the conflict was detected.
    detected_at: float = 0.0  # That moment on the node's monotonic clock.


@dataclass(frozen=True, slots=True, kw_only=True)
class Lag:
    """A node has fallen behind its peers' updates, and has not caught up since.

    Attributes:
        since_s: Time since it fell behind.
        needed_bytes_per_s: The traffic of the swarm's updates in that time. A slower link never
            catches up.
    """

    since_s: float
    needed_bytes_per_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class DepartureStatus:
    """A node's progress since its training loop has finished.

    Attributes:
        is_published: True once the last round is over.
        is_delivered: True if all connected peers have acknowledged this node's entries.
    """

    is_published: bool
    is_delivered: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class LedgerStatus:
    """The state of a ledger and of the sum of its entries. Digests are in hex.

    Attributes:
        ledger: Digest of all valid, signed entries.
        entries: Number of valid entries, including compacted entries.
        memory_bytes: Estimated memory use of the ledger.
        authors: Number of authors.
        own_steps: This node's entries from all its starts, including unpublished entries.
        updates: Estimated number of local steps behind the other authors' entries.
        unpublished: This node's entries that are not signed yet.
        pending: Entries that are not in the sum yet.
        applying: Entries that the trainer is adding to the sum now.
        missing: Entries that peers report and this node lacks.
        state_digest: The last hash of the sum, or empty if there is none yet.
        state_at: The ledger's digest at the time of that hash.
        rounds: Number of completed rounds of training.
        interval_s: The time between two updates that the members' links and data caps require.
        planned_bytes: The least that this node sends and receives for the rest of its plan.
        forecast: How long its steps and its traffic take in a planned run.
        held_back: Why this node is not publishing, or None.
        paused: True if the node publishes nothing: it is paused, stopped by its loop, or idle
            like its peers.
        settled: True if nothing is pending, unpublished or missing, and `state_digest` is current.
        caught_up: True once the sum holds what the first peers had when they connected.
        diverged: How often a peer reported a different sum for the same ledger.
        compacted_entries: Number of entries that are in the sum but no longer in memory.
        compactions: Number of compactions since the start.
        participants: Number of members that have published recently, including this node. With
            `aggregation`, those that contribute.
        publishers: The authors whose updates are arriving now.
        aggregation: None unless the members' updates are added up in the network.
        refit: None in `scalars` mode.
        conflicts: Peers whose history cannot be merged with this node's. One side will adopt the
            other's checkpoint.
        adoptions: Number of checkpoints that have been adopted since the start.
        on_probation: The sources of an adopted checkpoint that has not passed its probation yet.
        distrusted: Peers whose checkpoints are currently refused, because their last one was bad.
        keeps_model: True if this node serves an earlier model, because the shared model is worse on
            its data. See also `on_probation`.
        unrepaired_s: For how long the shared model has been worse without any training here.
        received_entries: New entries from peers: the denominator of bytes per gradient.
        batches: Number of new batches, received or produced.
        copies: Number of batches that were pushed to this node a second time.
        departure: None until a training loop finishes.
        lag: None while this node keeps up, and in `scalars` mode.
    """

    ledger: str = ""
    entries: int = 0
    memory_bytes: int = 0
    authors: int = 0
    own_steps: int = 0
    updates: int = 0
    unpublished: int = 0
    pending: int = 0
    applying: int = 0
    missing: int = 0
    state_digest: str = ""
    state_at: str = ""
    rounds: int = 0
    interval_s: float = 0.0
    planned_bytes: int = 0
    forecast: Forecast = Forecast()
    held_back: HoldReason | None = None
    paused: bool = False
    settled: bool = False
    caught_up: bool = False
    diverged: int = 0
    compacted_entries: int = 0
    compactions: int = 0
    participants: int = 0
    publishers: tuple[str, ...] = ()
    aggregation: AggregationStatus | None = None
    refit: RefitStatus | None = None
    conflicts: tuple[Conflict, ...] = ()
    adoptions: int = 0
    on_probation: tuple[str, ...] = ()
    distrusted: tuple[str, ...] = ()
    keeps_model: bool = False
    unrepaired_s: float = 0.0
    received_entries: int = 0
    batches: int = 0
    copies: int = 0
    departure: DepartureStatus | None = None
    lag: Lag | None = None
