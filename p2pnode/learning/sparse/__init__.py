"""The learner for `sparse` mode: take local steps, then publish the progress as ledger entries.

Start at `round`, which is Algorithm 1 of ALGORITHM.md. It asks `length` how many steps to take, and
`updates` what to publish. `learner` answers the node's requests.
"""
