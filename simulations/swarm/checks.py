"""Checks the invariants while a simulation runs, and at its end (ARCHITECTURE.md, "What always
holds").

Owns a separate record of what each node was offered, published and merged, kept from the outside.
It trusts nothing that a core reports about itself except its `snapshot`, and changes nothing. A
violation is one sentence; a run with a violation has failed.

S1 a merged model was offered to this node by its author, or forwarded by a member, signed by its
author for this swarm and schema, of the right size, fresh, and its bytes match its digest · S2 a
node merges no (author, sequence) twice · S3 a node never publishes two models under one number · S4
tables stay within their limits · S5 no event raises. S2, S3, S5 and the merges of S1 are checked at
every event; S4 at every event for the driver's tables, and every `CHECK_S` virtual seconds for the
core's.
"""

from __future__ import annotations

import traceback
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache, partial

from p2pnode.protocols.api.effects import AppendLedger, Effect, Merge, Send
from p2pnode.protocols.api.events import Event, Frame
from p2pnode.protocols.core.status import CoreStatus
from p2pnode.protocols.errors import RemoteError
from p2pnode.protocols.gossip.mode import GossipStatus
from p2pnode.protocols.ledger.log_table import join_counts
from p2pnode.protocols.ledger.messages import SignedBatches
from p2pnode.protocols.ledger.status import LedgerStatus
from p2pnode.protocols.wire.codec import decode
from p2pnode.protocols.wire.entries import EntryCode, EntryRange, SavedLedger, SignedBatch
from p2pnode.protocols.wire.identity import LogId, PeerId, author_of, is_past, peer_text
from p2pnode.protocols.wire.limits import Limits
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.protocols.wire.messages import ForwardedOffer, SignedOffer
from p2pnode.protocols.wire.signatures import check_offer
from p2pnode.simulations.environment.signatures import Signatures
from p2pnode.simulations.environment.world import World
from p2pnode.simulations.training.ledger_model import LedgerModel

CHECK_S = 1.0  # between two checks of each core's tables
VIOLATIONS_MAX = 100  # sentences kept; all are counted
OFFERS_KEPT = 512  # frames per node: far more than a core keeps
AUTHOR_AT = 8  # in the frame of an offer
OFFERS_SHARED = 2048  # frames, of the latest
NO = b"\xc2"  # as msgpack has it


@dataclass(slots=True)
class _NodeHistory:
    """Record of one node: offers it got, models it published and merged."""

    # Frames, with the time when each came last; the latest is last.
    offers: dict[bytes, float] = field(default_factory=dict)
    merged: dict[tuple[PeerId, int], None] = field(default_factory=dict)  # in order
    published: dict[int, Digest] = field(default_factory=dict)


class Checks:
    """The checks of one run.

    `scope`: digests of swarm and schema, which signatures cover; `size_max`: bytes of a model.
    """

    def __init__(
        self, world: World, limits: Limits, scope: bytes, size_max: int, *, overlay: bool
    ) -> None:
        self._world = world
        self._limits = limits
        self.scope = scope
        self._size_max = size_max
        self._overlay = overlay
        self._records = defaultdict[int, _NodeHistory](_NodeHistory)  # by node
        # Keeps a frame in memory once, though several nodes get it.
        self._once = lru_cache(OFFERS_SHARED)(bytes)
        self._read = lru_cache(OFFERS_SHARED)(partial(decode, limits=limits))  # and decodes it once
        self.signatures = Signatures()
        self.ledgers: LedgerChecks | None = None  # in ledger mode
        self.violations: list[str] = []
        self.count = 0

    def violated(self, who: int | None, rule: str, text: str) -> None:
        """Record that node `who`, or the swarm, violates `rule` ("S1" …)."""
        self.count += 1
        if len(self.violations) < VIOLATIONS_MAX:
            self.violations.append(
                f"{rule} at {self._world.now:.3f} s{'' if who is None else f', node {who}'}: {text}"
            )

    @property
    def sentences(self) -> list[str]:
        """Violations as sentences, and the number of those left out."""
        more = self.count - len(self.violations)
        return [*self.violations, *([f"and {more} more"] if more else [])]

    def raised(self, who: int, event: Event, error: Exception) -> None:
        """Record a violation of S5: `handle` has raised an exception."""
        last = traceback.extract_tb(error.__traceback__)[-1]
        where = f"{type(error).__name__}: {error} ({last.name}, line {last.lineno})"
        self.violated(who, "S5", f"{type(event).__name__} raised {where}")

    def before(self, who: int, event: Event) -> None:
        """Note an event before node `who` handles it."""
        match event:
            case Frame(peer, data) if len(data) > 1 and data[1] == SignedOffer.TYPE:
                if data.startswith(peer, AUTHOR_AT):  # else it forwards another author's offer
                    # The last byte asks for an offer in return. Without it, several nodes get the
                    # same frame
                    self._offers(who, data[:-1] + NO)
            case Frame(data=data) if len(data) > 1 and data[1] == ForwardedOffer.TYPE:
                self._offers(who, data)

    def after(self, who: int, peer: PeerId, effects: Sequence[Effect]) -> None:
        """Check the effects of an event on node `who`, whose key is `peer`."""
        if self.ledgers is not None:
            self.ledgers.after(who, peer, effects)
        for effect in effects:
            match effect:
                case Send(data=data) if data[1] == SignedOffer.TYPE:
                    self._publishes(who, peer, data)
                case Merge(inputs=inputs):
                    for one in inputs:
                        self._merges(who, one.digest)

    def table(self, who: int, name: str, size: int, bound: int) -> None:
        """Check S4 for one table."""
        if size > bound:
            self.violated(who, "S4", f"{name} holds {size}, at most {bound}")

    def check_snapshot(self, who: int, seen: CoreStatus) -> None:
        """Check S4 for the core's tables."""
        limits = self._limits
        if self.ledgers is not None:
            self.ledgers.check_snapshot(who, seen)
        gossip = seen.of(GossipStatus) or GossipStatus()
        tables = [
            ("passive view", seen.passive_count, limits.passive_view_max),
            ("offers known", gossip.offers_known, limits.offers_max),
            ("fetches", seen.fetches, limits.fetches_max),
            ("parked fetches", seen.parked, limits.parked_fetches_max),
            ("bytes of fetches", sum(one.size for one in seen.fetching), limits.fetch_bytes_max),
            ("banned members", len(seen.banned), limits.bans_max),
            ("models ready", gossip.models_ready, limits.models_ready_max),
        ]
        if self._overlay:
            tables.append(("active view", seen.active_count, limits.active_view_max))
        for name, size, bound in tables:
            self.table(who, name, size, bound)

    # --- restarts ---------------------------------------------------------------------------------

    def merged(self, who: int) -> int:
        """Return the number of models that node `who` has merged, including those that its
        checkpoint remembers.
        """
        return len(self._records[who].merged)

    def returned(self, who: int, merged: int) -> None:
        """Note that node `who` restarts from a checkpoint that contains the first `merged` models.

        Later merges are lost with its model, so those models may be merged again. Its published
        models stay published.
        """
        record = self._records[who]
        record.merged = dict.fromkeys(list(record.merged)[:merged])

    # --- inside -----------------------------------------------------------------------------------

    def _offers(self, who: int, data: bytes) -> None:
        """Note a frame with an offer to node `who`. It is decoded only if that model is merged."""
        offers = self._records[who].offers
        data = self._once(data)
        offers.pop(data, None)
        offers[data] = self._world.now
        if len(offers) > OFFERS_KEPT:
            del offers[next(iter(offers))]

    def _offered(self, record: _NodeHistory, digest: Digest) -> tuple[SignedOffer, float] | None:
        """Return the newest offer of this model that isn't merged yet, else the newest; and when
        its author sent it.
        """
        newest = None
        for data, at in reversed(record.offers.items()):
            try:
                message = self._read(data) if bytes(digest) in data else None
            except RemoteError:
                continue
            signed, age_s = (
                (message.signed, message.age_s)
                if isinstance(message, ForwardedOffer)
                else (message, 0)
            )
            if isinstance(signed, SignedOffer) and signed.offer.digest == digest:
                if (signed.offer.author, signed.offer.sequence) not in record.merged:
                    return signed, at - age_s
                newest = newest or (signed, at - age_s)
        return newest

    def _publishes(self, who: int, peer: PeerId, data: bytes) -> None:
        # The last byte asks for an offer in return; the rest is the same for several peers.
        message = self._read(data[:-1] + NO)
        if not isinstance(message, SignedOffer) or message.offer.author != peer:
            return
        offer = message.offer
        if self._records[who].published.setdefault(offer.sequence, offer.digest) != offer.digest:
            self.violated(who, "S3", f"says two things under sequence number {offer.sequence}")

    def _merges(self, who: int, digest: Digest) -> None:
        record = self._records[who]
        told = self._offered(record, digest)
        if told is None:
            self.violated(who, "S1", f"merges {digest.hex()[:8]}, which no peer has offered")
            return
        signed, at = told
        offer = signed.offer
        try:
            check_offer(signed, self.scope, self.signatures.verify)
        except RemoteError:
            self.violated(
                who, "S1", f"merges {digest.hex()[:8]}, whose offer has a wrong signature"
            )
        if not 0 < offer.size <= self._size_max:
            self.violated(
                who,
                "S1",
                f"merges {digest.hex()[:8]} of {offer.size} bytes; a model has at most "
                f"{self._size_max}",
            )
        if (age_s := self._world.now - at) > self._limits.model_age_s_max:
            self.violated(who, "S1", f"merges {digest.hex()[:8]}, {age_s:.0f} s on its way")
        if (offer.author, offer.sequence) in record.merged:
            self.violated(who, "S2", f"merges sequence number {offer.sequence} of one author twice")
        record.merged[offer.author, offer.sequence] = None


# --- Checks the invariants of ledger mode while a simulation runs, and after healing (S3, S4, S6, L2) ---
# Owns a separate record of ledger entries, kept from the outside: those that each honest node has,
# and those that it published. It trusts nothing that a core reports about itself except its
# `snapshot`; the model itself says which entries it contains. It changes nothing.
#
# S3 a node never publishes two versions of a step · S4 tables stay within their limits · S6 equal
# ledgers have equal sums on all nodes, and that sum is the one of the recorded entries · L2 after
# healing and a pause, all ledgers of honest nodes are equal, and hold every entry that one of them
# has.


FRAMING_BYTES = 30  # per frame on a real link: Noise 18 (length and tag), Yamux 12


@dataclass(frozen=True, slots=True)
class LedgerResult:
    """The result of a run in ledger mode, over the honest nodes that are up at its end.

    `entries`: those of honest authors that any of them has, compacted ones included; `lost`: how
    many of those are missing in some node's sum. `ledgers`, `states`: distinct digests.
    `settled_s`: from the pause until all ledgers were equal; None: never, or no pause. `void`:
    authors caught equivocating. `bytes_per_gradient`: bytes of all frames per entry and link;
    `bytes_per_gradient_wire`: with `FRAMING_BYTES` for each frame.
    """

    entries: int
    lost: int
    ledgers: int
    states: int
    settled_s: float | None
    void: int
    bytes_per_gradient: float | None = None
    bytes_per_gradient_wire: float | None = None


class LedgerChecks:
    """Checks of one run in ledger mode. `byzantine`: authors that may publish anything."""

    def __init__(
        self, checks: Checks, limits: Limits, code: EntryCode, byzantine: frozenset[PeerId]
    ) -> None:
        self._checks = checks
        self._limits = limits
        self._code = code
        self._byzantine = byzantine
        self._width = code.entry_bytes
        # The entries of each log, from step 0 on.
        self._codes = defaultdict[LogId, bytearray](bytearray)
        self._forked: dict[LogId, int] = {}  # the first step with two versions
        self._seen: set[tuple[LogId, int, bytes]] = set()
        # Number of entries of each log that a node has.
        self._held = defaultdict[int, dict[LogId, int]](dict)
        self._states: dict[str, tuple[str, int]] = {}

    # --- events -----------------------------------------------------------------------------------

    def after(self, who: int, peer: PeerId, effects: Sequence[Effect]) -> None:
        """Check the effects of an event on honest node `who`, whose key is `peer`."""
        for effect in effects:
            match effect:
                case AppendLedger(batches, _):
                    for run in batches:
                        self._holds(who, run)
                case Send(data=data) if data[1] == SignedBatches.TYPE and bytes(peer) in data:
                    message = decode(data, self._limits)
                    assert isinstance(message, SignedBatches), "as its type says"
                    for run in message.batches:
                        if author_of(run.log) == peer:
                            self._entered(who, run)

    def returned(self, who: int, saved: SavedLedger) -> None:
        """Note that node `who` restarts with the entries on its disk.

        Other nodes may have entries that a crash has lost.
        """
        self._held[who] = {prefix.log: prefix.count for prefix in saved.vector}
        for run in sorted(saved.batches, key=lambda run: run.first):
            if run.first <= self._held[who].get(run.log, 0):
                self._holds(who, run)

    def _holds(self, who: int, run: SignedBatch) -> None:
        self._entered(who, run)
        held = self._held[who]
        held[run.log] = max(held.get(run.log, 0), run.first + run.count)

    def check_snapshot(self, who: int, seen: CoreStatus) -> None:
        """Check S4 for the core's tables, and S6 for the sum that it has hashed."""
        ledger = seen.of(LedgerStatus)
        limits = self._limits
        if ledger is None:
            return
        self._checks.table(who, "authors", ledger.authors, limits.ledger_authors_max)
        self._checks.table(who, "bytes of the ledger", ledger.held, limits.ledger_bytes_max)
        if ledger.diverged:
            self._checks.violated(who, "S6", "reports the same ledger with another state")
        if ledger.state_at:
            known, other = self._states.setdefault(ledger.state_at, (ledger.state_digest, who))
            if known != ledger.state_digest:
                self._checks.violated(
                    who, "S6", f"has another sum than node {other} for the same ledger"
                )

    def _entered(self, who: int, run: SignedBatch) -> None:
        """Compare a batch with the record, and add its new entries."""
        key = (run.log, run.first, run.payload)
        if key in self._seen:
            return
        self._seen.add(key)
        record = self._codes[run.log]
        width = self._width
        codes = self._code.unpack(run.payload, run.count)
        known = record[run.first * width : run.first * width + len(codes)]
        if known != codes[: len(known)]:
            step = (
                run.first
                + next(i for i, (a, b) in enumerate(zip(known, codes, strict=False)) if a != b)
                // width
            )
            self._forked[run.log] = min(step, self._forked.get(run.log, step))
            if author_of(run.log) not in self._byzantine:
                self._checks.violated(
                    who,
                    "S3",
                    f"two entries are known of step {step} of {peer_text(author_of(run.log))}",
                )
        elif len(record) < run.first * width:
            self._checks.violated(
                who, "S3", f"a gap before step {run.first} of {peer_text(author_of(run.log))}"
            )
        else:
            record += codes[len(known) :]

    # --- the end ----------------------------------------------------------------------------------

    def end(
        self,
        models: Mapping[int, LedgerModel],
        seen: Sequence[LedgerStatus],
        settled_s: float | None,
    ) -> LedgerResult:
        """Return the result over the nodes `seen`, whose models are `models` (by node); without
        bytes.
        """
        entries, lost = self.lost(models)
        for (who, model), status in zip(models.items(), seen, strict=False):
            if not status.unpublished:  # else its sum has entries that no other node has
                self.add_up(who, model)
        return LedgerResult(
            entries=entries,
            lost=lost,
            ledgers=len({one.ledger for one in seen}),
            states=len({model.sum.digest for model in models.values()}),
            settled_s=settled_s,
            void=max((len(one.forked) for one in seen), default=0),
        )

    def promise(self, ending: LedgerResult) -> None:
        """Check L2, after learning has paused for `quiet_s`."""
        if ending.lost:
            self._checks.violated(
                None, "L2", f"{ending.lost} of {ending.entries} entries are missing on some node"
            )
        if max(ending.ledgers, ending.states) > 1:
            self._checks.violated(
                None, "L2", f"ends with {ending.ledgers} ledgers and {ending.states} sums"
            )

    def lost(self, models: Mapping[int, LedgerModel]) -> tuple[int, int]:
        """Return the number of entries of honest authors, and how many of them are missing in some
        node's sum.
        """
        held = Counter[LogId]()
        for who in models:
            held |= Counter(self._held[who])
        # Every node must have these.
        most = {log: count for log, count in held.items() if author_of(log) not in self._byzantine}
        short = Counter[LogId]()
        for model in models.values():
            short |= Counter(join_counts(most, model.sum.counts)) - Counter(model.sum.counts)
        return sum(most.values()), short.total()

    def add_up(self, who: int, model: LedgerModel) -> None:
        """Check S6 from scratch: the sum of node `who` must be that of the recorded entries."""
        counts = model.sum.counts
        width = self._width
        if any(counts.get(log, 0) > step for log, step in self._forked.items()):
            return  # a fork below a cut: only the cut tells which of the two versions counts
        known = {log: counts.get(log, len(codes) // width) for log, codes in self._codes.items()}
        joined = join_counts(known, counts)
        if any(joined.get(log) != count for log, count in counts.items() if is_past(log)):
            # An entry of a joined log came too late for some nodes: only the cut tells how many
            # count.
            return
        whole = {log: count for log, count in known.items() if log in counts or log not in joined}
        spans = [
            EntryRange(log, 0, bytes(self._codes[log][: count * width]))
            for log, count in whole.items()
        ]
        if sum(len(span.codes) for span in spans) != sum(counts.values()) * width:
            self._checks.violated(who, "S6", "has entries in its sum that no node has")
        elif model.digest_of(spans) != model.sum.digest:
            self._checks.violated(who, "S6", "has another sum than its entries add up to")
