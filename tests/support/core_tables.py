"""The size and limit of every core table that a remote peer can grow (invariant S4)."""

from p2pnode.protocols.aggregation.election import CLAIMS_MAX
from p2pnode.protocols.core.core import Core
from p2pnode.protocols.gossip.mode import GossipMode
from p2pnode.protocols.gossip.model_fetcher import HAVES_MAX
from p2pnode.protocols.ledger.signing import VERIFIED_MAX
from p2pnode.protocols.membership.address_book import LOST_MAX, PASSIVE_VIEW_MAX
from p2pnode.protocols.membership.failure_detector import HEALTH_SCORE_MAX, PING_RETRIES_MAX
from p2pnode.protocols.membership.roster import EARLY_MAX
from p2pnode.protocols.modest.messages import TRAINERS_MAX
from p2pnode.protocols.modest.mode import ModestMode
from p2pnode.protocols.modest.model_cache import CACHED_MODELS_MAX
from p2pnode.protocols.records.store import RecordStore
from p2pnode.protocols.replication.adoption import SOURCES_MAX
from p2pnode.protocols.replication.checkpoint_server import OLD_CHECKPOINTS_MAX
from p2pnode.protocols.replication.messages import ASK_ITEMS_MAX, ROWS_MAX
from p2pnode.protocols.rounds.delivery import FRAGMENTS_TRACKED_MAX
from p2pnode.protocols.rounds.mode import LedgerMode
from p2pnode.protocols.transfer.blob_server import SERVE_READERS_MAX
from p2pnode.protocols.transfer.transfers import LATE_FETCHES_MAX


def tables(core: Core) -> dict[str, tuple[int, int]]:
    """Return the size and limit of each table."""
    limits = core._limits
    members = core._membership
    transfers = core._transfers
    roster = core._roster
    dialer = members.dialer
    fetches = list(transfers.fetching.values())
    parked = list(transfers.parked.values())
    held = (
        limits.fetches_max
        + limits.parked_fetches_max
        + 2 * limits.models_ready_max
        + limits.serve_models_max
        + 2
    )
    per_link = limits.links_max + limits.fetches_max
    return {
        "links": (len(core._links), limits.links_max),
        "absent visitors": (len(core._visits._absent), limits.links_max),
        "active": (len(members.active), limits.peers_max),
        "passive": (len(members.passive), PASSIVE_VIEW_MAX),
        "seeds": (len(members.address_book.seeds), limits.contacts_known_max),
        "unheard": (len(members.address_book._unanswered_seeds), limits.contacts_known_max),
        "lost": (len(members.address_book.lost), LOST_MAX),
        "met": (len(members.address_book._former_peers), limits.contacts_known_max),
        "pressing": (len(members._forced_dials), limits.dials_max),
        "round trips": (len(members.failure_detector.round_trips), limits.contacts_known_max),
        "pings": (
            max((len(link.ping.pending) for link in core._links.values()), default=0),
            PING_RETRIES_MAX + 1,
        ),
        "in flight": (len(dialer.in_flight), limits.dials_max),
        "waits": (len(dialer._waits), limits.contacts_known_max),
        "scores": (len(core._scores._points), limits.scores_max),
        "faults": (len(core._faults), 65),
        "fetches": (len(fetches), limits.fetches_max),
        "parked": (len(parked), limits.parked_fetches_max),
        "expected": (len(transfers._expected), LATE_FETCHES_MAX),
        "served": (len(core._server._published), limits.serve_models_max),
        "lent": (
            len(core._server._shared),
            max(2 * limits.models_ready_max, CACHED_MODELS_MAX),
        ),
        "lines": (len(transfers._speeds), limits.links_max),
        "doubts": (len(transfers._stalling), LATE_FETCHES_MAX),
        "haves": (
            max((len(link.models.haves) for link in core._links.values()), default=0),
            HAVES_MAX,
        ),
        "readers": (
            max(
                (
                    len(i.usage)
                    for i in (*core._server._published.values(), *core._server._shared.values())
                ),
                default=0,
            ),
            SERVE_READERS_MAX,
        ),
        "being read": (len(core._server._reading), SERVE_READERS_MAX),
        "holdings": (len(core._refs), held),
        "fetch bytes": (sum(fetch.size for fetch in (*fetches, *parked)), limits.fetch_bytes_max),
        "window": (
            max((len(s.requested) for fetch in fetches for s in fetch.sources.values()), default=0),
            limits.window_chunks,
        ),
        "owed by the parked": (sum(len(fetch.sources) for fetch in parked), 0),
        "sources": (max((len(fetch.sources) for fetch in fetches), default=0), per_link),
        "former sources": (
            max((len(fetch.former) for fetch in (*fetches, *parked)), default=0),
            limits.links_max,
        ),
        "roster": (len(roster.roster._valid), limits.roster_max + limits.bans_max),
        "early records": (len(roster.roster._early), EARLY_MAX),
        "health": (members.failure_detector.health, HEALTH_SCORE_MAX),
    }


def gossip_tables(core: Core) -> dict[str, tuple[int, int]]:
    """Return sizes and limits for gossip learning, if it is enabled."""
    gossip = core.mode(GossipMode)
    limits = core._limits
    if gossip is None:
        return {}
    fetcher = gossip._fetcher
    fetch_bytes = sum(
        fetch.size
        for fetch in (*core._transfers.fetching.values(), *core._transfers.parked.values())
    )
    sources = [len(candidate.sources) for candidate in fetcher.candidates.values()]
    return {
        "candidates": (len(fetcher.candidates), limits.offers_max),
        "candidate sources": (max(sources, default=0), limits.links_max + limits.fetches_max),
        "ready": (len(fetcher.ready), limits.models_ready_max),
        "fetched and being fetched": (
            fetch_bytes + fetcher._complete_bytes,
            limits.fetch_bytes_max,
        ),
        "merged": (len(gossip._merged.saved), limits.authors_max),
        "signed numbers": (gossip._merged.num_rows, limits.authors_max),
        "harm": (len(gossip._rounds.local.harm), limits.scores_max),
    }


def ledger_tables(core: Core) -> dict[str, tuple[int, int]]:
    """Return sizes and limits for the ledger, if there is one."""
    mode = core.mode(LedgerMode)
    if mode is None:
        return {}
    limits = mode.replicator._limits
    states = list(mode.replicator.peer_states.values())
    logs_max = limits.ledger_logs_max
    delivery = mode.rounds.delivery

    def most(name: str) -> int:
        return max((len(getattr(state, name)) for state in states), default=0)

    return {
        "peer states": (len(states), limits.peers_max),
        # Until the next compaction, an adopted checkpoint's logs add to those that continue it.
        "logs": (len(mode.ledger.logs), 2 * logs_max),
        "ledger bytes": (mode.ledger.memory_bytes, limits.ledger_bytes_max + (1 << 20)),
        "verified updates": (len(mode.ledger._verifier._verified), VERIFIED_MAX),
        "applied": (len(mode.jobs._applied), 3 * logs_max),
        "unapplied": (len(mode.jobs._unapplied), 2 * logs_max),
        "counts": (most("counts"), logs_max),
        "ahead": (most("ahead"), logs_max),
        "eager": (most("eager"), logs_max),
        "forwarded": (most("forwarded"), logs_max),
        "announced": (most("announced"), logs_max),
        "to announce": (most("to_announce"), 0),
        "pruned": (most("pruned"), logs_max),
        "orphans": (most("orphans"), logs_max),
        "vector rows": (most("vector_rows"), logs_max + ROWS_MAX),
        "requested": (max((len(state.request.logs) for state in states), default=0), ASK_ITEMS_MAX),
        "forked": (most("forked"), logs_max),
        "bases": (most("bases"), logs_max),
        "outbox": (most("outbox"), limits.waiting_batches_max),
        "to prune": (most("to_prune"), 0),
        "lacked": (len(mode.replicator.repair._missing_since), logs_max),
        "early bytes": (mode.ledger._early.memory_bytes, limits.early_bytes_max),
        "parents": (len(mode.replicator.broadcast._parents), logs_max),
        "heard": (len(mode.rounds.participants._activity), logs_max),
        "stated intervals": (len(delivery._stated) if delivery else 0, logs_max),
        "undelivered": (len(delivery._undelivered) if delivery else 0, FRAGMENTS_TRACKED_MAX),
        "waiting for a checkpoint": (len(mode.replicator.checkpoints._waiting), limits.links_max),
        "offered checkpoints": (
            len(mode.replicator.checkpoints._offered_at),
            OLD_CHECKPOINTS_MAX + 1,
        ),
        "checkpoint sources": (len(mode.replicator.adoption._last_turn_at), SOURCES_MAX),
        "refit peers": (len(mode.refit.results._peers) if mode.refit else 0, limits.links_max),
        "distrusted": (len(mode.replicator.adoption._distrusted), SOURCES_MAX),
        "on probation": (len(mode.replicator.adoption.on_probation), SOURCES_MAX),
    }


def aggregation_tables(core: Core) -> dict[str, tuple[int, int]]:
    """Return sizes and limits for in-network aggregation."""
    mode = core.mode(LedgerMode)
    if mode is None or mode.aggregation is None:
        return {}
    election = mode.aggregation._election
    convergecast = mode.aggregation._convergecast
    return {
        "poll numbers": (len(election._numbers), CLAIMS_MAX),
        "promises": (len(election._promises), CLAIMS_MAX),
        "late parts": (len(convergecast._late), core._limits.peers_max),
        "missed parts": (len(convergecast._missed), core._limits.peers_max),
    }


def modest_tables(core: Core) -> dict[str, tuple[int, int]]:
    """Return sizes and limits for MoDeST."""
    modest = core.mode(ModestMode)
    limits = core._limits
    if modest is None:
        return {}
    state = modest.current_round
    return {
        "cached": (len(modest._cache._models), modest._cache.capacity),
        "trainers": (0 if state is None else len(state.trainers), TRAINERS_MAX),
        "announcers": (0 if state is None else len(state.announcers), limits.links_max),
        "requested": (0 if state is None else len(state.requesters), 2 + TRAINERS_MAX),
        "merged in rounds": (len(modest._local.merged.saved), limits.authors_max),
        "harm in rounds": (len(modest._local.harm), limits.scores_max),
    }


def record_tables(core: Core) -> dict[str, tuple[int, int]]:
    """Return sizes and limits for each kind of the members' records."""
    limits = core._limits
    sizes = {}
    for store in core._modes:
        if isinstance(store, RecordStore):
            kind = store._type.kind.name.lower()
            size = sum(len(slots) for author, slots in store.table.items() if author != store._me)
            sizes[f"{kind} records"] = (size, store._type.capacity(limits))
            sizes[f"{kind} peers"] = (len(store._peers), limits.links_max)
    return sizes


def check_tables(core: Core) -> None:
    """Assert that every table is within its limit (S4)."""
    every = (
        tables(core)
        | gossip_tables(core)
        | ledger_tables(core)
        | aggregation_tables(core)
        | modest_tables(core)
        | record_tables(core)
    )
    over = {name: fill for name, fill in every.items() if fill[0] > fill[1]}
    assert not over, f"over their limits: {over}"
