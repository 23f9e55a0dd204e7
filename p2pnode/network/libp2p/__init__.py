"""The transport over libp2p: TCP, Noise and Yamux in a trio thread of its own; and a probe that
says why a peer can't be reached.

The only package that imports libp2p and trio.
"""
