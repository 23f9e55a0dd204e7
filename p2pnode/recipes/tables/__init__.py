"""Tables for `p2pnode train` and `predict`: files, columns, the shared schema and the model."""
