"""Check the safety invariants of ARCHITECTURE.md while a simulation runs.

The checks observe events and effects from the outside, and keep their own record of what each node
received, published and merged. They trust only a core's status, and change nothing.

* S1: A merged model was offered to this node and signed by its author for this swarm and schema.
  It is fresh, has a valid size, and matches its digest.
* S2: A node merges each (author, sequence number) at most once.
* S3: A node never publishes two models under one sequence number.
* S4: Tables stay within their limits.
* S5 needs no check: an exception in a core ends the run.

The core's tables are checked every `CHECK_S` virtual seconds, and everything else at every event.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import lru_cache, partial
from typing import Protocol

from p2pnode.protocols.api.effects import Effect, Merge, Send
from p2pnode.protocols.api.events import Event, Frame, Merged, ModelTrained
from p2pnode.protocols.core.status import CoreStatus
from p2pnode.protocols.errors import RemoteError
from p2pnode.protocols.gossip.mode import GossipStatus
from p2pnode.protocols.membership.address_book import PASSIVE_VIEW_MAX
from p2pnode.protocols.wire.codec import decode
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import Limits
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.protocols.wire.messages import ForwardedOffer, SignedOffer
from p2pnode.protocols.wire.signatures import check_offer
from p2pnode.simulations.environment.signatures import Signatures
from p2pnode.simulations.environment.world import World
from tests.fuzzer.violations import InvariantViolation, ViolationKind, format_violations

CHECK_S = 1.0  # Interval between checks of each core's tables.
VIOLATIONS_MAX = 100  # Further violations are only counted.
OFFERS_KEPT = 512  # Per node; far more than a core keeps.
AUTHOR_OFFSET = 8  # In the frame of an offer.
FRAME_CACHE_SIZE = 2048
MSGPACK_FALSE = b"\xc2"


@dataclass(slots=True)
class _NodeHistory:
    """The offers that a node has received, and the models that it has published and merged."""

    # Offer frames with the time of their last arrival, oldest first.
    offers: dict[bytes, float] = field(default_factory=dict)
    merged: dict[tuple[PeerId, int], None] = field(default_factory=dict)  # An ordered set.
    published: dict[int, Digest] = field(default_factory=dict)
    held: set[Digest] = field(default_factory=set)  # Its own models, and those that it has merged.


class ModeChecks(Protocol):
    """Additional checks for one learning mode. The methods are those of `Checks`."""

    def after(self, node: int, peer: PeerId, effects: Sequence[Effect]) -> None: ...
    def check_status(self, node: int, status: CoreStatus) -> None: ...


class Checks:
    """The invariant checks of one run.

    Args:
        world: The clock.
        limits: The limits that the nodes run with.
        scope: The digests of the swarm and the schema, which signatures cover.
        signatures: The keys of the nodes.
        size_max: Largest valid size of a model, in bytes.
        overlay: Whether the membership protocol chooses the links.
    """

    def __init__(
        self,
        world: World,
        limits: Limits,
        scope: bytes,
        signatures: Signatures,
        size_max: int,
        *,
        overlay: bool,
    ) -> None:
        self._world = world
        self._limits = limits
        self.scope = scope
        self._size_max = size_max
        self._overlay = overlay
        self._histories = defaultdict[int, _NodeHistory](_NodeHistory)
        # Several nodes receive the same frame; store and decode it only once.
        self._intern = lru_cache(FRAME_CACHE_SIZE)(bytes)
        self._decode = lru_cache(FRAME_CACHE_SIZE)(partial(decode, limits=limits))
        self.signatures = signatures
        self.ledgers: ModeChecks | None = None  # Only in the ledger modes.
        self.violations: list[InvariantViolation] = []
        self.violations_omitted = 0

    def violated(self, node: int | None, kind: ViolationKind, detail: str) -> None:
        """Record a violation by a node, or by the whole swarm if `node` is None."""
        if len(self.violations) < VIOLATIONS_MAX:
            self.violations.append(
                InvariantViolation(kind=kind, time=self._world.now, node=node, detail=detail)
            )
        else:
            self.violations_omitted += 1

    @property
    def violation_messages(self) -> list[str]:
        """The violations, formatted for the user."""
        return format_violations(self.violations, self.violations_omitted)

    def before(self, node: int, event: Event) -> None:
        """Observe an event before a node handles it."""
        match event:
            case Frame(peer, data) if len(data) > 1 and data[1] == SignedOffer.TYPE:
                if data.startswith(peer, AUTHOR_OFFSET):  # Otherwise it is not the sender's offer.
                    # The last byte is the pull flag. Clear it, so that equal offers are equal
                    # frames.
                    self._record_offer(node, data[:-1] + MSGPACK_FALSE)
            case Frame(data=data) if len(data) > 1 and data[1] == ForwardedOffer.TYPE:
                self._record_offer(node, data)
            case ModelTrained(digest) | Merged(digest):
                self._histories[node].held.add(digest)

    def after(self, node: int, peer: PeerId, effects: Sequence[Effect]) -> None:
        """Check the effects that an event had on a node, whose id is `peer`."""
        if self.ledgers is not None:
            self.ledgers.after(node, peer, effects)
        for effect in effects:
            match effect:
                case Send(data=data) if data[1] == SignedOffer.TYPE:
                    self._check_published(node, peer, data)
                case Merge(own_weight, inputs):
                    held = self._histories[node].held
                    for merge_input in inputs:
                        # A last round may return to a model, which counts no training twice.
                        if own_weight or merge_input.digest not in held:
                            self._check_merge(node, merge_input.digest)
                        held.add(merge_input.digest)

    def check_table(self, node: int, name: str, size: int, bound: int) -> None:
        """Check S4 for one table."""
        if size > bound:
            self.violated(
                node,
                ViolationKind.TABLE_OVERFLOW,
                f"{name} has size {size}, above the limit of {bound}",
            )

    def check_status(self, node: int, status: CoreStatus) -> None:
        """Check S4 for the core's tables."""
        limits = self._limits
        if self.ledgers is not None:
            self.ledgers.check_status(node, status)
        gossip = status.of(GossipStatus) or GossipStatus()
        tables = [
            ("passive view", status.passive_count, PASSIVE_VIEW_MAX),
            ("offers known", gossip.offers_known, limits.offers_max),
            ("fetches", status.fetches, limits.fetches_max),
            ("parked fetches", status.parked, limits.parked_fetches_max),
            (
                "bytes of fetches",
                sum(fetch.size for fetch in status.fetching),
                limits.fetch_bytes_max,
            ),
            ("banned members", len(status.banned), limits.bans_max),
            ("models ready", gossip.models_ready, limits.models_ready_max),
        ]
        if self._overlay:
            tables.append(("active view", status.active_count, limits.peers_max))
        for name, size, bound in tables:
            self.check_table(node, name, size, bound)

    # --- restarts ---------------------------------------------------------------------------------

    def merged(self, node: int) -> int:
        """Return the number of models that a node has merged, including before its checkpoint."""
        return len(self._histories[node].merged)

    def restarted(self, node: int, merged: int) -> None:
        """Record that a node restarts from a checkpoint with its first `merged` merges.

        Later merges are lost, so those models may be merged again. Published models stay published.
        """
        record = self._histories[node]
        record.merged = dict.fromkeys(list(record.merged)[:merged])

    # --- offers -----------------------------------------------------------------------------------

    def _record_offer(self, node: int, data: bytes) -> None:
        """Store an offer frame. It is decoded only if its model is merged."""
        offers = self._histories[node].offers
        data = self._intern(data)
        offers.pop(data, None)
        offers[data] = self._world.now
        if len(offers) > OFFERS_KEPT:
            del offers[next(iter(offers))]

    def _find_offer(self, record: _NodeHistory, digest: Digest) -> tuple[SignedOffer, float] | None:
        """Return the latest offer of a model, preferring unmerged ones, and when it was sent."""
        newest = None
        for data, received_at in reversed(record.offers.items()):
            try:
                message = self._decode(data) if bytes(digest) in data else None
            except RemoteError:
                continue
            signed, age_s = (
                (message.signed, message.age_s)
                if isinstance(message, ForwardedOffer)
                else (message, 0)
            )
            if isinstance(signed, SignedOffer) and signed.offer.digest == digest:
                if (signed.offer.author, signed.offer.sequence) not in record.merged:
                    return signed, received_at - age_s
                newest = newest or (signed, received_at - age_s)
        return newest

    def _check_published(self, node: int, peer: PeerId, data: bytes) -> None:
        # Clear the pull flag, which differs between recipients.
        message = self._decode(data[:-1] + MSGPACK_FALSE)
        if not isinstance(message, SignedOffer) or message.offer.author != peer:
            return
        offer = message.offer
        if self._histories[node].published.setdefault(offer.sequence, offer.digest) != offer.digest:
            self.violated(
                node,
                ViolationKind.EQUIVOCATION,
                f"publishes two models under sequence number {offer.sequence}",
            )

    def _check_merge(self, node: int, digest: Digest) -> None:
        record = self._histories[node]
        offered = self._find_offer(record, digest)
        if offered is None:
            self.violated(
                node,
                ViolationKind.NOT_OFFERED,
                f"merges {digest.hex()[:8]}, which no peer has offered",
            )
            return
        signed, sent_at = offered
        offer = signed.offer
        try:
            check_offer(signed, self.scope, self.signatures.verify)
        except RemoteError:
            self.violated(
                node,
                ViolationKind.BAD_SIGNATURE,
                f"merges {digest.hex()[:8]}, whose offer has a wrong signature",
            )
        if not 0 < offer.size <= self._size_max:
            self.violated(
                node,
                ViolationKind.WRONG_SIZE,
                f"merges {digest.hex()[:8]} of {offer.size} bytes; a model has at most "
                f"{self._size_max}",
            )
        if (age_s := self._world.now - sent_at) > self._limits.model_age_s_max:
            self.violated(
                node, ViolationKind.STALE_MODEL, f"merges {digest.hex()[:8]}, {age_s:.0f} s old"
            )
        if (offer.author, offer.sequence) in record.merged:
            self.violated(
                node,
                ViolationKind.MERGED_TWICE,
                f"merges sequence number {offer.sequence} of one author twice",
            )
        record.merged[offer.author, offer.sequence] = None
