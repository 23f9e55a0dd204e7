"""One finding: the check, its result, one sentence, and what to do next.

Owns the shape and the document made of findings, nothing else. Ids are frozen: scripts and tests
depend on them.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from enum import StrEnum
from functools import partial
from typing import Any

from p2pnode.errors import redact


class Level(StrEnum):
    """Result of a check.

    Only FAIL keeps nodes from meeting, or this one from running, and changes `doctor`'s exit
    status.
    """

    OK = "ok"
    WARN = "warn"
    FAIL = "fail"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class Finding:
    """`id`: the check; `text`: one sentence; `next`: what to do, '' when nothing; `about`: the
    address or file concerned.

    No field ever contains a part of an invitation.
    """

    level: Level
    id: str
    text: str
    next: str = ""
    about: str = ""

    def __post_init__(self) -> None:
        for name in ("text", "next", "about"):
            object.__setattr__(self, name, redact(getattr(self, name)))


ok = partial(Finding, Level.OK)
warn = partial(Finding, Level.WARN)  # it works, but less well than it could, or not for everybody
fail = partial(Finding, Level.FAIL)
unknown = partial(Finding, Level.UNKNOWN)  # it can't be checked here


def document(findings: Sequence[Finding]) -> dict[str, Any]:
    """Return the document that `p2pnode doctor --json` prints."""
    return {
        "ok": all(one.level is not Level.FAIL for one in findings),
        "findings": list(map(asdict, findings)),
    }
