"""Every bound of the protocols, with its unit in the name and its reason beside it.

Times are in seconds, and sizes in bytes.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TypeVar

K = TypeVar("K")
V = TypeVar("V")


def remember(table: dict[K, V], key: K, value: V, size_max: int) -> None:
    """Insert `key` as the newest row of a bounded table, evicting the oldest if necessary."""
    table.pop(key, None)
    table[key] = value
    if len(table) > size_max:
        del table[next(iter(table))]


@dataclass(frozen=True, slots=True)
class Limits:
    """Bounds on everything that a core keeps, accepts or waits for.

    Presets below; override with `dataclasses.replace`.
    """

    # wire
    # Control frames. The largest honest one (8 contacts of 4 longest addresses) has 8,600 bytes.
    # Decoding takes up to 80 bytes for each byte, nested arrays, and must stay under 4 × the frame
    # + 1 MiB.
    frame_bytes_max: int = 12 * 1024
    address_bytes_max: int = 256  # Fits a multiaddr with a DNS name (at most 253 bytes) or a relay.
    addresses_max: int = 4  # Per contact. A node behind NAT has one or two useful ones.
    text_bytes_max: int = 200  # The reason in a `Bye`: one sentence.

    # membership; HyParView (Leitão et al. 2007) §4.3 uses 5 / 30 / 6 / 3 for 10,000 nodes
    active_view_max: int = 5  # fan-out 4 plus one; paper
    active_view_min: int = 3  # Below this, a node looks for peers at once. Not tuned.
    passive_view_max: int = 30
    walk_hops_active: int = 6  # Length of a newcomer's random walk (ARWL in the paper).
    walk_hops_passive: int = 3  # The hop at which it enters a passive view (PRWL).
    shuffle_active_max: int = 3  # Contacts from each view in a shuffle (ka and kp).
    shuffle_passive_max: int = 4
    # Forwarded introductions, so that strangers can't make us flood peers. Not tuned.
    walks_per_s_max: float = 20.0
    walks_burst_max: float = 100.0  # a fifth of what a peer accepts at once
    shuffle_s: float = 10.0  # paper leaves it open; a few hundred bytes each time
    # Longest backoff for slots above the minimum; in a full swarm, few peers have room. Not tuned.
    fill_s_max: float = 10.0
    # A full view swaps in a random contact this often, to break up cliques. Not tuned.
    swap_s: float = 30.0
    # Shuffles that come sooner are ignored: 6 bytes can cause a reply of 8 KiB. Not tuned.
    shuffle_gap_s: float = 2.5
    ping_interval_s: float = 5.0  # Silence before a ping (memberlist: 1 s on a LAN, 5 s on a WAN).
    # The timeout of a ping, times our own health score, follows from the peer's earlier answers: 5
    # s until there are some (memberlist WAN: 3 s), at least a second (RFC 6298 §2.4), at most as
    # long as a training machine may stall.
    ping_timeout_s: float = 5.0
    ping_timeout_s_min: float = 1.0
    ping_timeout_s_max: float = 20.0
    ping_retries_max: int = 2  # Unanswered pings before a peer is suspected. Not tuned.
    # Further silence, times our health score, before it is considered dead.
    suspect_s: float = 10.0
    # A new link is pinged after this long, to measure its round trip. Not tuned.
    measure_s: float = 1.0
    health_score_max: int = 8  # Lifeguard §IV: awareness multiplier's upper bound S
    late_tick_s: float = 1.0  # a timer this late means that we are slow, not our peers. Not tuned.
    # A link without a hello by then is closed (libp2p DoS guide: one deadline per phase).
    hello_s_max: float = 10.0
    frames_per_s_max: float = 100.0  # control frames from one link; honest ones send a few
    frames_burst_max: float = 500.0  # accepted at once, after a quiet time
    links_max: int = 32  # Bounds per-peer state. The last few slots are reserved for our own dials.
    # Concurrent dials. One to a dead address can take 20 s (measured against 4).
    dials_max: int = 8
    # Wait for a hello and a neighbor reply before dialing another contact too. Not tuned.
    ask_s: float = 1.0
    redial_s_min: float = 1.0  # backoff for an address that failed, doubled each time, with jitter
    redial_s_max: float = 60.0  # a contact is tried at least this often
    redial_alone_s_max: float = 5.0  # and this often while there is no active peer at all
    refused_s: float = 300.0  # Backoff for a peer of another swarm or schema.
    lost_max: int = 32  # Unreachable former peers, kept to reconnect after a partition.
    lost_s_max: float = 604_800.0  # and forgotten after a week, as authors are (`gone_s_max`)
    reach_s: float = 10.0  # A full view redials a lost peer or a seed this often.
    contacts_known_max: int = 256  # remembered backoffs, refusals: a table that strangers can grow

    # scoring
    penalty_graylist: float = 100.0  # Points at which a peer is disconnected and kept out.
    # Honest but broken peers recover (gossipsub decays over minutes).
    penalty_half_life_s: float = 300.0
    # Peers remembered after a disconnect; those with the fewest points are forgotten first.
    scores_max: int = 1024

    # membership records
    roster_max: int = 1024  # admission records: 250 bytes each. Not tuned.
    bans_max: int = 256  # those of earlier members are dropped first. Not tuned.

    # presence: records of members about themselves
    # Members whose records are kept, 300 bytes each; a graph of more is unreadable.
    members_max: int = 256
    # Time between exchanges, per known member. 12 members cost 20 to 40 bytes/s (measured).
    presence_s: float = 1.0
    presence_s_min: float = 5.0  # The minimum, so that a small swarm's status stays current.

    # offers and transfers
    model_bytes_max: int = 2 << 30  # one model; the schema determines the true size, this caps it
    offers_max: int = 64  # Offers that wait for a fetch: the newest of each author.
    authors_max: int = 4096  # authors whose last merged sequence number is remembered
    age_max: int = 1 << 48  # A higher claimed age is false, and could overflow ours.
    # With shorter rounds, our offers and requests would exceed peers' rate limits.
    round_s_min: float = 0.05
    # How far a much older model may outweigh a newcomer's, if two peers confirm the age.
    newcomer_ratio_max: float = 16.0
    # Minimum share of the local model when peers' models are much older. With a third, a node that
    # was offline for 80% of a run keeps 28 to 54% accuracy (from 54%) on a class that only it had
    # seen; with a fifth, it keeps none. It recovers by the third round either way.
    own_share_min: float = 1 / 3
    # How long an offer waits for its fetch, and a model for its merge, unless three rounds take
    # longer. A fetch that takes longer yields its slot to others. Not tuned.
    offer_age_s_max: float = 600.0
    # A model is stale this long after it first left its author, downtime included. Not tuned.
    model_age_s_max: float = 259_200.0
    # A fetch in progress, however slow: 170 MB at 64 kbit/s. Not tuned.
    fetch_s_max: float = 21_600.0
    fetches_max: int = 4  # models fetched at once: memory is reserved only for these
    fetch_bytes_max: int = 4 << 30  # and this much in all
    # Partly fetched models that wait for a source; they count in fetch_bytes_max. Not tuned.
    parked_fetches_max: int = 4
    window_chunks: int = 16  # chunks requested at a time: 4 MiB in flight per transfer and source
    # With several sources, each is asked for what it delivers in this time. Not tuned.
    window_s: float = 2.0
    # After this delay, an idle source helps with the last chunks. Not tuned.
    endgame_s: float = 2.0
    # Bounds on the timeout for a chunk (see `LinkSpeed`). Even a fast peer is silent for a while
    # when it trains or its disk is busy. Not tuned.
    chunk_gap_s_min: float = 5.0
    # The timeout without a measurement. Longer silence is penalized. Not tuned.
    chunk_gap_s_max: float = 60.0
    have_chunks_min: int = 8  # Smaller fetched models are not worth announcing with `Have`.
    haves_max: int = 8  # Announced models remembered per peer. Not tuned.
    serve_chunks_max: int = 64  # chunks in one want: 16 MiB
    serve_factor_max: int = 3  # How many times in a row a peer may fetch the same model.
    # That quota refills by one fetch in this time: a device may restart 50 times a day.
    serve_again_s: float = 600.0
    serve_readers_max: int = 64  # readers of one model whose requests are counted: twice links_max
    # Past local models that are always served, since requests may be late.
    own_models_kept: int = 3
    # An older model stays while it is requested this often. Not tuned.
    serve_idle_s_max: float = 15.0
    serve_models_max: int = 12  # served at once, however slow their readers: a bound on disk
    # Abandoned fetches and silent sources whose last chunks may still arrive.
    late_fetches_max: int = 256
    models_ready_max: int = 8  # fetched and waiting for the next merge

    # MoDeST
    trainers_max: int = 64  # in one round, as far as a node counts them: six times the usual sample
    # Models on their way through a node: the usual sample, twice (guess); more where more train.
    cached_models_max: int = 24
    # An aggregator sends a sign of life so often, to all participants of the round.
    beat_s: float = 0.5
    silence_s: float = 1.5  # and is dead without any for so long: three of them
    # A called trainer answers within this time, or twice what the last answer took ….
    answer_s: float = 1.0
    answer_s_max: float = 20.0  # … and this at most
    # Messages to the aggregator are repeated so often, while a round lasts. Not tuned.
    again_s: float = 5.0
    # A resting node without news of a round for so long begins one. Not tuned.
    rest_silence_s: float = 30.0

    # ledger mode: the ledger
    # Signed together: four bytes each at most, so that a proof of two batches fits into a frame.
    batch_entries_max: int = 1024
    # Authors whose entries are kept: a bound on what strangers' keys can grow. Not tuned.
    ledger_authors_max: int = 4096
    # Of batches above the checkpoint; at that, a node takes and measures no more (years of one's).
    ledger_bytes_max: int = 64 << 20
    # Of batches that came before their predecessor: 50 of the largest. Not tuned.
    early_bytes_max: int = 1 << 18
    # Of one author: a small model probes a few hundred times a second.
    entries_per_s_max: float = 1000.0
    # And so many at once, after a long absence (guess: weeks at one a second).
    entries_burst_max: float = 1 << 20

    # ledger mode: broadcast
    # Between two summaries to one peer, when the ledger has changed and entries pay for it.
    summary_s: float = 10.0
    # Between two in any case, and between two version vectors, when digests differ.
    vector_s: float = 30.0
    # Of the bytes of entries on a link: the share that either may cost beyond that.
    vector_share: float = 0.125
    # Authors in one request: others are requested from other peers meanwhile. Not tuned.
    ask_items_max: int = 64
    # Frames of batches in answer to one request: 190 KB; a driver queues 256.
    answer_frames_max: int = 16
    # Without a frame of the answer; doubled twice at most, when one stays away. Not tuned.
    ask_patience_s: float = 1.0
    asks_per_s_max: float = 20.0  # answered on one link; we send half as many at most
    asks_burst_max: float = 40.0
    # Frames of new entries to one peer, under half of frames_per_s_max; it requests the rest.
    pushes_per_s_max: float = 40.0
    pushes_burst_max: float = 200.0
    # New batches that wait for the line to one peer; it requests the rest. Not tuned.
    waiting_batches_max: int = 1024
    # A node that lacks more than this fetches them before it probes (guess: a few rounds of a
    # swarm).
    lag_entries_max: int = 4096
    lag_s_max: float = 60.0  # but not for longer. Not tuned.
    # After a start, wait this long for a peer's ledger: twice the time to replace a link. Not
    # tuned.
    startup_grace_s: float = 10.0
    # An author silent for longer doesn't keep others from hurrying. Not tuned.
    company_s: float = 60.0
    # The sum is hashed so often: a pass over it, so far below a thousandth of the time.
    fingerprint_s: float = 60.0
    # And so often at most while nothing is measured, so that people see nodes agree.
    fingerprint_paused_s: float = 1.0

    # ledger mode: compaction and checkpoints
    # Entries above the checkpoint that justify a new one: about the most that a newcomer has to
    # apply.
    compaction_entries_min: int = 1 << 16
    # An author silent for longer doesn't hold compaction back, and returns by checkpoint. Not
    # tuned.
    away_s_max: float = 3600.0
    # Compaction takes more than half of the authors heard of within this time: a week. Not tuned.
    gone_s_max: float = 604_800.0
    compaction_s_min: float = 60.0  # between two compactions, however many entries come. Not tuned.
    # Between two stable vectors sent to one peer; one unchanged for two of them counts. Not tuned.
    stable_vector_s: float = 5.0
    stable_vector_positions_max: int = 136  # authors in a stable vector: those with most to compact
    # Contributors to a stable vector; more authors than that can't agree on a checkpoint.
    stable_vector_contributors_max: int = 320
    # For offers of checkpoints, before the one that most peers have is taken.
    checkpoint_offer_wait_s: float = 5.0
    # For fetching one: as long as a model may take (`fetch_s_max`).
    checkpoint_fetch_s_max: float = 21_600.0
    # Until an adoption is tried again that our disk had no room for (guess: a person makes room).
    checkpoint_retry_s: float = 60.0

    def __post_init__(self) -> None:
        for name in self.__match_args__:
            if getattr(self, name) <= 0:
                raise ValueError(f"limit {name} must be above zero")
        if self.active_view_min > self.active_view_max:
            raise ValueError("active_view_min is above active_view_max")
        if self.links_max <= self.active_view_max:
            raise ValueError("links_max must be above active_view_max, or no new peer can connect")
        if self.own_models_kept > self.serve_models_max:
            raise ValueError("own_models_kept is above serve_models_max")
        if self.window_chunks > self.serve_chunks_max:
            raise ValueError(
                "window_chunks is above serve_chunks_max: peers would refuse to serve us"
            )
        contact_bytes = 40 + self.addresses_max * (self.address_bytes_max + 3)
        shuffle_contacts = 1 + self.shuffle_active_max + self.shuffle_passive_max
        if shuffle_contacts * contact_bytes > self.frame_bytes_max:
            raise ValueError("a full shuffle does not fit into frame_bytes_max")
        if 2 * (4 * self.batch_entries_max + 110) > self.frame_bytes_max:
            raise ValueError(
                "a proof of two batches of batch_entries_max does not fit into frame_bytes_max"
            )
        if (
            42 * self.stable_vector_positions_max + 20 * self.stable_vector_contributors_max + 16
            > self.frame_bytes_max
        ):
            raise ValueError("a full stable vector does not fit into frame_bytes_max")


LAPTOP = Limits()

# A small board on a thin link: fewer peers, one transfer at a time.
EDGE = replace(
    LAPTOP,
    active_view_max=3,
    active_view_min=2,
    links_max=8,
    fetches_max=1,
    parked_fetches_max=1,
    models_ready_max=2,
    model_bytes_max=64 << 20,
    fetch_bytes_max=128 << 20,
    window_chunks=4,
    serve_models_max=4,
    ledger_bytes_max=16 << 20,
)
