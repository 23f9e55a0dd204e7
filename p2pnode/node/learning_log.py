"""Log a node's training progress, about once a minute."""

from __future__ import annotations

import logging
import time
from collections.abc import Iterable
from typing import Any

from p2pnode.protocols.wire.identity import PeerId, peer_text
from p2pnode.storage.best_model import Score

NAMED_MAX = 4  # peers in a line
LINE_S = 60.0  # between two lines; a model that learns fast has a new best with each test


class LearningLog:
    """Log lines about the learning of one node.

    `is_share`: the task's metric goes from 0 to 1 and is shown as percent.
    """

    def __init__(self, *, is_share: bool) -> None:
        self._is_share = is_share
        self._said_at = time.monotonic()
        self._new_best_at = -LINE_S  # when a new best was last logged
        self._last = "not tested yet"
        self._best = ""
        self._merged = False

    def tested(self, figures: dict[str, Any], score: Score | None, best: Score | None) -> None:
        """Log a test of the model if it is the best yet, at most once a minute.

        `best`: of all models before it.
        """
        if score is None:
            return
        self._last = f"{score.metric} {self._shown(score)} on test data"
        is_best = score.beats(best)
        self._best = "the best so far" if is_best or best is None else f"best {self._shown(best)}"
        now = time.monotonic()
        if is_best and now - self._new_best_at >= LINE_S:
            self._new_best_at = now
            self._say(figures)

    def came_in(self, authors: Iterable[PeerId]) -> None:
        """Log the first merge since the start, with the `authors` of the merged work."""
        names = [peer_text(author) for author in authors] if not self._merged else []
        if names:
            self._merged = True
            others = f" and {len(names) - NAMED_MAX} others" if len(names) > NAMED_MAX else ""
            log.info(
                "first merge since the start: the model now has what was learned by %s%s",
                ", ".join(names[:NAMED_MAX]),
                others,
            )

    def look(self, figures: dict[str, Any]) -> None:
        """Log the progress if nothing was logged for a minute."""
        if time.monotonic() - self._said_at >= LINE_S:
            self._say(figures)

    def _shown(self, score: Score) -> str:
        return (
            f"{100 * score.value:.1f} %"
            if self._is_share and not score.lower_is_better
            else f"{score.value:.4g}"
        )

    def _say(self, figures: dict[str, Any]) -> None:
        self._said_at = time.monotonic()
        loss = figures["train_loss"]
        log.info(
            "learning: %s%s; train loss %s after %s steps here; %s merges, %s peers",
            self._last,
            f" ({self._best})" if self._best else "",
            "unknown" if loss is None else f"{loss:.4g}",
            *(f"{figures[key]:,}" for key in ("steps", "merges", "peers")),
        )


log = logging.getLogger(__name__)
