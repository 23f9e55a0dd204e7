"""Run the `p2pnode` command: `python -m tests.soak.launch TRAINER JOURNAL run …`.

TRAINER is a module that replaces the training process. A daemon with a JOURNAL records its offers
and merges there, and any other daemon compacts its ledger every few seconds. Both may be empty.
"""

import sys
from dataclasses import replace
from pathlib import Path

from p2pnode.cli.main import main
from p2pnode.config.config import PRESETS
from p2pnode.node.trainers.supervisor import TrainerSupervisor
from tests.soak.journal import Journal

if __name__ == "__main__":
    TrainerSupervisor.program = sys.argv.pop(1) or TrainerSupervisor.program
    if journal := sys.argv.pop(1):
        Journal(Path(journal)).record_cores()
    else:
        PRESETS["laptop"] = replace(PRESETS["laptop"], ledger_bytes_max=100_000)  # type: ignore[index]
    main()
