"""The ledger: every member's updates, in signed append-only logs that all nodes replicate.

In `sparse` and `scalars` mode, the shared model is the initial weights plus the *sum* of all ledger
entries. This package holds one node's entries, as bytes: the sum is an integer tensor in the
training process. `replication` gives every node the same entries, and `rounds` produces them.

Vocabulary (docs/reference/glossary.md has more):

* An *update* is what one member, its *author*, publishes in one round of training.
* An *entry* is a part of an update: the changes to one *slice* of the parameters in `sparse` mode,
  or one projected gradient in `scalars` mode.
* A *log* is a sequence of one author's entries. Each start of a node begins a new log. An entry's
  *position* is its index in the log.
* A *batch* is a signed run of consecutive entries that fits into one network message, or *frame*.
  It is unrelated to a batch of training data.
* A *code* (`EntryCode`) is the encoding of entries, and `codes` are entries as bytes.
* An entry's *size* is the magnitude of its effect on the model: its L1 norm in `sparse` mode. The
  size of a frame, blob or window is in bytes.
* A *version vector* has the entry count and hash of each log. A *checkpoint* is a sum with its
  version vector.
* A node's *history* is the set of entries in its sum. Two histories *conflict* if they cannot be
  merged by exchanging entries. One node then *yields*: it *adopts* the other's checkpoint.
* A log is *forked* if its author has signed two different batches for one position.

Reading order: `wire.entries`, `signing`, `author_log`, `log_table`, `ledger`, `history`.
"""
