"""Shows what is due to the refit of the last layer, and what its exchange reveals."""
