"""Runs a libp2p host with py-libp2p's defects corrected: listener, Yamux, rate limits, and the
thread that trio runs in.

Owns every departure from the package. Knows nothing of links or frames.
"""

# Of py-libp2p: this package corrects exactly this one, and the released wheel contains it.
VERSION = "0.8.1"
