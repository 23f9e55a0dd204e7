"""Run the training process of `plain_trainer.py`, which needs no torch."""

from __future__ import annotations

from p2pnode.node.trainers.supervisor import TrainerSupervisor


class PlainProcess(TrainerSupervisor):
    program = "tests.support.plain_trainer"
