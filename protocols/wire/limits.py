"""Limits on the memory, traffic and waiting time of the protocols.

Times are in seconds, and sizes in bytes. A rate limit is a pair of `*_per_s_max` and `*_burst_max`,
which configure a token bucket.
"""

from dataclasses import dataclass, replace


def remember[K, V](table: dict[K, V], key: K, value: V, size_max: int) -> None:
    """Insert `key` as the newest row of a bounded table, evicting the oldest if necessary."""
    table.pop(key, None)
    table[key] = value
    if len(table) > size_max:
        del table[next(iter(table))]


STEPS_MAX = 1 << 40  # Of a member in a planned run.
PATIENCE_S = 300.0  # The default wait for a failed member: long enough to reboot a machine.
NEIGHBORS_MAX = 16  # Active peers that a message can list.
ADDRESSES_MAX = 4  # Per contact. A node behind NAT has one or two useful ones.
TEXT_BYTES_MAX = 200  # The reason in a `Bye`: one sentence.
SHUFFLE_ACTIVE_MAX = 3  # Contacts from the active view in a shuffle (ka in HyParView).
SERVE_CHUNKS_MAX = 64  # Chunks per request: 16 MiB.
# Past local models that are always served, since requests may be late.
OWN_MODELS_KEPT = 3

# For a message that `MAY_BE_LARGE`, such as two batches of a large model.
LARGE_FRAME_BYTES_MAX = 128 * 1024


@dataclass(frozen=True, slots=True)
class Limits:
    """Bounds on everything that a core stores, accepts or waits for.

    Use the presets `LAPTOP` and `EDGE`, and override values with `dataclasses.replace`. A limit
    that is the same in all presets, scenarios and tests is a constant beside its code instead.
    """

    # Wire format
    # Size of a control frame. The largest honest frame (8 contacts with 4 long addresses each) has
    # 8,600 bytes. Decoding nested arrays takes up to 80 bytes of memory per input byte, and must
    # stay under 4 times the frame size plus 1 MiB.
    frame_bytes_max: int = 12 * 1024
    address_bytes_max: int = 256  # Fits a multiaddr with a DNS name (at most 253 bytes) or a relay.

    # Membership. HyParView (Leitão et al. 2007) §4.3 uses views of 5 and 30 for 10,000 nodes
    active_view_max: int = 5  # A fan-out of 4, plus one, as in the paper.
    active_view_min: int = 3  # Below this, a node looks for peers at once.
    # In a planned run of up to this many members, all are linked, which loads uplinks equally.
    mesh_members_max: int = 10
    shuffle_passive_max: int = 4  # Contacts from the passive view in a shuffle (kp).
    shuffle_s: float = 10.0  # Not specified in the paper. A shuffle costs a few hundred bytes.
    # A full view swaps in a random contact this often, to break up cliques.
    swap_s: float = 30.0
    ping_interval_s: float = 5.0  # Silence before a ping (memberlist: 1 s on a LAN, 5 s on a WAN).
    # Control frames per link. Honest peers send a few, or most of this while epochs are very short.
    frames_per_s_max: float = 200.0
    frames_burst_max: float = 500.0  # Frames accepted at once after an idle period.
    links_max: int = 32  # Bounds per-peer state. The last few slots are reserved for our own dials.
    # Concurrent dials. Dialing a dead address can take 20 s (measured against a limit of 4).
    dials_max: int = 8
    redial_s_min: float = 1.0  # Initial backoff after a failed dial. It doubles, with jitter.
    redial_s_max: float = 60.0  # Longest backoff.
    redial_alone_s_max: float = 2.0  # Longest backoff while the node has no active peer.
    refused_s: float = 300.0  # Backoff for a peer of another swarm or schema.
    contacts_known_max: int = 256  # Remembered backoffs and refusals. Strangers can add rows.

    # Peer scores
    # Honest but broken peers recover (gossipsub decays over minutes).
    penalty_half_life_s: float = 300.0
    # Peers remembered after a disconnect; those with the fewest points are forgotten first.
    scores_max: int = 1024

    # Membership records
    roster_max: int = 1024  # Members, 400 bytes each.
    bans_max: int = 1024  # Each takes 8 bytes per member.

    # Presence
    # Members whose records are stored, 7 kB at most. A larger graph would be unreadable.
    members_max: int = 256
    # Time between a member's reports, and between regular exchanges, per known record.
    presence_s: float = 1.0

    # Offers and transfers
    # A cap on one model or sum: 10^9 parameters in int64. The schema determines the actual size.
    model_bytes_max: int = 8 << 30
    offers_max: int = 64  # Offers that wait for a fetch: the newest of each author.
    authors_max: int = 4096  # Authors whose last merged sequence number is remembered.
    age_max: int = 1 << 48  # A higher claimed age is false, and could overflow ours.
    # With shorter rounds, our offers and requests would exceed peers' rate limits.
    round_s_min: float = 0.05
    # Minimum share of the local model when peers' models are much older. With a third, a node that
    # was offline for 80% of a run keeps 28 to 54% accuracy (from 54%) on a class that only it had
    # seen; with a fifth, it keeps none. It recovers by the third round either way.
    own_share_min: float = 1 / 3
    # How long an offer waits for its fetch, and a model for its merge, unless three rounds take
    # longer. A slower fetch yields its slot to others.
    offer_age_s_max: float = 600.0
    # A model is stale this long after it first left its author, downtime included.
    model_age_s_max: float = 259_200.0
    # Longest duration of a fetch that still makes progress: 170 MB at 64 kbit/s.
    fetch_s_max: float = 21_600.0
    fetches_max: int = 4  # Concurrent fetches. Memory is reserved only for these.
    fetch_bytes_max: int = 16 << 30  # Total size of all fetches.
    # Partly fetched models that wait for a source; they count in fetch_bytes_max.
    parked_fetches_max: int = 4
    window_chunks: int = 16  # Chunks requested at a time: 4 MiB in flight per transfer and source.
    # With several sources, each is asked for what it delivers in this time.
    window_s: float = 2.0
    # The timeout for a chunk without a measurement. Longer silence is penalized.
    chunk_gap_s_max: float = 60.0
    have_chunks_min: int = 8  # Smaller fetched models are not worth announcing with `Have`.
    serve_factor_max: int = 3  # How many times in a row a peer may fetch the same model.
    serve_models_max: int = 12  # Models served at once, even to slow readers. Bounds disk usage.
    models_ready_max: int = 8  # Fetched models that wait for the next merge.

    # MoDeST
    silence_s: float = 1.5  # An aggregator is considered dead after three missed heartbeats.
    # A sampled trainer must answer within this time, or twice the duration of the last answer.
    answer_s: float = 1.0

    # Ledger
    # Entries per signature. At up to four bytes each, a batch fits into a frame.
    batch_entries_max: int = 1024
    # Logs that are listed, at 80 bytes each in a checkpoint. Each start of a member begins one.
    # Those that have been idle longest are forgotten.
    ledger_logs_max: int = 8192
    # Memory for uncompacted batches. The ledger is compacted each time that a third of it has
    # arrived. `sparse` raises it for large models.
    ledger_bytes_max: int = 8 << 20
    # Replaces `ledger_bytes_max` for compaction, if it is lower and no peer is likely to need older
    # entries. `sparse` raises it for large models.
    ledger_lean_bytes_max: int = 64 << 20
    # How long a peer may need them after its link was lost, or after a conflict.
    full_history_s: float = 600.0
    # Decoded entries in one `Apply` job, which take memory in the training process. `sparse` raises
    # it for large models.
    apply_bytes_max: int = 8 << 20
    # Total size of batches that arrived before their predecessor. `sparse` raises it for large
    # models.
    early_bytes_max: int = 1 << 18
    # Rate limit per author. A small model produces a few hundred entries per second.
    entries_per_s_max: float = 1000.0
    # The burst after a long absence: weeks at one entry per second.
    entries_burst_max: float = 1 << 20

    # Ledger broadcast
    # Interval between summaries to a peer, if the ledger has changed and the traffic allows.
    summary_s: float = 10.0
    # Interval between summaries otherwise, and between version vectors while digests differ.
    vector_s: float = 30.0
    # Frames of batches per response: 190 KB. A driver queues 256 frames.
    answer_frames_max: int = 16
    # Timeout for the next frame of a response. It doubles after a timeout, at most twice.
    ask_patience_s: float = 1.0
    # Frames of new entries pushed to a peer: well under `frames_per_s_max`. The peer requests
    # the rest.
    pushes_per_s_max: float = 40.0
    pushes_burst_max: float = 200.0
    # Growth of a congestion window per round trip, once the link has had a queue. `sparse` raises
    # it for large models.
    window_step_bytes: int = 1 << 9
    # New batches queued for the link to a peer. The peer requests the rest.
    waiting_batches_max: int = 1024
    # A node that lacks more entries than this, a few rounds' worth, catches up before it trains.
    lag_entries_max: int = 4096
    lag_s_max: float = 60.0  # Longest time that catching up may delay training.
    # Longest time that a backlog may delay an update. After it, only slow links do.
    silence_s_max: float = 60.0
    # Wait for a peer's ledger after a start: twice the time to replace a link.
    startup_grace_s: float = 10.0
    # The same after the last link has broken: an outage of a minute, and time to reconnect.
    outage_s_max: float = 75.0
    # Interval between hashes of the sum. Each is one pass over it. It grows with large models.
    fingerprint_s: float = 60.0
    # The shortest such interval while training is paused, so that users can see that nodes agree.
    fingerprint_paused_s: float = 1.0

    # In-network aggregation
    # An open-ended run in `sparse` mode begins it with this many members.
    aggregation_members_min: int = 32

    # Ledger checkpoints
    # A node that lacks more entries than this when it meets a peer fetches a checkpoint instead.
    # `sparse` counts updates instead, and allows fewer.
    catch_up_entries_max: int = 1 << 16
    # How long two histories must conflict before a node gives up its own, and how long it waits for
    # an offer. Meanwhile other peers may deliver what is missing.
    checkpoint_wait_s: float = 4.0
    # Rate limit on checkpoints that are written because a peer asks: 0.1 GB per hour. `sparse`
    # raises it and the burst for large models.
    checkpoint_bytes_per_s_max: float = 30e3
    checkpoints_burst_max: int = 2
    # How long a peer's checkpoints are refused after a bad one; this doubles each time. Also the
    # delay before a failed write is repeated.
    checkpoint_retry_s: float = 60.0

    def __post_init__(self) -> None:
        for name in self.__match_args__:
            if getattr(self, name) <= 0:
                raise ValueError(f"limit {name} must be above zero")
        if self.active_view_min > self.active_view_max:
            raise ValueError("active_view_min is above active_view_max")
        if self.links_max <= self.active_view_max:
            raise ValueError("links_max must be above active_view_max, or no new peer can connect")
        if self.mesh_members_max > NEIGHBORS_MAX:
            raise ValueError(f"mesh_members_max must be at most {NEIGHBORS_MAX}")
        if self.serve_models_max < OWN_MODELS_KEPT:
            raise ValueError(f"serve_models_max must be at least {OWN_MODELS_KEPT}")
        if self.window_chunks > SERVE_CHUNKS_MAX:
            raise ValueError(
                f"window_chunks is above {SERVE_CHUNKS_MAX}: peers would refuse to serve us"
            )
        contact_bytes = 40 + ADDRESSES_MAX * (self.address_bytes_max + 3)
        shuffle_contacts = 1 + SHUFFLE_ACTIVE_MAX + self.shuffle_passive_max
        if shuffle_contacts * contact_bytes > self.frame_bytes_max:
            raise ValueError("a full shuffle does not fit into frame_bytes_max")
        if 4 * self.batch_entries_max + 110 > self.frame_bytes_max:
            raise ValueError("a batch of batch_entries_max does not fit into frame_bytes_max")

    @property
    def peers_max(self) -> int:
        """The number of active peers in a small planned run."""
        return max(self.active_view_max, min(self.mesh_members_max, self.links_max) - 1)

    def is_mesh(self, members: int) -> bool:
        """Return True if a planned run with this many members links all of them."""
        return 0 < members <= self.peers_max + 1


LAPTOP = Limits()
PLANNED_MEMBERS_MAX = LAPTOP.members_max  # Each member needs the progress records of all.

# For a small board with little bandwidth: fewer peers, and one transfer at a time.
EDGE = replace(
    LAPTOP,
    active_view_max=3,
    active_view_min=2,
    mesh_members_max=4,
    redial_alone_s_max=5.0,
    links_max=8,
    fetches_max=1,
    parked_fetches_max=1,
    models_ready_max=2,
    model_bytes_max=64 << 20,
    fetch_bytes_max=128 << 20,
    window_chunks=4,
    serve_models_max=4,
    ledger_bytes_max=4 << 20,
)
