"""The callbacks take over their trainer's clipping, and clip the members' mean gradient."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

from p2pnode.integrations.callback import TrainerClipping
from tests.p2pnode.integrations.frameworks import (
    Classifier,
    as_rows,
    lightning_classifier,
    lightning_trainer,
    needs_frameworks,
    training_arguments,
)
from tests.support.scripts import Fit, run_in_processes
from tests.support.sites import ALONE, weights_of

pytestmark = [pytest.mark.long, pytest.mark.filterwarnings("ignore"), needs_frameworks]

SAMPLES = {"ann": 48, "bob": 16}
STEPS = 24
RATE = 0.5
MAX_NORM = 0.05


def make_data(member: str) -> tuple[Tensor, Tensor]:
    """Bob's gradients are far longer, so clipping each part would give another model."""
    generator = torch.Generator().manual_seed(SAMPLES[member])
    inputs = torch.randn(SAMPLES[member], 8, generator=generator)
    if member == "bob":
        return 3 * inputs, inputs[:, 3:6].argmax(1)
    return inputs, inputs[:, :3].argmax(1)


def arguments_of(directory: Path) -> dict[str, Any]:
    torch.manual_seed(0)
    return {
        "min_members": 2,
        "share_gradients": True,
        "data_dir": directory / "node",
        "config": ALONE,
    }


def fit_lightning(directory: Path) -> dict[str, Any]:
    from p2pnode.integrations.lightning import SwarmCallback

    callback = SwarmCallback(**arguments_of(directory))
    net = lightning_classifier()(RATE)
    trainer = lightning_trainer(
        max_epochs=STEPS,
        accumulate_grad_batches=2,
        gradient_clip_val=MAX_NORM,
        enable_checkpointing=False,
        callbacks=[callback],
    )
    data = TensorDataset(*make_data(directory.name))
    trainer.fit(net, DataLoader(data, len(data) // 2))
    return {"weights": weights_of(net).tolist(), "max_norm": trainer.gradient_clip_val}


def fit_transformers(directory: Path) -> dict[str, Any]:
    from transformers import Trainer

    from p2pnode.integrations.transformers import SwarmCallback

    callback = SwarmCallback(**arguments_of(directory))
    net = Classifier()
    settings = training_arguments(
        directory,
        max_steps=STEPS,
        per_device_train_batch_size=SAMPLES[directory.name] // 2,
        gradient_accumulation_steps=2,
        optim="sgd",
        learning_rate=RATE,
        lr_scheduler_type="constant",
        max_grad_norm=MAX_NORM,
    )
    rows = as_rows(*make_data(directory.name))
    Trainer(net, settings, train_dataset=rows, callbacks=[callback]).train()
    return {"weights": weights_of(net).tolist(), "max_norm": settings.max_grad_norm}


@pytest.mark.smoke
@pytest.mark.parametrize("fit", [fit_lightning, fit_transformers])
def test_two_trainers_end_where_one_with_all_data_would(fit: Fit, tmp_path: Path) -> None:
    ann, bob = run_in_processes(fit, tmp_path)
    assert ann == bob
    assert ann["max_norm"] == MAX_NORM

    torch.manual_seed(0)
    pooled = nn.Linear(8, 3)
    initial = weights_of(pooled)
    optimizer = torch.optim.SGD(pooled.parameters(), RATE)
    inputs, labels = map(torch.cat, zip(*map(make_data, SAMPLES), strict=True))
    for _ in range(STEPS):
        optimizer.zero_grad()
        cross_entropy(pooled(inputs), labels).backward()
        nn.utils.clip_grad_norm_(pooled.parameters(), MAX_NORM)
        optimizer.step()
    error = torch.tensor(ann["weights"]) - weights_of(pooled)
    assert error.norm() < 0.1 * (weights_of(pooled) - initial).norm()
    assert "warning" not in (tmp_path / "bob.out").read_text()


def test_a_later_callback_finds_the_norm_that_an_exception_has_left_taken_over() -> None:
    settings = SimpleNamespace(max_grad_norm=1.0)
    TrainerClipping(settings, "max_grad_norm").take_over()
    assert settings.max_grad_norm == 0
    TrainerClipping(settings, "max_grad_norm").give_back()
    assert vars(settings) == {"max_grad_norm": 1.0}
