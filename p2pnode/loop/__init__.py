"""`join` and `Swarm`: peer-to-peer training for custom training loops.

Each layer imports only those below it:

* `swarm` is the public interface, and `hooks` adds what the frameworks' callbacks need.
* `methods` implements both, on the parts and the state in `member`.
* `sessions` answers the node's requests in a background thread, as the daemon's training process
  would. That thread never changes the user's model.
* `watches` notices mistakes in the script.
* `link` reaches the node. Its `exchange` runs the rounds, on the loop's own thread.
* `host` and `distributed` give safe access to the model, and to the other ranks.
"""
