"""Give every node the same ledger. Entries are bytes here, and nothing knows of training.

`replicator` is the interface. `broadcast` pushes new batches, `anti_entropy` finds what was missed,
and `repair` requests it, all within each link's `congestion` window. If two nodes cannot get the
same entries that way, `adoption` fetches the sum from the other node's `checkpoint_server`.
"""
