"""The local model's history, its offers, and the effect of other authors' models on it.

This is shared by all modes that exchange whole models; each mode decides when to train and merge.
Every offer gets a new sequence number, so a node never signs two models under one number.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence

from p2pnode.protocols.api.effects import ReportKind
from p2pnode.protocols.api.events import Merged, Trained
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.errors import RemoteError, Violation
from p2pnode.protocols.learning_mode import ModeContext
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import Limits, remember
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.protocols.wire.messages import Offer, SignedOffer
from p2pnode.protocols.wire.signatures import sign_offer

PENALTY_BAD_MODEL = 60.0  # signed and fetched, but not a model of the schema, or not finite

# Merges that an author's models spoiled, less those they served, before it is reported (guess).
TOLD = 3


class HarmCounts(dict[PeerId, int]):
    """Counts, above zero, of merges that an author's models spoiled.

    A merge counts if it was kept only without the author's model, or refused with it alone. Each
    kept merge with its model takes one off. With skewed data an honest model spoils a merge now and
    then, and serves many; an attacker's count grows. Users are told, and decide.
    """

    def __init__(self, limits: Limits) -> None:
        super().__init__()
        self._limits = limits

    def spoiled(self, author: PeerId) -> bool:
        """Count a merge that the author's model spoiled. Return True when to report the author."""
        remember(self, author, self.get(author, 0) + 1, self._limits.scores_max)
        return self[author] == TOLD

    def served(self, authors: Iterable[PeerId]) -> None:
        """Lower the counts of authors after a kept merge."""
        for author in authors:
            if self.get(author, 0) > 1:
                self[author] -= 1
            else:
                self.pop(author, None)

    @property
    def harmful(self) -> tuple[PeerId, ...]:
        """Return the authors to report."""
        return tuple(author for author, count in self.items() if count >= TOLD)


class LearnedModel:
    """Model of one node. `merges`: those that were kept."""

    def __init__(self, context: ModeContext) -> None:
        self._context = context
        self._model = context.model
        self._samples = context.samples  # may grow
        self.merges = self.merges_refused = 0
        self.harm = HarmCounts(context.limits)

    def _replace(self, digest: Digest, size: int, turn: Turn) -> None:
        self._context.refs.keep(digest)
        self._context.refs.release(self._model.digest, turn)
        self._model.digest = digest
        self._model.size = size

    def take_steps(self, event: Trained, turn: Turn) -> None:
        """Take over the result of local steps."""
        model = self._model
        age_max = self._context.limits.age_max
        self._replace(event.digest, event.size, turn)
        model.steps += event.steps
        model.age = min(model.age + event.steps, age_max)
        self._samples = min(event.samples, age_max) or self._samples

    def sign_offer(self, *, pull: bool) -> SignedOffer:
        """Return an offer of the model under a new sequence number.

        `pull`: ask for the receiver's next model in return.
        """
        model = self._model
        here = self._context
        model.sequence += 1
        offer = Offer(
            here.identity.peer, model.sequence, model.age, self._samples, model.digest, model.size
        )
        return sign_offer(here.identity, here.scope, offer, pull)

    def take_merge(self, event: Merged, inputs: Sequence[Offer], turn: Turn) -> list[Offer]:
        """Take over the result of a merge, and count which authors' models did good or harm.

        Return the offers that were used.
        """
        used = [offer for offer in inputs if offer.digest in event.used]
        if event.kept:
            self.merges += 1
            self.harm.served(offer.author for offer in used)
            distances = dict(event.distances)
            for offer in used:
                if link := self._context.active.get(offer.author):
                    link.models.merges = link.models.merges + 1
                    link.models.merged_at = turn.now
                    link.models.distance = distances.get(offer.digest)
            turn.report(
                ReportKind.MERGED,
                None,
                f"{len(used)} models",
                authors=tuple(offer.author for offer in used),
            )
        else:
            self.merges_refused += 1
            why = "made ours worse than tolerated"
            if not math.isfinite(event.loss):
                why = (
                    "weren't merged: they don't fit, can't be written, or the training loop has "
                    "ended"
                )
            turn.report(
                ReportKind.MERGE_REFUSED,
                None,
                f"{len(inputs)} models {why}",
                authors=tuple(offer.author for offer in inputs),
            )
        faults = dict(event.faults)
        for offer in inputs:
            if offer.digest in faults:
                turn.faults.append(
                    (
                        offer.author,
                        RemoteError(
                            f"model refused: {faults[offer.digest]}",
                            PENALTY_BAD_MODEL,
                            code=Violation.BAD_MODEL,
                        ),
                    )
                )
            if offer.digest in event.harmful and self.harm.spoiled(offer.author):
                turn.report(
                    ReportKind.HARMFUL, offer.author, "merges are refused because of its models"
                )
        self._replace(event.digest, event.size, turn)
        return used
