"""Run the training process of `plain_trainer.py`, which needs no torch."""

from p2pnode.node.trainers.supervisor import TrainerSupervisor


class PlainProcess(TrainerSupervisor):
    program = "tests.support.plain_trainer"
