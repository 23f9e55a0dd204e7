"""A daemon that compacts its ledger every few seconds: `python -m tests.soak.small_ledger run
…`.
"""

from __future__ import annotations

from dataclasses import replace

from p2pnode.cli.main import main
from p2pnode.config.config import PRESETS

LEDGER_BYTES_MAX = 100_000

if __name__ == "__main__":
    small = replace(PRESETS["laptop"], ledger_bytes_max=LEDGER_BYTES_MAX)
    PRESETS["laptop"] = small  # type: ignore[index]
    main()
