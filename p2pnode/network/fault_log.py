"""Logs each fault of a peer as one line that fail2ban can read (`docs/fail2ban.md`).

Owns the format of that line, for all reporters of faults: the core (frames), the transport
(handshakes, connection floods) and the gate (non-members). The format never changes, and text that
a peer may have chosen is quoted. A flood of faults can't fill the disk: lines are limited for each
IP address and in total, and the next line says how many were left out. Safe from any thread.

After this machine has slept, handshakes and deadlines fail through no fault of a peer.
`until_woken` notices the sleep, and faults without a penalty aren't logged for a while.
"""

from __future__ import annotations

import asyncio
import json
import logging
import math
import threading
import time

from p2pnode.protocols.api.token_buckets import TokenBucket, TokenBuckets

log = logging.getLogger("p2pnode.peers")

LINES_BURST = 100  # in a row, for all addresses together
LINES_PER_S = 1.0  # after the burst: 20 MB a day at most
ADDRESS_LINES_BURST = 10  # in a row, for one address: fail2ban's default bans after 5
# After the burst: an address that isn't banned leaves room for other addresses.
ADDRESS_LINES_PER_S = 0.1
ADDRESSES_MAX = 1024  # whose buckets are remembered; 100 kB
LOOK_S = 2.0  # between two looks at the clock
# Without a look: a busy machine is seconds late, and peers give a link up about then.
SLEEP_S_MIN = 20.0
EXCUSED_S = 30.0  # after waking: longer than the deadline of a handshake


class FaultLog:
    """Decides whether a fault is logged, and counts those that aren't."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._all = TokenBucket(LINES_PER_S, LINES_BURST)
        self._by_address = TokenBuckets[str](
            ADDRESS_LINES_PER_S, ADDRESS_LINES_BURST, ADDRESSES_MAX
        )
        self._hidden = 0
        self.excused_from = math.inf  # if the next look at the clock hasn't come by then
        self.excused_until = 0.0

    def shown(self, source: str, now: float) -> int | None:
        """Return None to leave this fault out of the log.

        Else return the number of faults left out since the last logged one.
        """
        with self._lock:
            if not self._by_address.take(source, now) or not self._all.take(now):
                self._hidden += 1
                return None
            hidden = self._hidden
            self._hidden = 0
            return hidden


_faults = FaultLog()


def _clock() -> float:
    """Return seconds by a clock that runs while the machine sleeps; `time.monotonic` stands still
    then.
    """
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


async def until_woken() -> float:
    """Wait until this machine has slept, or this process has stood still.

    Return for how many seconds.
    """
    try:
        while True:
            before = _clock()
            _faults.excused_from = before + SLEEP_S_MIN  # other threads may wake first
            await asyncio.sleep(LOOK_S)
            if (now := _clock()) - before > SLEEP_S_MIN:
                _faults.excused_until = now + EXCUSED_S
                return now - before
    finally:
        _faults.excused_from = math.inf


def peer_fault(peer: str, address: str, reason: str, penalty: float = 0.0) -> None:
    """Log a peer's fault.

    `peer`: its id as text; `address`: a multiaddr ('' when unknown); `penalty`: points, 0 for none.
    """
    if not penalty and not _faults.excused_until < _clock() < _faults.excused_from:
        return
    source = address.split("/")[2] if address.count("/") > 2 else peer
    hidden = _faults.shown(source, time.monotonic())
    if hidden is None:
        return
    if hidden:
        log.warning(
            "PEER_FAULT peer=- addr=- reason=%s penalty=0",
            json.dumps(f"and {hidden} more that weren't shown"),
        )
    log.warning(
        "PEER_FAULT peer=%s addr=%s reason=%s penalty=%g",
        peer or "-",
        address or "-",
        json.dumps(reason),
        penalty,
    )
