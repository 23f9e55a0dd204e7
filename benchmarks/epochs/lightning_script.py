"""A member's Lightning script, which stops early and saves its best epoch."""

from __future__ import annotations

from pathlib import Path

import torch
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.common.data import Pairs
from benchmarks.epochs.member import Member
from benchmarks.epochs.workloads import Workload
from p2pnode.integrations.lightning import SwarmCallback

VALIDATION_BATCH = 256


class Classifier(LightningModule):
    """The workload's model, loss and optimizer."""

    def __init__(self, model: nn.Module, workload: Workload) -> None:
        super().__init__()
        self.model = model
        self._workload = workload

    def training_step(self, batch: Pairs) -> Tensor:
        return self._workload.loss(self.model, *batch)

    def validation_step(self, batch: Pairs) -> None:
        self.log("val_loss", self._workload.loss(self.model, *batch))

    def configure_optimizers(self) -> Optimizer:
        return self._workload.optimizer(self.parameters())


def train(model: nn.Module, member: Member) -> None:
    """Train `model`, which then holds what `fit` has left in it."""
    workload = member.workload
    assert member.validation is not None
    assert workload.patience is not None
    trainer = Trainer(
        max_epochs=workload.epochs,
        accelerator="cpu",
        callbacks=[
            EarlyStopping("val_loss", patience=workload.patience),
            ModelCheckpoint(member.directory, filename="best", monitor="val_loss"),
            member.clock.timed_callback(SwarmCallback(**member.arguments)),
        ],
        num_sanity_val_steps=0,  # The clock takes the first hook for the call of `join`.
        default_root_dir=member.directory,
        logger=False,
        enable_progress_bar=False,
    )
    validation = DataLoader(TensorDataset(*member.validation), VALIDATION_BATCH)
    trainer.fit(Classifier(model, workload), workload.loader(member.training), validation)


def load(model: nn.Module, directory: Path) -> None:
    """Load the checkpoint that `train` has saved."""
    state = torch.load(directory / "best.ckpt", weights_only=True)["state_dict"]
    model.load_state_dict({name.removeprefix("model."): value for name, value in state.items()})
