"""Keep a paused member's model while its peers' updates make the shared model clearly worse.

A model forgets the data of members that do not train. One laptop that is left running would thus
ruin what a paused swarm has learned. The sum must still follow the ledger, so the guard holds a
copy of the best shared model since the pause.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from p2pnode.learning.ledger import MILD_REGRESSION
from p2pnode.learning.scorer import Scorer, assess_scores, is_better
from p2pnode.protocols.encoding.tensors import Model
from p2pnode.protocols.sparse.model import SparseModel
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import LogId

# Updates of one author between two checks. If all members pause, fewer are on their way. Not tuned.
CHECK_UPDATES = 4


class PauseGuard:
    """Follows the shared model from now on, at the cost of one copy.

    Attributes:
        kept: The model to use instead of the shared model, or None while that is about as good.
    """

    def __init__(self, model: SparseModel, scorer: Scorer) -> None:
        self.kept: Model | None = None
        self._model = model
        self._scorer = scorer
        self._best = model.split(model.shared_parameters())
        self._unchecked = Counter[LogId]()  # Entries.

    def on_applied(self, added: Sequence[EntryRange]) -> None:
        """Count entries that are now in the sum, and check the shared model if that is due."""
        code = self._model.code
        for entries in added:
            self._unchecked[entries.log] += len(entries.codes) // code.entry_bytes
        if max(self._unchecked.values(), default=0) >= CHECK_UPDATES * code.slices:
            self._unchecked.clear()
            self._check()

    def _check(self) -> None:
        current = self._model.split(self._model.shared_parameters())
        scores = self._scorer.score(self._best, current)
        if scores is None:
            return
        assessment = assess_scores(scores)
        is_worse = bool(assessment.absurdity) or assessment.regression > MILD_REGRESSION
        self.kept = self._best if is_worse else None
        if not is_worse and is_better(scores[1], scores[0]):
            self._best = current
