"""A libp2p host with fixes for py-libp2p's defects, and the thread that it runs in.

All deviations from py-libp2p are in this package. It knows nothing about links or frames.
"""

# The fixes apply to exactly this version of py-libp2p, which p2pnode bundles.
VERSION = "0.8.1"
