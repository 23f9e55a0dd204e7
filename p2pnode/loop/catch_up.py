"""Bring a training loop's model up to date before its first step, or fail.

Steps from old weights would repeat what the swarm has learned meanwhile, and the sum of both would
overshoot. So `join` waits: for the initial weights while its node starts, and then for the peers'
updates. Only a member that has joined before may continue without a peer, from its own copy.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from p2pnode.config.units import format_size
from p2pnode.errors import ConfigError, ControlError, ErrorCode, NotRunning
from p2pnode.loop.model import LoopModel
from p2pnode.loop.notices import notify, printable
from p2pnode.monitoring.client import ask, fetch_status
from p2pnode.monitoring.status import NodeStatus, RefusalKind
from p2pnode.network.access.joining import is_first_join, record_join
from p2pnode.storage.directory import LOG_FILE

# Time to ask a partner to start, but less than the ten minutes for which NCCL's other ranks wait.
TIMEOUT_S = 300.0
# A returning member looks for peers for the minimum, and longer while its dials are unanswered.
CONNECT_S_MIN = 2.0
CONNECT_S_MAX = 20.0  # The transport's limit for one dial.
ADOPTIONS_MAX = 3  # A member that needs more checkpoints in a row is not catching up. Not tuned.
NOTICE_INTERVAL_S = 3.0
POLL_INTERVAL_S = 0.02


class CatchUp:
    """Follows a joining node's status, and reports on stderr what it is waiting for.

    Args:
        directory: The node's data directory.
        timeout_s: How long the node may make no progress.
    """

    def __init__(self, directory: Path, timeout_s: float) -> None:
        self._directory = directory
        self._timeout_s = timeout_s
        self._begin_wait()

    def _begin_wait(self) -> None:
        self._progress: tuple[float, ...] = ()  # The furthest so far.
        self._deadline = time.monotonic() + self._timeout_s
        self._next_notice_at = time.monotonic() + NOTICE_INTERVAL_S
        self._notice = ""

    def check_startup(self) -> None:
        """Poll a node that is starting. Raises `ConfigError` if its initial weights are overdue."""
        with suppress(ControlError, NotRunning, TimeoutError):
            status = fetch_status(self._directory)
            if status.joining is not None:
                self._check_progress(status)

    def run(self, loop: LoopModel) -> None:
        """Apply the updates that peers already have. All ranks must call this.

        Raises:
            ConfigError: They did not arrive, or the node has stopped. Only rank 0 raises this.
        """
        ranks = loop.ranks
        if ranks is not None and not ranks.is_leader:
            while ranks.broadcast_int(0):
                loop.run_waiting_job()
            return
        try:
            for _ in self._while_behind():
                if ranks is not None:
                    ranks.broadcast_int(1)
                loop.run_waiting_job()
                time.sleep(POLL_INTERVAL_S)
        except (ControlError, NotRunning, TimeoutError) as error:
            raise ConfigError(
                f"the node failed while it was joining; see {self._directory / LOG_FILE}",
                code=ErrorCode.NODE_START_FAILED,
            ) from error
        finally:
            if ranks is not None:
                ranks.broadcast_int(0)

    def _while_behind(self) -> Iterator[None]:
        """Yield until the node has caught up. It publishes no updates meanwhile."""
        directory = self._directory
        is_first = is_first_join(directory)
        status = fetch_status(directory)
        if not is_first and (status.ledger is None or self._is_only_member()):
            return
        last_seen_at = time.monotonic()
        self._begin_wait()
        ask(directory, {"do": "hold"})
        while not (status.ledger.caught_up if status.ledger else status.peers):
            if status.peers:
                last_seen_at = time.monotonic()
            elif is_first and not status.peers_connecting:
                _check_not_refused(status)
            connect_s = CONNECT_S_MAX if status.peers_connecting else CONNECT_S_MIN
            if is_first or status.peers:
                self._check_progress(status)
            elif time.monotonic() - last_seen_at > connect_s:
                break
            yield
            status = fetch_status(directory)
        ask(directory, {"do": "release"})
        if is_first:
            record_join(directory)

    def _is_only_member(self) -> bool:
        inviters = [row["invited_by"] for row in ask(self._directory, {"do": "peers"})["roster"]]
        return inviters == [None]

    def _check_progress(self, status: NodeStatus) -> None:
        now = time.monotonic()
        if (progress := _progress(status)) > self._progress:
            self._progress = progress
            self._deadline = now + self._timeout_s
        activity = printable(_describe(status))
        if now > self._deadline:
            raise ConfigError(
                f"could not join after {self._timeout_s:g} s without progress while {activity}",
                code=ErrorCode.JOIN_TIMED_OUT,
                subject="timeout_s",
            )
        if status.ledger is not None and status.ledger.adoptions > ADOPTIONS_MAX:
            raise ConfigError(
                "could not join, because the shared model changes faster than this link downloads "
                "it; use a faster link, or join before the other members train",
                code=ErrorCode.JOIN_TIMED_OUT,
            )
        if now >= self._next_notice_at and activity != self._notice:
            states_limit = not self._notice and math.isfinite(self._timeout_s)
            limit = f" (gives up after {self._timeout_s:g} s without progress)"
            notify(activity + limit if states_limit else activity)
            self._notice = activity
            self._next_notice_at = now + NOTICE_INTERVAL_S


def _check_not_refused(status: NodeStatus) -> None:
    """Waiting does not help if settings or versions differ."""
    for refusal in status.refusals:
        if refusal.kind in (RefusalKind.HANDSHAKE, RefusalKind.BANNED):
            raise ConfigError(printable(refusal.reason), code=ErrorCode.JOIN_REFUSED)


def _progress(status: NodeStatus) -> tuple[float, ...]:
    """Return a key that rises with each entry or chunk that arrives or is applied."""
    pending = status.ledger.pending if status.ledger else 0
    return status.ledger_entries or 0, -pending, sum(fetch.chunks for fetch in status.fetches)


def _describe(status: NodeStatus) -> str:
    for fetch in status.fetches:
        if not fetch.parked:
            fraction = fetch.chunks / fetch.chunks_total
            return f"downloading the swarm's weights: {fraction:.0%} of {format_size(fetch.size)}"
    if status.peers and status.ledger is not None:
        if outstanding := status.ledger.missing + status.ledger.pending:
            return f"downloading the swarm's updates: {outstanding:,} entries left"
        return "waiting for the shared model, which a script sends only during step() or idle()"
    problem = status.joining.error if status.joining else None
    if status.refusals:
        problem = status.refusals[0].reason
    return f"waiting for a member of the swarm: {problem or 'none is connected'}"
