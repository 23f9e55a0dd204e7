"""Run the training process of `plain_trainer.py`, which needs no torch."""

from __future__ import annotations

from p2pnode.node.trainers.supervisor import TrainingProcess


class PlainProcess(TrainingProcess):
    program = "tests.support.plain_trainer"
