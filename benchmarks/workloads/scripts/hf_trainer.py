"""A member's script for the `Trainer` of transformers, which saves the best epoch's model."""

from pathlib import Path

from torch import Tensor, nn
from transformers import AutoModelForImageClassification, Trainer, TrainingArguments

from benchmarks.common.data import Pairs
from benchmarks.workloads.member import Member
from p2pnode.integrations.transformers import SwarmCallback

SAVED = "best"
VALIDATION_BATCH = 256


def train(model: nn.Module, member: Member) -> None:
    """Train, and save the best epoch."""
    recipe = member.recipe
    assert member.validation is not None
    arguments = TrainingArguments(
        output_dir=str(member.directory / "checkpoints"),
        num_train_epochs=recipe.epochs,
        per_device_train_batch_size=recipe.batch_size,
        per_device_eval_batch_size=VALIDATION_BATCH,
        eval_strategy="epoch",
        save_strategy="epoch",
        load_best_model_at_end=True,
        seed=member.seed,
        use_cpu=True,
        disable_tqdm=True,
        report_to="none",
    )
    trainer = Trainer(
        model,
        arguments,
        train_dataset=_examples(member.training),
        eval_dataset=_examples(member.validation),
        optimizers=(recipe.optimizer(model.parameters()), None),
        callbacks=[member.clock.timed_callback(SwarmCallback(**member.arguments))],
    )
    trainer.train()
    trainer.save_model(str(member.directory / SAVED))


def load(model: nn.Module, path: Path) -> None:
    """Load the model that `train` has saved."""
    model.load_state_dict(AutoModelForImageClassification.from_pretrained(path).state_dict())


def _examples(data: Pairs) -> list[dict[str, Tensor]]:
    return [{"pixel_values": image, "labels": label} for image, label in zip(*data, strict=True)]
