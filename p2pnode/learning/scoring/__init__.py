"""Compare models by their scores, and keep the last good one. Start with `scorer`."""
