"""CPU time as a core of its own would need it.

The same work takes twice as long while a neighbor uses the core too.
"""

from __future__ import annotations

import time

# The work in `slowdown` on a server's core without a neighbor, Python 3.11 (measured; with one
# 0.0077).
ALONE_S = 0.0042


def slowdown() -> float:
    """Return how many times slower than a core of its own this one is just now; at least 1."""
    began = time.thread_time()
    for number in range(20_000):
        b"".join([memoryview(b"p2pnode")[number % 7 :]])
    return max(1.0, (time.thread_time() - began) / ALONE_S)
