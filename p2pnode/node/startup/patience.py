"""Report what a joining node is waiting for, and give up when it makes no progress."""

import math
import time
from collections.abc import Iterable
from typing import Protocol

from p2pnode.config.units import format_size
from p2pnode.errors import ConfigError, ErrorCode, split_hints
from p2pnode.node.reporting.visitors import describe_visitor
from p2pnode.notices import printable
from p2pnode.protocols.core.status import DownloadStatus
from p2pnode.protocols.membership.run_choice import is_on_the_way
from p2pnode.protocols.membership.visits import Visitor
from p2pnode.protocols.wire.messages import RunNotice

# A member looks for peers for the minimum, and longer while its dials are unanswered.
CONNECT_S_MIN = 2.0
CONNECT_S_MAX = 20.0  # The transport's limit for one dial.
NOTICE_INTERVAL_S = 3.0
POLL_INTERVAL_S = 0.02


class Notify(Protocol):
    """Shows a line to the user, and what to do about it."""

    def __call__(self, line: str, /, *hints: str) -> None: ...


class Patience:
    """One wait.

    Args:
        notify: Shows a line to the user.
        timeout_s: How long there may be no progress.
    """

    def __init__(self, notify: Notify, timeout_s: float) -> None:
        self._notify = notify
        self._timeout_s = timeout_s
        self._progress: tuple[float, ...] = ()  # The furthest so far.
        self._deadline = time.monotonic() + timeout_s
        self._next_notice_at = time.monotonic() + NOTICE_INTERVAL_S
        self._notice = ""

    def check(self, activity: str, progress: tuple[float, ...] = ()) -> None:
        """Report `activity` and its hints if it is news. `progress` rises with all that arrives.

        Raises:
            ConfigError: The time is up.
        """
        now = time.monotonic()
        if progress > self._progress:
            self._progress = progress
            self._deadline = now + self._timeout_s
        activity, hints = split_hints(activity)
        activity = printable(activity)
        if now > self._deadline:
            raise ConfigError(
                f"could not join after {self._timeout_s:g} s without progress while {activity}",
                *map(printable, hints or ["check that the other members are running"]),
                "to wait longer, raise timeout_s",
                code=ErrorCode.JOIN_TIMED_OUT,
                subject="timeout_s",
            )
        if now >= self._next_notice_at and activity != self._notice:
            states_limit = not self._notice and math.isfinite(self._timeout_s)
            limit = f" (gives up after {self._timeout_s:g} s without progress)"
            self._notify(
                activity + limit if states_limit else activity,
                *map(printable, hints),
            )
            self._notice = activity
            self._next_notice_at = now + NOTICE_INTERVAL_S


def count_chunks(downloads: Iterable[DownloadStatus]) -> int:
    """Return the progress of some downloads."""
    return sum(download.chunks for download in downloads)


def describe_download(downloads: Iterable[DownloadStatus]) -> str:
    """Describe the first download that is under way, or return an empty string."""
    for download in downloads:
        if not download.parked:
            fraction = download.chunks / download.chunks_total
            size = format_size(download.size)
            return f"downloading the run's weights: {fraction:.0%} of {size}"
    return ""


def describe_missing(own: RunNotice, visitors: Iterable[Visitor], present: int, wanted: int) -> str:
    """Describe a wait for `min_members`, and where the other members are."""
    missing = wanted - present
    members = "member" if missing == 1 else "members"
    text = f"waiting for {missing} more {members} ({present} of {wanted} are here)"
    return "; ".join([text, *describe_elsewhere(own, visitors)])


def describe_elsewhere(own: RunNotice, visitors: Iterable[Visitor]) -> list[str]:
    """Describe the connected members that are not coming to this member's run."""
    return sorted(
        describe_visitor(own, visitor)
        for visitor in visitors
        if visitor.absent_s is None and not is_on_the_way(own, visitor)
    )
