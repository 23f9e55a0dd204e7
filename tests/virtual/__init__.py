"""Run unchanged training scripts, with their real nodes and files, in virtual time.

Only the clock, the threads, the node's process and libp2p are replaced. Start at `lab`.
With `inline`, a test is the script.
"""
