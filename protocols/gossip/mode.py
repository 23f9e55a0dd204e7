"""Gossip learning: nodes offer their models to random peers, fetch those of others, and merge them
beside their training.

Offers are small and signed. A node pulls the models it wants while training goes on. `rounds`
decides when to train, merge and offer. `model_fetcher` decides which models are fetched and merged.

Owns the check of every offer, and connects the parts. Must never merge the same (author, sequence)
twice (`MergedVersions`), nor take an offer that its author didn't sign, or whose author is no
member.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from p2pnode.protocols.api.events import BulkAllowed, Event, Merged, PauseModels, Trained
from p2pnode.protocols.api.links import Link
from p2pnode.protocols.api.saved_state import SavedState
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.errors import RemoteError, Violation
from p2pnode.protocols.gossip.model_fetcher import ModelFetcher
from p2pnode.protocols.gossip.offers import (
    PENALTY_BAD_OFFER,
    KnownOffer,
    check_author,
    check_claims,
)
from p2pnode.protocols.gossip.rounds import Phase, Rounds
from p2pnode.protocols.gossip.settings import GossipSettings
from p2pnode.protocols.gossip.versions import (
    EQUIVOCATED,
    PENALTY_EQUIVOCATED,
    MergedVersions,
    raise_sequence,
)
from p2pnode.protocols.learning_mode import LearningMode, ModeContext
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.messages import (
    Gone,
    Have,
    Message,
    SignedOffer,
)


@dataclass(frozen=True, slots=True)
class Participation:
    """Part of a node in modes where few nodes train in each round.

    Counts are of rounds since the node's start.
    """

    activity: str
    round: int  # number of the present one, 0 before the first
    trained: int
    aggregated: int


@dataclass(frozen=True, slots=True, kw_only=True)
class GossipStatus:
    """State of gossip learning; the defaults stand for a node without it. Counts are of models."""

    phase: Phase = Phase.RESTING
    merges: int = 0  # kept
    merges_refused: int = 0  # not kept
    models_ready: int = 0  # fetched, waiting for the next merge
    offers_known: int = 0  # not fetched yet
    harmful: tuple[PeerId, ...] = ()  # authors whose models repeatedly cause refused merges
    paused: bool = False
    participation: Participation | None = None


class GossipMode(LearningMode):
    """Gossip learning of one node (a `LearningMode`)."""

    messages: frozenset[type] = frozenset({SignedOffer, Gone, Have})
    events: frozenset[type] = frozenset({Trained, Merged, BulkAllowed, PauseModels})

    def __init__(self, settings: GossipSettings, context: ModeContext) -> None:
        """Continue from the state in `context.saved`."""
        self._context = context
        self._limits = context.limits
        self._merged = MergedVersions(context.limits)
        self._fetcher = ModelFetcher(context, self._merged, settings.merge_inputs_max)
        self._rounds = Rounds(settings, context, self._fetcher)
        self._merged.restore(context.saved.merged)
        for partial in context.saved.partials:
            if self._is_good(partial.signed):
                self._fetcher.restore_partial(partial, context.now)

    # --- peers ------------------------------------------------------------------------------------

    def peer_active(self, link: Link, turn: Turn) -> None:
        """Offer models to the peer, and resume fetches that its broken link interrupted."""
        self._rounds.offer_to(link, turn, pull=False)
        self._fetcher.greet(link, turn)

    def peer_lost(self, peer: PeerId, turn: Turn) -> None:
        """Forget offers that only this peer could deliver."""
        self._fetcher.peer_lost(peer, turn)

    def peer_at_fault(self, peer: PeerId, turn: Turn) -> None:
        """Fetch other models: the peer may have been a source."""
        self._fetcher.pull(turn)

    def exclude(self, peer: PeerId, turn: Turn) -> None:
        """Stop merging the peer's models."""
        self._fetcher.candidates.pop(peer, None)
        self._fetcher.drop(peer, turn)
        self._rounds.own.harm.pop(peer, None)
        self._rounds.ages.exclude(peer)

    # --- messages and events ----------------------------------------------------------------------

    def on_message(self, link: Link, message: Message, turn: Turn) -> None:
        """Handle a peer's message. Raise RemoteError for an offer that no honest node makes."""
        match message:
            case SignedOffer(offer) if offer.author == self._context.identity.peer:
                raise_sequence(self._context, link, message, turn)
            case SignedOffer():
                check_claims(message.offer, self._context)
                if message.offer.author != link.peer:
                    raise RemoteError(
                        "offer of another author's model as its own",
                        PENALTY_BAD_OFFER,
                        code=Violation.BAD_OFFER,
                    )
                if message.pull:
                    self._rounds.asked(link, turn)
                self._on_offer(link, message, turn)
                self._merged.notify_if_outdated(link, message.offer, turn)
                self._rounds.ages.hear(link.peer, message.offer.age)
            case Gone(digest):
                self._fetcher.on_gone(link, digest, turn)
            case Have(digest):
                self._fetcher.on_have(link, digest, turn)

    def on_event(self, event: Event, turn: Turn) -> None:
        """Handle a finished job of the training process, a change of the data cap, or a user's
        pause.
        """
        match event:
            case Trained():
                self._rounds.on_trained(event, turn)
            case Merged():
                self._rounds.on_merged(event, turn)
            case BulkAllowed():
                self._fetcher.on_metered(turn)
            case PauseModels(paused):
                self._rounds.paused = self._fetcher.paused = paused
                self.tick(turn)

    def _on_offer(self, link: Link, signed: SignedOffer, turn: Turn) -> None:
        """Record an offer, if it is new. Raise RemoteError when its author didn't sign it."""
        offer = signed.offer
        if offer.author not in self._context.members:
            return
        news = self._fetcher.is_news(offer)
        equivocates = self._merged.equivocates(offer)
        if news or equivocates:  # else checking the signature is wasted time
            check_author(signed, self._context)
        if equivocates:
            turn.faults.append(
                (
                    offer.author,
                    RemoteError(EQUIVOCATED, PENALTY_EQUIVOCATED, code=Violation.EQUIVOCATION),
                )
            )
            self._merged.record_equivocation(signed)
            self._fetcher.drop(offer.author, turn, offer.sequence)
            self._fetcher.pull(turn)
        elif news:
            self._merged.signed(offer)
            link.models.offers += 1
            self._fetcher.consider(KnownOffer(signed, turn.now, 0.0, [link.peer], turn.now), turn)

    # --- time -------------------------------------------------------------------------------------

    @property
    def deadline(self) -> float:
        """Return when `tick` has something to do at the earliest (seconds)."""
        return min(self._rounds.deadline, self._fetcher.deadline)

    def tick(self, turn: Turn) -> None:
        """Drop old models, fetch new ones while there is room, and begin the next round when it is
        time.
        """
        self._fetcher.pull(turn)
        self._rounds.tick(turn)

    # --- looking in -------------------------------------------------------------------------------

    def status(self) -> GossipStatus:
        """Return the phase and the counts."""
        rounds = self._rounds
        own = self._rounds.own
        fetcher = self._fetcher
        return GossipStatus(
            phase=rounds.phase,
            merges=own.merges,
            merges_refused=own.merges_refused,
            models_ready=len(fetcher.ready),
            offers_known=len(fetcher.candidates),
            harmful=own.harm.harmful,
            paused=rounds.paused,
        )

    def save(self, state: SavedState, now: float) -> SavedState:
        """Add merged versions and partial fetches to `state`."""
        return replace(
            state,
            merged=self._merged.saved,
            partials=self._fetcher.partials(now),
        )

    def _is_good(self, signed: SignedOffer) -> bool:
        """Return True if an offer from the disk would be accepted from a peer."""
        try:
            check_claims(signed.offer, self._context)
            check_author(signed, self._context)
        except RemoteError:
            return False
        return signed.offer.author != self._context.identity.peer
