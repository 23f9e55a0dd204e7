"""Programs that produce the figures in the documentation, with their results."""
