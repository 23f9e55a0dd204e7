"""Number the starts of a node, so that no two of them sign the same position.

This is invariant S3 in ARCHITECTURE.md.
"""

import secrets
import sqlite3
import time
from contextlib import suppress

from p2pnode.protocols.wire.identity import START_BITS
from p2pnode.storage.store import Store

CLOCK_S_MAX = 0xF0 << 24  # The year 2097. A later clock is wrong, and would use up the numbers.
RANDOM_BITS = START_BITS - 1  # The top bit stays 0, so that a start can count upward.
START_NOTE = "start"  # The store's key for the number of the last start.


def start_number(store: Store) -> int:
    """Return a number above that of every earlier start: Unix seconds, followed by random bits.

    The layout is `seconds | 0 | 20 random bits`. The zero bit leaves room for at least 2^20 model
    sequence numbers below the next second. If the clock went back and the store is an old copy,
    peers report it; see `p2pnode.protocols.gossip.versions`.
    """
    newest = store.checkpoints.newest
    noted = store.note(START_NOTE) or ""
    last = max(newest.sequence if newest else 0, int(noted) if noted.isdecimal() else 0)
    seconds = max(min(int(time.time()), CLOCK_S_MAX), (last >> START_BITS) + 1)
    number = seconds << START_BITS | secrets.randbits(RANDOM_BITS)
    # A full disk must not stop the start. The note only matters if the clock goes back.
    with suppress(sqlite3.Error):
        store.put_note(START_NOTE, str(number))
    return number
