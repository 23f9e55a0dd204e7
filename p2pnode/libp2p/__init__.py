"""The transport over libp2p: TCP, Noise and Yamux in a trio thread of its own; and a probe that says why a peer can't be reached.

The only package that imports libp2p and trio.
"""

VERSION = "0.8.1"  # of py-libp2p: `host/` corrects exactly this one, and the released wheel contains it
