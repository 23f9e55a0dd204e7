"""A member's Lightning script, which stops early and saves its best epoch."""

from pathlib import Path

import torch
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.common.data import Pairs
from benchmarks.workloads.member import Member
from benchmarks.workloads.recipe import Recipe
from p2pnode.integrations.lightning import SwarmCallback

SAVED = "best.ckpt"
VALIDATION_BATCH = 256


class Classifier(LightningModule):
    """The recipe's model, loss and optimizer."""

    def __init__(self, model: nn.Module, recipe: Recipe) -> None:
        super().__init__()
        self.model = model
        self._recipe = recipe

    def training_step(self, batch: Pairs) -> Tensor:
        return self._recipe.loss(self.model, *batch)

    def validation_step(self, batch: Pairs) -> None:
        self.log("val_loss", self._recipe.loss(self.model, *batch))

    def configure_optimizers(self) -> Optimizer:
        return self._recipe.optimizer(self.parameters())


def train(model: nn.Module, member: Member) -> None:
    """Train, and save the best epoch."""
    recipe = member.recipe
    assert member.validation is not None
    assert recipe.patience is not None
    trainer = Trainer(
        max_epochs=recipe.epochs,
        accelerator="cpu",
        callbacks=[
            EarlyStopping("val_loss", patience=recipe.patience),
            ModelCheckpoint(member.directory, filename="best", monitor="val_loss"),
            member.clock.timed_callback(SwarmCallback(**member.arguments)),
        ],
        num_sanity_val_steps=0,  # The clock takes the first hook for the call of `join`.
        default_root_dir=member.directory,
        logger=False,
        enable_progress_bar=False,
    )
    validation = DataLoader(TensorDataset(*member.validation), VALIDATION_BATCH)
    training = DataLoader(
        TensorDataset(*member.training), recipe.batch_size, shuffle=True, drop_last=True
    )
    trainer.fit(Classifier(model, recipe), training, validation)


def load(model: nn.Module, path: Path) -> None:
    """Load the checkpoint that `train` has saved."""
    state = torch.load(path, weights_only=True)["state_dict"]
    model.load_state_dict({name.removeprefix("model."): value for name, value in state.items()})
