"""The arithmetic of `sparse` mode: compress a node's local progress into ledger entries.

Each node trains a *local model*. Its difference from the *shared model* is the *local progress*.
After a *round* of optimizer steps, the node publishes the largest values of that progress as an
*update*, which the `ledger` package replicates. Importing this package does not load torch.

Vocabulary (docs/reference/glossary.md has more):

* The flat parameters are divided into *slices*, and an update has one ledger *entry* per slice. An
  entry's *log position*, its index in its author's log, selects the slice.
* The *code* (`SparseCode`) is the encoding of entries, and `codes` are entries as bytes.
* The *sum* is the integer total of all entries. The shared model is the initial weights plus the
  sum, in units of 2^-24.
* A *fragment* is a part of an update that is published at one step.
* A member's *averaging weight* is its coefficient in the swarm's mean. Its *share* is that
  weight, corrected for its speed if the members' data differ.
* An entry's *size*, in the ledger, is its L1 norm.
* A round's *stride* is how far its steps have moved the weights, corrected for their number.

Reading order:

1. Publishing and applying updates: `model`.
2. How much to publish, and how often: `outer_step`, `momentum`, `sync_interval`.
   If members' data differ: `drift`.
   What those know of the other members: `summary`, `from_headers`, `from_totals`.
3. Compression: `code`, `scales`, `quantization`.
4. When an author drops a round: `stride`.

`p2pnode.learning.sparse` combines these modules into rounds of training.
"""
