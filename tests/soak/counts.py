"""Counts trials and failures, and keeps the first failure messages.

Results are rendered as text or as JSON. Counting is thread-safe.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

COMPLAINTS_MAX = 20  # further failures are only counted


@dataclass(slots=True)
class Outcome:
    """The result of a soak scenario.

    `figures` holds additional measurements, and `skipped` is the reason if it did not run.
    """

    name: str
    skipped: str = ""
    figures: dict[str, Any] = field(default_factory=dict)
    complaints: list[str] = field(default_factory=list)
    _failed: dict[str, int] = field(default_factory=dict)
    _of: dict[str, int] = field(default_factory=dict)
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def tried(self, key: str, complaint: str = "", count: int = 1) -> None:
        """Record `count` trials of `key`. A `complaint` means that one of them failed."""
        with self._lock:
            self._of[key] = self._of.get(key, 0) + count
            self._failed[key] = self._failed.get(key, 0) + bool(complaint)
            if complaint and len(self.complaints) < COMPLAINTS_MAX:
                self.complaints.append(f"{key}: {complaint}")

    @property
    def counts(self) -> dict[str, tuple[int, int]]:
        """Return the failures and trials for each key."""
        return {key: (self._failed[key], of) for key, of in self._of.items()}

    @property
    def failed(self) -> int:
        return sum(self._failed.values())

    def judge(self) -> Outcome:
        """Fail if any trial failed."""
        assert not self.failed, "\n".join(self.complaints)
        return self

    def document(self) -> dict[str, Any]:
        """Return the document for `--json`."""
        counts = {key: {"failed": failed, "of": of} for key, (failed, of) in self.counts.items()}
        return {
            "name": self.name,
            "skipped": self.skipped or None,
            "counts": counts,
            "figures": self.figures,
            "complaints": self.complaints,
        }


def quantile(values: Sequence[float], share: float) -> float | None:
    """Return the `share` quantile, or None if there are no values."""
    ordered = sorted(values)
    return round(ordered[min(len(ordered) - 1, int(share * len(ordered)))], 3) if ordered else None
