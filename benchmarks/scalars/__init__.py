"""Learning from forward passes alone, in `scalars` mode."""
