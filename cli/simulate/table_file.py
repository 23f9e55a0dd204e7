"""Write the curves of a simulation to a file (`simulate --out`)."""

import csv
from collections.abc import Mapping, Sequence
from pathlib import Path

from p2pnode.errors import ConfigError, ErrorCode


def check_table(path: Path) -> None:
    """Raise `ConfigError` now if `write_table` would not support `path` after a long run."""
    if path.suffix.lower() != ".csv":
        raise ConfigError(
            f"invalid --out file {path.name}: expected a .csv file.",
            code=ErrorCode.INVALID_VALUE,
            subject="--out",
        )


def write_table(rows: Sequence[Mapping[str, object]], path: Path) -> None:
    """Write the rows. A column that a row lacks stays empty."""
    columns = list(dict.fromkeys(name for row in rows for name in row))
    with path.open("w", newline="", encoding="utf-8") as file:
        writer = csv.DictWriter(file, columns)
        writer.writeheader()
        writer.writerows(rows)
