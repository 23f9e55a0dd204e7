"""Run the `p2pnode` command, with the training process that the environment names."""

from __future__ import annotations

import os

from p2pnode.cli.main import main as p2pnode
from p2pnode.node.trainers.supervisor import TrainerSupervisor

TRAINER_VARIABLE = "SOAK_TRAINER"


def main() -> None:
    TrainerSupervisor.program = os.environ.get(TRAINER_VARIABLE) or TrainerSupervisor.program
    p2pnode()


if __name__ == "__main__":
    main()
