"""The figures that each run is known to give, and how far another CPU may stray from them."""

import json
import math
from pathlib import Path

from benchmarks.common.records import Record

FILE = Path(__file__).with_name("references.json")
SEED = 1

# Other CPU instructions round differently, and compression then selects other values.
# Noise of 0.1% on the initial weights moved no figure by a third of its margin. Counts have none.
ABSOLUTE_MARGINS = {"accuracy": 1.5}  # Points. One test image is 0.28.
RELATIVE_MARGINS = {"loss": 0.02, "sent_mb": 0.02, "seconds": 0.02, "steps": 0.02}


def read() -> dict[str, Record]:
    """Return the reference of each run."""
    return json.loads(FILE.read_text("utf-8"))


def write(references: dict[str, Record]) -> None:
    """Replace all references."""
    FILE.write_text(json.dumps(references, indent=2) + "\n", "utf-8")


def changed(figures: Record, reference: Record) -> list[str]:
    """Return the figures that have left their margins in either direction, or are missing."""

    def is_close(name: str) -> bool:
        return math.isclose(
            figures.get(name, math.nan),
            reference.get(name, math.nan),
            abs_tol=ABSOLUTE_MARGINS.get(name, 0),
            rel_tol=RELATIVE_MARGINS.get(name, 0),
        )

    return [name for name in figures | reference if not is_close(name)]
