"""A trainer that is stopped from outside leaves its run unfinished, and its next job resumes."""

import os
import signal
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch.utils.data import DataLoader, TensorDataset

from p2pnode import OutcomeReason
from p2pnode.learning.digest import weights_digest
from tests.p2pnode.integrations.frameworks import (
    Classifier,
    as_rows,
    lightning_classifier,
    lightning_trainer,
    needs_frameworks,
    training_arguments,
)
from tests.support.scripts import run_in_processes
from tests.support.sites import ALONE
from tests.support.waiting import NEVER_S, wait_for

pytestmark = [pytest.mark.third_party, pytest.mark.filterwarnings("ignore"), needs_frameworks]

INPUTS = torch.randn(160, 8, generator=torch.Generator().manual_seed(0))
LABELS = INPUTS[:, :3].argmax(1)
EPOCHS = 4
EPOCH_STEPS = 20
PLAN = EPOCHS * EPOCH_STEPS
STOP_STEP = 30


def options(directory: Path) -> dict[str, Any]:
    return {"run": "main", "min_members": 2, "data_dir": directory / "node", "config": ALONE}


def preempt_in_turn(directory: Path, step: int, preempt: Callable[[], None]) -> None:
    """Preempt Ann at `STOP_STEP`, and then Bob, who can only wait for her by then."""

    def preempt_after_ann() -> None:
        wait_for((directory.parent / "ann.left").exists, "the end of Ann's first job")
        preempt()

    if directory.name == "ann" and step == STOP_STEP:
        preempt()
    if directory.name == "bob" and step == 1:
        threading.Thread(target=preempt_after_ann, daemon=True).start()


def requeue(directory: Path) -> None:
    """Neither job starts again before both have ended."""
    (directory.parent / f"{directory.name}.left").touch()
    wait_for(lambda: len(list(directory.parent.glob("*.left"))) == 2, "the end of both jobs")


def train_transformers(directory: Path, *, hook: str, **more: Any) -> dict[str, Any]:
    import transformers

    from p2pnode.integrations.transformers import SwarmCallback

    result: dict[str, Any] = {}

    def preempt() -> None:
        os.kill(os.getpid(), signal.SIGTERM)
        if directory.name == "ann":  # The trainer acts on the signal only after a delay.
            wait_for(lambda: manager.is_checkpoint_requested, "the request for a checkpoint")

    def on_hook(args: Any, state: Any, control: Any, **others: Any) -> None:
        preempt_in_turn(directory, state.global_step, preempt)

    def make_trainer(*callbacks: Any) -> Any:
        settings = training_arguments(
            directory,
            num_train_epochs=EPOCHS,
            learning_rate=0.01,
            enable_jit_checkpoint=True,
            eval_strategy="epoch",
            save_strategy="epoch",
            metric_for_best_model="loss",
        )
        rows = as_rows(INPUTS, LABELS)
        return transformers.Trainer(
            Classifier(), settings, train_dataset=rows, eval_dataset=rows, callbacks=list(callbacks)
        )

    preempting = transformers.TrainerCallback()
    setattr(preempting, hook, on_hook)
    ours: Any = SwarmCallback(**options(directory), **more)
    trainer = make_trainer(ours, preempting)
    manager = signal.getsignal(signal.SIGTERM).__self__  # type: ignore[union-attr]
    trainer.train()
    result["first"] = ours.outcome.reason.name
    checkpoint = transformers.trainer_utils.get_last_checkpoint(trainer.args.output_dir)
    result["saved"] = weights_digest(load_file(Path(checkpoint, "model.safetensors")))
    result["local"] = weights_digest(trainer.model.state_dict())
    requeue(directory)

    trainer = make_trainer(ours)
    trainer.train(resume_from_checkpoint=True)
    return result | describe_end(ours, trainer.model, trainer.state.global_step)


def train_lightning(
    directory: Path, *, cause: str, saves_last: bool, **more: Any
) -> dict[str, Any]:
    import lightning.pytorch as lightning

    from p2pnode.integrations.lightning import SwarmCallback

    timer = lightning.callbacks.Timer({"seconds": NEVER_S})

    def preempt() -> None:
        if cause == "SIGTERM":
            os.kill(os.getpid(), signal.SIGTERM)
        else:
            timer.load_state_dict({"time_elapsed": {"train": NEVER_S}})

    class Preempting(lightning.Callback):  # type: ignore[misc, name-defined]
        def on_train_batch_start(self, trainer: Any, *others: Any) -> None:
            preempt_in_turn(directory, trainer.global_step, preempt)

    def make_trainer(*callbacks: Any) -> Any:
        best = lightning.callbacks.ModelCheckpoint(directory / "best", monitor="val_loss")
        last = lightning.callbacks.ModelCheckpoint(
            directory, "last", save_on_exception=True, enable_version_counter=False
        )
        saving = [best, last] if saves_last else [best]
        return lightning_trainer(max_epochs=EPOCHS, callbacks=[*saving, *callbacks])

    loader = DataLoader(TensorDataset(INPUTS, LABELS), len(INPUTS) // EPOCH_STEPS)
    ours: Any = SwarmCallback(**options(directory), **more)
    trainer = make_trainer(ours, timer, Preempting())
    with suppress(SystemExit):
        trainer.fit(lightning_classifier()(), loader, loader)
    result = {
        "first": ours.outcome.reason.name,
        "best": trainer.checkpoint_callback.best_model_path,
    }
    if not saves_last:
        trainer.save_checkpoint(directory / "last.ckpt")
    requeue(directory)

    trainer = make_trainer(ours)
    net = lightning_classifier()()
    trainer.fit(net, loader, loader, ckpt_path=directory / "last.ckpt")
    return result | describe_end(ours, net, trainer.global_step)


def describe_end(callback: Any, model: torch.nn.Module, steps: int) -> dict[str, Any]:
    digest = weights_digest(model.state_dict())
    return {"steps": steps, "is_final": callback.outcome.is_final, "final": digest}


def check_resumed(ann: dict[str, Any], bob: dict[str, Any]) -> None:
    for member in (ann, bob):
        assert member["first"] == OutcomeReason.INTERRUPTED.name
        assert (member["steps"], member["is_final"]) == (PLAN, True)
    assert ann["final"] == bob["final"]


@pytest.mark.parametrize(
    ("hook", "share_gradients"),
    [
        ("on_step_begin", False),
        ("on_optimizer_step", False),
        ("on_step_end", False),
        ("on_optimizer_step", True),
    ],
)
def test_transformers_trainers_resume_after_sigterm(
    hook: str, share_gradients: bool, tmp_path: Path
) -> None:
    train = partial(train_transformers, hook=hook, share_gradients=share_gradients)
    ann, bob = run_in_processes(train, tmp_path)
    check_resumed(ann, bob)
    if not share_gradients:
        assert ann["saved"] != ann["local"]
        assert bob["saved"] != bob["local"]


@pytest.mark.parametrize(("share_gradients", "saves_last"), [(False, True), (True, False)])
@pytest.mark.parametrize("cause", ["max_time", "SIGTERM"])
def test_lightning_trainers_resume(
    cause: str, share_gradients: bool, saves_last: bool, tmp_path: Path
) -> None:
    """The checkpoint comes from `ModelCheckpoint`, or from the script after `fit`."""
    train = partial(
        train_lightning, cause=cause, saves_last=saves_last, share_gradients=share_gradients
    )
    ann, bob = run_in_processes(train, tmp_path)
    check_resumed(ann, bob)
    for member in (ann, bob):
        assert member["best"].endswith(f"step={EPOCH_STEPS}.ckpt"), "no own metric decides"
