"""Corrects CPU time for contention on a shared core.

The same work takes twice as long while a neighbor uses the core too.
"""

import time

# Seconds for the work in `slowdown`, measured on an idle server core with Python 3.11. On a shared
# core it took 0.0077.
ALONE_S = 0.0042


def slowdown() -> float:
    """Return how many times slower this core is right now than a dedicated core; at least 1."""
    began = time.thread_time()
    for number in range(20_000):
        b"".join([memoryview(b"p2pnode")[number % 7 :]])
    return max(1.0, (time.thread_time() - began) / ALONE_S)
