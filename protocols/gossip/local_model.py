"""The local model's history, its offers, and the effect of other authors' models on it.

This is shared by all modes that exchange whole models; each mode decides when to train and merge.
Every offer gets a new sequence number, so a node never signs two models under one number.
"""

import math
from collections.abc import Sequence

from p2pnode.protocols.api.effects import ReportKind, TrainModel
from p2pnode.protocols.api.events import Merged, ModelTrained
from p2pnode.protocols.api.links import Link
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.errors import RemoteError, Violation
from p2pnode.protocols.gossip.offers import check_author
from p2pnode.protocols.gossip.round_length import RoundLength
from p2pnode.protocols.learning_mode import ModeContext
from p2pnode.protocols.wire.fields import UINT_MAX
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import Limits, remember
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.protocols.wire.messages import Offer, SignedOffer
from p2pnode.protocols.wire.signatures import sign_offer

PENALTY_BAD_MODEL = 60.0  # The model is signed, but does not match the schema or is not finite.
HARM_THRESHOLD = 3  # An author is reported at this count.
START_ROOM = 1 << 20  # Numbers to skip above a returned offer: more than that run can have used.
# Per start. A wrong clock needs one or two raises; two copies of a node would raise forever.
RAISES_MAX = 3


class HarmCounts(dict[PeerId, int]):
    """For each author, the merges that its models spoiled minus those that they took part in.

    A merge is spoiled if it was kept only without the author's model, or was rejected with that
    model alone. On skewed data an honest author spoils an occasional merge but contributes to many,
    whereas an attacker's count grows. The count only leads to a report; the user decides.
    """

    def __init__(self, limits: Limits) -> None:
        super().__init__()
        self._limits = limits

    @property
    def harmful(self) -> tuple[PeerId, ...]:
        """The authors at or above the threshold."""
        return tuple(author for author, count in self.items() if count >= HARM_THRESHOLD)

    def increase(self, author: PeerId) -> bool:
        """Count a spoiled merge. Return True if the author has just reached the threshold."""
        remember(self, author, self.get(author, 0) + 1, self._limits.scores_max)
        return self[author] == HARM_THRESHOLD

    def decrease(self, author: PeerId) -> None:
        """Count a kept merge that included the author's model."""
        if self.get(author, 0) > 1:
            self[author] -= 1
        else:
            self.pop(author, None)


class LearnedModel:
    """Applies the results of training and merging to the core's `ModelState`.

    Args:
        adapts_steps: True if a round may be longer than requested; see `round_length`.

    Attributes:
        merges: Number of merges that were kept.
        merges_refused: Number of merges that were rolled back.
        distance: That of the last merge; see `MergeResult`.
        harm: Tracks authors whose models spoil merges.
    """

    def __init__(self, context: ModeContext, *, adapts_steps: bool) -> None:
        self._context = context
        self._length = RoundLength() if adapts_steps else None
        self._model = context.model
        self._samples = context.samples  # Grows if the data set does.
        self._raises = 0  # Of the sequence number, since this start.
        self.merges = 0
        self.merges_refused = 0
        self.distance = math.nan
        self.harm = HarmCounts(context.limits)

    def request_steps(self, steps: int, steps_max: float, turn: Turn) -> None:
        """Start a training job."""
        if self._length is not None:
            steps = self._length.choose(steps, model_size=self._model.size)
        turn.add(TrainModel(int(min(steps, steps_max)), age=self._model.age))

    def take_steps(self, event: ModelTrained, turn: Turn) -> None:
        """Apply the result of local training."""
        model = self._model
        age_max = self._context.limits.age_max
        self._replace(event.digest, event.size, turn)
        if self._length is not None:
            publish_s = event.seconds - event.learning_s
            self._length.record_training(
                event.steps, learning_s=event.learning_s, publish_s=publish_s, loss=event.loss
            )
        model.steps += event.steps
        model.age = min(model.age + event.steps, age_max)
        if event.samples:
            self._samples = min(event.samples, age_max)

    def take_merge(self, event: Merged, inputs: Sequence[Offer], turn: Turn) -> list[Offer]:
        """Apply the result of a merge, and return the offers among `inputs` that it used."""
        used = [offer for offer in inputs if offer.digest in event.used]
        self.distance = event.distance
        if self._length is not None:
            self._length.record_merge(duration_s=event.seconds, loss=event.loss)
        if event.kept:
            self._record_kept(used, turn)
        else:
            self._record_refused(event, inputs, turn)
        self._blame_authors(event, inputs, turn)
        self._replace(event.digest, event.size, turn)
        return used

    def sign_offer(self) -> SignedOffer:
        """Sign an offer of the current model under a new sequence number."""
        model = self._model
        identity = self._context.identity
        model.sequence += 1
        offer = Offer(
            author=identity.peer,
            sequence=model.sequence,
            age=model.age,
            samples=self._samples,
            digest=model.digest,
            size=model.size,
        )
        return sign_offer(identity, self._context.scope, offer, pull=False)

    def set_age(self, age: int) -> None:
        """State the age of a merged or adopted model, for which each mode has its own rule."""
        self._model.age = age

    def raise_sequence(self, link: Link, signed: SignedOffer, turn: Turn) -> None:
        """Continue this node's sequence numbers above one of its own offers that a peer returned.

        Raises:
            RemoteError: The offer is forged.
        """
        sequence = signed.offer.sequence
        if sequence <= self._model.sequence:
            return
        check_author(signed, self._context)
        if self._raises == RAISES_MAX:
            text = "another running node has this node's identity"
            turn.report(ReportKind.COPIED, link.peer, text)
            return
        self._raises += 1
        self._model.sequence = min(sequence + START_ROOM, UINT_MAX - START_ROOM)
        turn.report(ReportKind.OUTDATED, link.peer, "it knows newer models of this node")

    def _replace(self, digest: Digest, size: int, turn: Turn) -> None:
        self._context.refs.keep(digest)
        self._context.refs.release(self._model.digest, turn)
        self._model.digest = digest
        self._model.size = size

    def _record_kept(self, used: Sequence[Offer], turn: Turn) -> None:
        self.merges += 1
        for offer in used:
            self.harm.decrease(offer.author)
            if link := self._context.active.get(offer.author):
                link.models.merges += 1
                link.models.merged_at = turn.now
        authors = tuple(offer.author for offer in used)
        turn.report(ReportKind.MERGED, None, f"{len(used)} models", authors=authors)

    def _record_refused(self, event: Merged, inputs: Sequence[Offer], turn: Turn) -> None:
        self.merges_refused += 1
        if math.isfinite(event.loss):
            cause = "worsened the local model beyond the tolerance"
        else:
            cause = "weren't merged: they don't fit, or can't be written"
        authors = tuple(offer.author for offer in inputs)
        turn.report(
            ReportKind.MERGE_REFUSED, None, f"{len(inputs)} models {cause}", authors=authors
        )

    def _blame_authors(self, event: Merged, inputs: Sequence[Offer], turn: Turn) -> None:
        faults = dict(event.faults)
        for offer in inputs:
            if offer.digest in faults:
                reason = f"model refused: {faults[offer.digest]}"
                error = RemoteError(reason, PENALTY_BAD_MODEL, code=Violation.BAD_MODEL)
                turn.faults.append((offer.author, error))
            if offer.digest in event.harmful and self.harm.increase(offer.author):
                text = "merges are refused because of its models"
                turn.report(ReportKind.HARMFUL, offer.author, text)
