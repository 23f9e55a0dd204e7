"""A linear classifier of 8 features for each framework. Importing either takes seconds."""

from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

needs_frameworks = pytest.mark.skipif(
    not (find_spec("lightning") and find_spec("transformers")),
    reason="pip install -c constraints.txt -r .ci/requirements-frameworks.txt",
)


class Classifier(nn.Module):
    """For the `Trainer` of transformers."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(8, 3)

    def forward(self, inputs: Tensor, labels: Tensor) -> dict[str, Tensor]:
        logits = self.layer(inputs)
        return {"loss": cross_entropy(logits, labels), "logits": logits}


def as_rows(inputs: Tensor, labels: Tensor) -> list[dict[str, Tensor]]:
    return [{"inputs": row, "labels": label} for row, label in zip(inputs, labels, strict=True)]


def training_arguments(directory: Path, **settings: Any) -> Any:
    from transformers import TrainingArguments

    return TrainingArguments(
        str(directory / "out"), report_to=[], use_cpu=True, disable_tqdm=True, **settings
    )


def lightning_classifier() -> Any:
    """Return a subclass of `LightningModule`."""
    from lightning.pytorch import LightningModule

    class Net(LightningModule):
        def __init__(self, rate: float = 0.1) -> None:
            super().__init__()
            self.layer = nn.Linear(8, 3)
            self.rate = rate

        def training_step(self, batch: Any, index: int) -> Tensor:
            return cross_entropy(self.layer(batch[0]), batch[1])

        def validation_step(self, batch: Any, index: int) -> None:
            self.log("val_loss", self.training_step(batch, index))

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.SGD(self.layer.parameters(), self.rate)

    return Net


def lightning_trainer(*, logger: Any = False, **settings: Any) -> Any:
    from lightning.pytorch import Trainer

    return Trainer(
        accelerator="cpu",
        logger=logger,
        enable_progress_bar=False,
        enable_model_summary=False,
        **settings,
    )
