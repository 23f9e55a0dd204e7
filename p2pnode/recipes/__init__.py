"""`p2pnode train` and `predict` for tables: files, the model, the rounds and the result."""
