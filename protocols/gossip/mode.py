"""Gossip learning: offer the local model to random peers, and merge the models that they offer.

Offers are small and signed. A node fetches the models that it wants while training continues.
This module validates every offer and connects `Rounds`, which decides when to train and merge,
with `ModelFetcher`, which decides what to fetch.

An offer is accepted only if a member signed it, and no (author, sequence) pair is merged twice.
"""

import math
from dataclasses import dataclass, replace

from p2pnode.protocols.api.events import BulkAllowed, Event, Merged, ModelTrained, Pause
from p2pnode.protocols.api.links import Link
from p2pnode.protocols.api.saved_state import SavedState
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.core.status import Participation
from p2pnode.protocols.errors import RemoteError, Violation
from p2pnode.protocols.gossip.model_fetcher import ModelFetcher
from p2pnode.protocols.gossip.offers import KnownOffer, bad_offer, check_author, check_claims
from p2pnode.protocols.gossip.rounds import Phase, Rounds
from p2pnode.protocols.gossip.settings import GossipSettings
from p2pnode.protocols.gossip.versions import PENALTY_EQUIVOCATED, MergedVersions
from p2pnode.protocols.learning_mode import LearningMode, ModeContext
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.messages import Gone, Have, Message, SignedOffer


@dataclass(frozen=True, slots=True, kw_only=True)
class GossipStatus:
    """Status of a mode that exchanges whole models. The defaults describe a node without one."""

    phase: Phase = Phase.RESTING
    merges: int = 0
    merges_refused: int = 0
    models_ready: int = 0  # Fetched, and waiting for the next merge.
    offers_known: int = 0  # Not fetched yet.
    harmful: tuple[PeerId, ...] = ()  # Authors whose models repeatedly spoil merges.
    paused: bool = False
    merges_left: int = 0  # At most, once all have stopped training.
    distance: float = math.nan  # Of the last merge. Infinite without a last round's model.
    participation: Participation | None = None


class GossipMode(LearningMode):
    """The `models` mode. It resumes from `context.saved`."""

    messages: frozenset[type] = frozenset({SignedOffer, Gone, Have})
    events: frozenset[type] = frozenset({ModelTrained, Merged, BulkAllowed, Pause})

    def __init__(self, settings: GossipSettings, context: ModeContext) -> None:
        self._context = context
        self._merged = MergedVersions(context.limits)
        self._fetcher = ModelFetcher(context, self._merged, settings.merge_inputs_max)
        self._rounds = Rounds(settings, context, self._fetcher)
        self._merged.restore(context.saved.merged)

    @property
    def deadline(self) -> float:
        return min(self._rounds.deadline, self._fetcher.deadline)

    def tick(self, turn: Turn) -> None:
        self._fetcher.paused = self._rounds.paused
        self._fetcher.start_fetches(turn)
        self._rounds.tick(turn)

    def peer_active(self, link: Link, turn: Turn) -> None:
        self._rounds.offer_to(link, turn, pull=False)
        self._fetcher.peer_active(link, turn)

    def peer_lost(self, peer: PeerId, turn: Turn) -> None:
        self._fetcher.peer_lost(peer, turn)

    def peer_at_fault(self, peer: PeerId, turn: Turn) -> None:
        self._fetcher.start_fetches(turn)  # The fault may have ended a fetch and freed its slot.

    def exclude(self, peer: PeerId, turn: Turn) -> None:
        self._fetcher.candidates.pop(peer, None)
        self._fetcher.drop(peer, turn)
        self._rounds.local.harm.pop(peer, None)
        self._rounds.ages.exclude(peer)

    def on_message(self, link: Link, message: Message, turn: Turn) -> None:
        match message:
            case SignedOffer(offer) if offer.author == self._context.identity.peer:
                self._rounds.local.raise_sequence(link, message, turn)
            case SignedOffer():
                self._on_offer(link, message, turn)
            case Gone(digest):
                self._fetcher.on_gone(link, digest, turn)
            case Have(digest):
                self._fetcher.on_have(link, digest, turn)

    def on_event(self, event: Event, turn: Turn) -> None:
        match event:
            case ModelTrained():
                self._rounds.on_trained(event, turn)
            case Merged():
                self._rounds.on_merged(event, turn)
            case BulkAllowed():
                self._fetcher.on_bulk_changed(turn)
            case Pause():
                self._rounds.wake_rule.on_pause(event)
                self.tick(turn)

    def status(self) -> GossipStatus:
        local = self._rounds.local
        return GossipStatus(
            phase=self._rounds.phase,
            merges=local.merges,
            merges_refused=local.merges_refused,
            models_ready=len(self._fetcher.ready),
            offers_known=len(self._fetcher.candidates),
            harmful=local.harm.harmful,
            paused=self._rounds.paused,
            merges_left=self._rounds.merges_left,
            distance=local.distance,
        )

    def save(self, state: SavedState, now: float) -> SavedState:
        return replace(state, merged=self._merged.saved)

    def _on_offer(self, link: Link, signed: SignedOffer, turn: Turn) -> None:
        offer = signed.offer
        check_claims(offer, self._context)
        if offer.author != link.peer:
            raise bad_offer("offer of another author's model as its own")
        if signed.pull:
            self._rounds.on_pull(link, turn)
        if offer.author in self._context.members:
            self._record_offer(link, signed, turn)
        self._merged.notify_if_outdated(link, offer, turn)
        self._rounds.ages.record(link.peer, offer.age)

    def _record_offer(self, link: Link, signed: SignedOffer, turn: Turn) -> None:
        """Verify and record a member's offer. Old offers are not worth a signature check."""
        offer = signed.offer
        if self._merged.equivocates(offer):
            check_author(signed, self._context)
            self._on_equivocation(signed, turn)
        elif self._fetcher.is_new(offer):
            check_author(signed, self._context)
            self._merged.record_signed(offer)
            link.models.offers += 1
            self._rounds.wake_rule.on_update(offer.author, turn.now)
            known = KnownOffer(signed, at=turn.now, age_s=0.0, sources=[link.peer], since=turn.now)
            self._fetcher.add_offer(known, turn)

    def _on_equivocation(self, signed: SignedOffer, turn: Turn) -> None:
        offer = signed.offer
        reason = "signed two models under one number"
        error = RemoteError(reason, PENALTY_EQUIVOCATED, code=Violation.EQUIVOCATION)
        turn.faults.append((offer.author, error))
        self._merged.record_equivocation(signed)
        self._fetcher.drop(offer.author, turn, up_to=offer.sequence)
        self._fetcher.start_fetches(turn)
