"""Bring a training loop's model up to date before its first step.

A loop never waits, and a small model takes hundreds of steps while its node connects. If those
steps started from old weights, they would repeat what the swarm has learned meanwhile, and the sum
of both would overshoot.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from p2pnode.errors import ControlError, NotRunning
from p2pnode.loop.model import LoopModel
from p2pnode.monitoring.client import ask, fetch_status

CONNECT_S_MAX = 2.0  # A few round trips. Every start without a peer costs this much. Not tuned.
CATCH_UP_S_MAX = 15.0  # After that, the loop trains while the node fetches the rest. Not tuned.
POLL_INTERVAL_S = 0.02


def catch_up(loop: LoopModel, directory: Path, *, is_invited: bool) -> None:
    """Apply the updates that peers already have, if there are peers. All ranks must call this."""
    ranks = loop.ranks
    if ranks is None or ranks.is_leader:
        for _ in _while_behind(directory, is_invited=is_invited):
            if ranks is not None:
                ranks.broadcast_int(1)
            loop.run_waiting_job()
            time.sleep(POLL_INTERVAL_S)
        if ranks is not None:
            ranks.broadcast_int(0)
    else:
        while ranks.broadcast_int(0):
            loop.run_waiting_job()


def _while_behind(directory: Path, *, is_invited: bool) -> Iterator[None]:
    """Yield until the node has caught up. It publishes no updates meanwhile."""
    with suppress(ControlError, NotRunning, TimeoutError):  # A node that stops is reported.
        ask(directory, {"do": "release"})  # A daemon's previous loop may have left a hold.
        status = fetch_status(directory)
        if status.ledger is None or not (is_invited or status.ledger.authors > 1):
            return
        started = time.monotonic()
        ask(directory, {"do": "hold"})
        try:
            while status.ledger is not None and not status.ledger.caught_up:
                if time.monotonic() - started > (CATCH_UP_S_MAX if status.peers else CONNECT_S_MAX):
                    return
                yield
                status = fetch_status(directory)
        finally:
            ask(directory, {"do": "release"})
