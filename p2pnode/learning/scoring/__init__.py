"""Score models on local data, and keep the last good one. Start with `score`."""
