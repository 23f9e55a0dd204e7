"""Log a node's training progress, about once a minute."""

import logging
import time
from collections.abc import Callable, Iterable
from typing import Any

from p2pnode.protocols.wire.identity import PeerId

NAMED_MAX = 4  # Peers named per line.
LINE_S = 60.0  # Between lines.


class LearningLog:
    """Logs the progress of one node.

    Args:
        metric: Name of the task's metric.
        is_share: True if that metric is a fraction, which is then shown as a percentage.
        is_admitted: Returns False while no member has admitted the node.
        name_of: Returns a member's name.
    """

    def __init__(
        self,
        *,
        metric: str,
        is_share: bool,
        is_admitted: Callable[[], bool],
        name_of: Callable[[PeerId], str],
    ) -> None:
        self._name_of = name_of
        self._is_admitted = is_admitted
        self._metric = metric
        self._is_share = is_share
        self._logged_at = time.monotonic()
        self._score_text = ""  # Of the last evaluation.
        self._has_merged = False

    def record_evaluation(self, figures: dict[str, Any]) -> None:
        """Remember an evaluation's score for the next line. The first score is logged at once."""
        if score := self._describe_score(figures):
            is_first = not self._score_text
            self._score_text = f"{score} on test data"
            if is_first:
                self._log_progress(figures)

    def record_merge(self, authors: Iterable[PeerId]) -> None:
        """Log the first merge since startup."""
        names = [self._name_of(author) for author in authors] if not self._has_merged else []
        if names:
            self._has_merged = True
            others = f" and {len(names) - NAMED_MAX} others" if len(names) > NAMED_MAX else ""
            log.info(
                "first merge since the start: the model now includes updates from %s%s",
                ", ".join(names[:NAMED_MAX]),
                others,
            )

    def log_if_due(self, figures: dict[str, Any]) -> None:
        """Log the progress if nothing was logged for a minute."""
        if time.monotonic() - self._logged_at >= LINE_S:
            self._log_progress(figures)

    def _describe_score(self, figures: dict[str, Any]) -> str:
        """Return the metric, or else the loss, or else an empty string."""
        value = figures["metrics"].get(self._metric)
        if value is not None:
            text = f"{100 * value:.1f} %" if self._is_share else f"{value:.4g}"
            return f"{self._metric} {text}"
        loss = figures["test_loss"]
        return "" if loss is None else f"loss {loss:.4g}"

    def _log_progress(self, figures: dict[str, Any]) -> None:
        self._logged_at = time.monotonic()
        loss = figures["train_loss"]
        log.info(
            "%s: %s; train loss %s after %s steps here; %s merges, %s peers",
            "learning" if self._is_admitted() else "training alone, not admitted yet",
            self._score_text or "not evaluated yet",
            "unknown" if loss is None else f"{loss:.4g}",
            f"{figures['steps']:,}",
            f"{figures['merges']:,}",
            f"{figures['peers']:,}",
        )


log = logging.getLogger(__name__)
