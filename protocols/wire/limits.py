"""Every bound of the protocols, in one place, with its unit in the name and its reason beside it.

Times are seconds, sizes are bytes. "guess": no better value has been measured yet.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TypeVar

K = TypeVar("K")
V = TypeVar("V")


def remember(table: dict[K, V], key: K, value: V, most: int) -> None:
    """Set `key` in a bounded table, as its newest row.

    A table of more than `most` rows forgets its oldest.
    """
    table.pop(key, None)
    table[key] = value
    if len(table) > most:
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
    # A multiaddr with a DNS name (253 at most) or a relay; longer ones are useless.
    address_bytes_max: int = 256
    addresses_max: int = 4  # per contact: a node behind NAT has one or two that matter (guess)
    text_bytes_max: int = 200  # reason in a goodbye: one sentence

    # membership; HyParView (Leitão et al. 2007) §4.3 uses 5 / 30 / 6 / 3 for 10,000 nodes
    active_view_max: int = 5  # fan-out 4 plus one; paper
    # Below this we look for more peers (guess: one more than a ring needs).
    active_view_min: int = 3
    passive_view_max: int = 30  # paper
    walk_hops_active: int = 6  # hops a newcomer's introduction travels; paper: ARWL
    walk_hops_passive: int = 3  # where it is kept for later; paper: PRWL
    shuffle_active_max: int = 3  # contacts from each view in a shuffle; paper: ka, kp
    shuffle_passive_max: int = 4
    # Introductions forwarded, in all: strangers must not make us flood our peers (guess).
    walks_per_s_max: float = 20.0
    walks_burst_max: float = 100.0  # a fifth of what a peer accepts at once
    shuffle_s: float = 10.0  # paper leaves it open; a few hundred bytes each time
    # A view with enough peers looks for more at most this often: in a full swarm few have room
    # (guess).
    fill_s_max: float = 10.0
    # A full view gives one place to a random contact this often, to keep cliques from forming
    # (guess).
    swap_s: float = 30.0
    # A peer's next shuffle is ignored if it comes sooner: one of 6 bytes may cause 8 KiB (guess).
    shuffle_gap_s: float = 2.5
    # A link silent for so long is pinged (memberlist LAN: 1 s, WAN: 5 s).
    ping_interval_s: float = 5.0
    # The timeout of a ping, times our own health score, follows from the peer's earlier answers: 5
    # s until there are some (memberlist WAN: 3 s), at least a second (RFC 6298 §2.4), at most as
    # long as a training machine may stall.
    ping_timeout_s: float = 5.0
    ping_timeout_s_min: float = 1.0
    ping_timeout_s_max: float = 20.0
    ping_retries_max: int = 2  # unanswered probes in a row until a peer is suspected (guess)
    # Time that it then has to refute, times our health score, until it counts as dead.
    suspect_s: float = 10.0
    # A new link whose round trip isn't known is pinged after so long, silent or not (guess).
    measure_s: float = 1.0
    health_score_max: int = 8  # Lifeguard §IV: awareness multiplier's upper bound S
    late_tick_s: float = 1.0  # a timer this late means that we are slow, not our peers (guess)
    # A link without a hello by then is closed (libp2p DoS guide: one deadline per phase).
    hello_s_max: float = 10.0
    frames_per_s_max: float = 100.0  # control frames from one link; honest ones send a few
    frames_burst_max: float = 500.0  # accepted at once, after a quiet time
    # Links up at once, members or not: a bound on state per peer; the last few only for those we
    # dial.
    links_max: int = 32
    # Dials in flight, of which several may take 20 s, to addresses that are dead (measured, against
    # 4).
    dials_max: int = 8
    # For a hello and the answer to a neighbor request; then another contact is dialed beside it
    # (guess).
    ask_s: float = 1.0
    redial_s_min: float = 1.0  # backoff for an address that failed, doubled each time, with jitter
    redial_s_max: float = 60.0  # a contact is tried at least this often
    redial_alone_s_max: float = 5.0  # and this often while there is no active peer at all
    refused_s: float = 300.0  # a peer of another swarm or schema isn't dialed again for so long
    # Former active peers out of reach, kept apart: they reconnect the halves after a partition.
    lost_max: int = 32
    lost_s_max: float = 604_800.0  # and forgotten after a week, as authors are (`gone_s_max`)
    # One of them, or a seed, is dialed so often though the view is full: a shuffle interval.
    reach_s: float = 10.0
    contacts_known_max: int = 256  # remembered backoffs, refusals: a table that strangers can grow

    # scoring
    penalty_graylist: float = 100.0  # points at which a peer is hung up on and not let in again
    # Honest but broken peers recover (gossipsub decays over minutes).
    penalty_half_life_s: float = 300.0
    # Peers remembered after a disconnect; those with the fewest points are forgotten first.
    scores_max: int = 1024

    # membership records
    roster_max: int = 1024  # admission records: 250 bytes each (guess)
    bans_max: int = 256  # those of earlier members are dropped first (guess)

    # presence: records of members about themselves
    # Members whose records are kept, 300 bytes each; a graph of more is unreadable.
    members_max: int = 256
    # For each member known, between two exchanges: 12 members cost 20 to 40 bytes/s (measured).
    presence_s: float = 1.0
    presence_s_min: float = 5.0  # and at least: people see a small swarm change

    # offers and transfers
    model_bytes_max: int = 2 << 30  # one model; the schema determines the true size, this caps it
    offers_max: int = 64  # candidates in all: the newest of each author
    authors_max: int = 4096  # authors whose last merged sequence number is remembered
    age_max: int = 1 << 48  # a claimed age above this is a lie, and would overflow ours
    # Between two of our rounds: with shorter ones, our offers and wants would be a flood to our
    # peers.
    round_s_min: float = 0.05
    # A newcomer's own model may be outweighed so many times, where two peers agree that theirs are
    # much older. No other model is.
    newcomer_ratio_max: float = 16.0
    # A node whose peers have much older models keeps this share of a merge: with a third a node
    # that was off for 80 % of a run still knows some of a class that only it had seen (54 % of it
    # before its first merge, 28 to 54 % after it), with a fifth nothing. From the third round on it
    # has it all again, whatever the share.
    own_share_min: float = 1 / 3
    # An offer waits so long for its fetch, and a model for its merge, or for three of our rounds
    # where these take longer. A fetch may take longer as long as it moves, but then others take its
    # place (guess).
    offer_age_s_max: float = 600.0
    # A model is stale this long after it first left its author, downtime included (guess).
    model_age_s_max: float = 259_200.0
    fetch_s_max: float = 21_600.0  # a fetch in progress, however slow: 170 MB at 64 kbit/s (guess)
    fetches_max: int = 4  # models fetched at once: memory is reserved only for these
    fetch_bytes_max: int = 4 << 30  # and this much in all
    # Partly fetched models that wait for a source; they count in fetch_bytes_max (guess).
    parked_fetches_max: int = 4
    window_chunks: int = 16  # chunks requested at a time: 4 MiB in flight per transfer and source
    # Beside others, a source is asked for no more than it delivers in so long (guess).
    window_s: float = 2.0
    # A source that owes the last chunks for longer is helped by an idle one (guess).
    endgame_s: float = 2.0
    # No chunk for so long: go on without that source. In between, the measured speed of its link
    # counts (`fetch.LinkSpeed`); a link that needs a quarter of the upper bound for a chunk is
    # given longer.
    # A fast peer that trains hard, or whose disk is busy, is silent for a while (guess).
    chunk_gap_s_min: float = 5.0
    # Without a measurement; and after it silence counts as a fault (guess).
    chunk_gap_s_max: float = 60.0
    # A fetched model of so many chunks is offered to others as a source; smaller ones aren't worth
    # it.
    have_chunks_min: int = 8
    # Such models remembered of each peer: as many as it may hold at once (guess).
    haves_max: int = 8
    serve_chunks_max: int = 64  # chunks in one want: 16 MiB
    serve_factor_max: int = 3  # a peer may fetch the same model so many times in a row
    # And then once in this time: a board may start fifty times a day from an old disk (guess).
    serve_again_s: float = 600.0
    serve_readers_max: int = 64  # readers of one model whose requests are counted: twice links_max
    own_models_kept: int = 3  # of our own past models always served: an offer may be answered late
    # An older one stays while chunks are requested this often, or are on their way (guess).
    serve_idle_s_max: float = 15.0
    serve_models_max: int = 12  # served at once, however slow their readers: a bound on disk
    # Fetches given up, or sources that are silent, whose last chunks may still come.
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
    # Messages to the aggregator are repeated so often, while a round lasts (guess).
    again_s: float = 5.0
    # A resting node without news of a round for so long begins one (guess).
    rest_silence_s: float = 30.0

    # ledger mode: the ledger
    # Signed together: four bytes each at most, so that a proof of two batches fits into a frame.
    batch_entries_max: int = 1024
    # Authors whose entries are kept: a bound on what strangers' keys can grow (guess).
    ledger_authors_max: int = 4096
    # Of batches above the checkpoint; at that, a node takes and measures no more (years of one's).
    ledger_bytes_max: int = 64 << 20
    # Of batches that came before their predecessor: 50 of the largest (guess).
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
    # Authors in one request: others are requested from other peers meanwhile (guess).
    ask_items_max: int = 64
    # Frames of batches in answer to one request: 190 KB; a driver queues 256.
    answer_frames_max: int = 16
    # Without a frame of the answer; doubled twice at most, when one stays away (guess).
    ask_patience_s: float = 1.0
    asks_per_s_max: float = 20.0  # answered on one link; we send half as many at most
    asks_burst_max: float = 40.0
    # Frames of new entries to one peer, under half of frames_per_s_max; it requests the rest.
    pushes_per_s_max: float = 40.0
    pushes_burst_max: float = 200.0
    # New batches that wait for the line to one peer; it requests the rest (guess).
    waiting_batches_max: int = 1024
    # A node that lacks more than this fetches them before it probes (guess: a few rounds of a
    # swarm).
    lag_entries_max: int = 4096
    lag_s_max: float = 60.0  # but not for longer (guess)
    # After a start, wait this long for a peer's ledger: twice the time to replace a link (guess).
    startup_grace_s: float = 10.0
    company_s: float = 60.0  # an author silent for longer doesn't keep others from hurrying (guess)
    # The sum is hashed so often: a pass over it, so far below a thousandth of the time.
    fingerprint_s: float = 60.0
    # And so often at most while nothing is measured, so that people see nodes agree.
    fingerprint_paused_s: float = 1.0

    # ledger mode: compaction and checkpoints
    # Entries above the checkpoint that justify a new one: about the most that a newcomer has to
    # apply.
    compaction_entries_min: int = 1 << 16
    # An author silent for longer doesn't hold compaction back, and returns by checkpoint (guess).
    away_s_max: float = 3600.0
    # Compaction takes more than half of the authors heard of within this time: a week (guess).
    gone_s_max: float = 604_800.0
    compaction_s_min: float = 60.0  # between two compactions, however many entries come (guess)
    # Between two stable vectors sent to one peer; one unchanged for two of them counts (guess).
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
        if (
            1 + self.shuffle_active_max + self.shuffle_passive_max
        ) * contact_bytes > self.frame_bytes_max:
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
