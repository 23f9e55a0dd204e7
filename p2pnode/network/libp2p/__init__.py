"""The libp2p transport (TCP, Noise and Yamux in a trio thread).

This is the only package that imports libp2p and trio.
"""
