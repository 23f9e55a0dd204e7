"""`join` and `Swarm`: peer-to-peer training for custom training loops.

`swarm` is the public interface. In a background thread, `trainer` answers the node's requests, as
the daemon's training process would, and delegates to one learner per mode (`models_learner`,
`sparse_learner`). That thread reaches the user's model only through `model`, between two steps.
"""
