"""`join` and `Swarm`: peer-to-peer training for custom training loops.

`swarm` is the public interface. In a background thread, `sessions` answers the node's requests, as
the daemon's training process would. That thread never changes the user's model: rounds run on the
loop's own thread, in `exchange`.
"""
