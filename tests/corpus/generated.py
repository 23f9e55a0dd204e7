"""The number of generated malformed frames, and their seed."""

from __future__ import annotations

GENERATED = 20_000
GENERATED_SEED = 2
