"""A training loop's side of its node: start it, exchange updates with it, and wait for it."""
