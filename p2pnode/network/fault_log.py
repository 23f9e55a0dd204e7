"""Log each fault of a peer as one line.

The core and the transport both report faults here, from any thread. Any text that a peer may have
chosen is quoted. Lines are rate-limited per IP address and in total, so a flood cannot fill the
disk. The next logged line reports how many were suppressed.
"""

import json
import logging
import threading
import time

from p2pnode.protocols.api.token_buckets import TokenBucket, TokenBuckets
from p2pnode.protocols.wire.quoting import quote

log = logging.getLogger("p2pnode.peers")

LINES_BURST = 100  # For all addresses combined.
LINES_PER_S = 1.0  # At most 20 MB per day.
ADDRESS_LINES_BURST = 10  # One address must leave room for the others.
ADDRESS_LINES_PER_S = 0.1
ADDRESSES_MAX = 1024  # Addresses with a token bucket: 100 kB.


class FaultLog:
    """Rate-limits fault lines, and counts the suppressed ones."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._all = TokenBucket(LINES_PER_S, LINES_BURST)
        self._by_address = TokenBuckets[str](
            ADDRESS_LINES_PER_S, ADDRESS_LINES_BURST, ADDRESSES_MAX
        )
        self._suppressed = 0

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


def peer_fault(peer: str, address: str, reason: str, penalty: float = 0.0) -> None:
    """Log a peer's fault.

    Args:
        peer: The peer id, or an empty string if it is unknown.
        address: The peer's multiaddr, or an empty string if it is unknown.
        reason: What the peer did.
        penalty: The penalty points for the fault, if any.
    """
    source = address.split("/")[2] if address.count("/") > 2 else peer
    suppressed = _faults.shown(source, time.monotonic())
    if suppressed is None:
        return
    if suppressed:
        log.warning("%d more faults of peers were not logged", suppressed)
    log.warning(
        "PEER_FAULT peer=%s addr=%s reason=%s penalty=%g",
        peer or "-",
        quote(address or "-"),
        json.dumps(reason),
        penalty,
    )
