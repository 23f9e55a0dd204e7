"""Log each fault of a peer as one line that fail2ban can parse (`docs/how-to/fail2ban.md`).

The core and the transport both report faults here, from any thread. The format is stable, and any
text that a peer may have chosen is quoted. Lines are rate-limited per IP address and in total, so a
flood cannot fill the disk. The next logged line reports how many were suppressed.

After this machine was suspended, handshakes time out through no fault of the peer. `until_woken`
detects the suspension, and faults without a penalty are then not logged for a while.
"""

from __future__ import annotations

import asyncio
import json
import logging
import math
import threading
import time

from p2pnode.protocols.api.token_buckets import TokenBucket, TokenBuckets
from p2pnode.protocols.wire.quoting import quote

log = logging.getLogger("p2pnode.peers")

LINES_BURST = 100  # For all addresses combined.
LINES_PER_S = 1.0  # At most 20 MB per day.
ADDRESS_LINES_BURST = 10  # Per address. By default, fail2ban bans after 5 lines.
# One address must leave room for the others.
ADDRESS_LINES_PER_S = 0.1
ADDRESSES_MAX = 1024  # Addresses with a token bucket: 100 kB.
CLOCK_CHECK_INTERVAL_S = 2.0
# A longer gap counts as a suspension. A busy machine is only seconds late, and peers drop a link
# after about this long.
SLEEP_S_MIN = 20.0
EXCUSED_S = 30.0  # After a suspension. Longer than the handshake timeout.


class FaultLog:
    """Rate-limits fault lines, and counts the suppressed ones."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._all = TokenBucket(LINES_PER_S, LINES_BURST)
        self._by_address = TokenBuckets[str](
            ADDRESS_LINES_PER_S, ADDRESS_LINES_BURST, ADDRESSES_MAX
        )
        self._suppressed = 0
        self.excused_from = math.inf  # Applies if the next clock check is overdue.
        self.excused_until = 0.0

    def shown(self, source: str, now: float) -> int | None:
        """Decide whether to log a fault from `source`.

        Returns:
            None to suppress the fault. Otherwise, the number of faults that were suppressed since
            the last logged one.
        """
        with self._lock:
            if not self._by_address.take(source, now) or not self._all.take(now):
                self._suppressed += 1
                return None
            suppressed = self._suppressed
            self._suppressed = 0
            return suppressed


_faults = FaultLog()


def _clock() -> float:
    """Return the seconds on a clock that, unlike `time.monotonic`, runs during a suspension."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


async def until_woken() -> float:
    """Wait until this machine or process has been suspended, and return for how many seconds."""
    try:
        while True:
            before = _clock()
            _faults.excused_from = before + SLEEP_S_MIN  # Other threads may resume first.
            await asyncio.sleep(CLOCK_CHECK_INTERVAL_S)
            now = _clock()
            if now - before > SLEEP_S_MIN:
                _faults.excused_until = now + EXCUSED_S
                return now - before
    finally:
        _faults.excused_from = math.inf


def peer_fault(peer: str, address: str, reason: str, penalty: float = 0.0) -> None:
    """Log a peer's fault.

    Args:
        peer: The peer id, or an empty string if it is unknown.
        address: The peer's multiaddr, or an empty string if it is unknown.
        reason: What the peer did.
        penalty: The penalty points for the fault, if any.
    """
    if not penalty and not _faults.excused_until < _clock() < _faults.excused_from:
        return
    source = address.split("/")[2] if address.count("/") > 2 else peer
    suppressed = _faults.shown(source, time.monotonic())
    if suppressed is None:
        return
    if suppressed:
        log.warning(
            "PEER_FAULT peer=- addr=- reason=%s penalty=0",
            json.dumps(f"and {suppressed} more that weren't shown"),
        )
    log.warning(
        "PEER_FAULT peer=%s addr=%s reason=%s penalty=%g",
        peer or "-",
        quote(address or "-"),
        json.dumps(reason),
        penalty,
    )
