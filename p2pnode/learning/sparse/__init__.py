"""The learner for `sparse` mode: take local steps, then publish the progress as ledger entries.

Start at `round`, which is Algorithm 1 of ALGORITHM.md. It changes a host's parameters through
`live_model`. `learner` answers the node's requests.
"""
