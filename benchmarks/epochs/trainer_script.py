"""A member's script for the `Trainer` of transformers, which saves the best epoch's model."""

from __future__ import annotations

from pathlib import Path

import torch
from torch import Tensor, nn
from transformers import AutoModelForImageClassification, Trainer, TrainingArguments

from benchmarks.common.data import Pairs
from benchmarks.epochs.member import Member
from p2pnode.integrations.transformers import SwarmCallback

VALIDATION_BATCH = 256


def train(model: nn.Module, member: Member) -> None:
    """Train `model`, which then holds the final model."""
    workload = member.workload
    assert member.validation is not None
    arguments = TrainingArguments(
        output_dir=str(member.directory / "checkpoints"),
        num_train_epochs=workload.epochs,
        per_device_train_batch_size=workload.batch_size,
        per_device_eval_batch_size=VALIDATION_BATCH,
        eval_strategy="epoch",
        save_strategy="epoch",
        load_best_model_at_end=True,
        seed=torch.initial_seed(),
        use_cpu=True,
        disable_tqdm=True,
        report_to="none",
    )
    trainer = Trainer(
        model,
        arguments,
        train_dataset=_examples(member.training),
        eval_dataset=_examples(member.validation),
        optimizers=(workload.optimizer(model.parameters()), None),
        callbacks=[member.clock.timed_callback(SwarmCallback(**member.arguments))],
    )
    trainer.train()
    trainer.save_model(str(member.directory / "best"))
    # `train` has replaced the final model by the best one, and the benchmark compares the two.
    last = member.directory / "checkpoints" / f"checkpoint-{trainer.state.global_step}"
    _load_pretrained(model, last)


def load(model: nn.Module, directory: Path) -> None:
    """Load the model that `train` has saved."""
    _load_pretrained(model, directory / "best")


def _load_pretrained(model: nn.Module, directory: Path) -> None:
    model.load_state_dict(AutoModelForImageClassification.from_pretrained(directory).state_dict())


def _examples(data: Pairs) -> list[dict[str, Tensor]]:
    return [{"pixel_values": image, "labels": label} for image, label in zip(*data, strict=True)]
