"""Real processes under faults, judged by the worst member's model."""
