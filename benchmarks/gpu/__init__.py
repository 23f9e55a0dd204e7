"""Learning and cost on a real GPU, with models of 11 M to 1 B parameters."""
