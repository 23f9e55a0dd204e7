"""The ledger: every member's updates, in signed append-only logs that all nodes replicate.

The `sparse` and `scalars` modes both define the shared model as the sum of all ledger entries. This
package stores the logs, broadcasts and repairs them, proves equivocation, compacts old entries, and
resolves conflicting histories with checkpoints. Start with `mode` for the data flow, and with
`ledger` for the data structure.
"""
