"""The number of generated malformed frames, and their seed."""

GENERATED = 20_000
GENERATED_SEED = 2
