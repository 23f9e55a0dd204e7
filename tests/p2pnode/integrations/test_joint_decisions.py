"""Trainers with data of unequal size stop at one epoch, and keep the same best model."""

import os
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

from p2pnode.errors import ErrorCode
from p2pnode.learning.digest import weights_digest
from tests.p2pnode.integrations.frameworks import (
    Classifier,
    as_rows,
    lightning_classifier,
    lightning_trainer,
    needs_frameworks,
    training_arguments,
)
from tests.support.errors import raises
from tests.support.scripts import Fit, invitation_of, run_in_processes
from tests.support.sites import ALONE, Captured, Site, at_once
from tests.support.threads import in_thread
from tests.virtual.inline import InlineLab

pytestmark = [pytest.mark.long, pytest.mark.filterwarnings("ignore"), needs_frameworks]

SAMPLES = {"ann": 320, "bob": 112}
BATCH_SIZE = 16
EPOCHS_MAX = 30
GAIN_MIN = 0.02  # A smaller decrease of the loss counts as a plateau.
# A refit would be the best model at once, and its forward passes would count as evaluations.
CONFIG = ALONE | {"refit": False}


def make_data(member: str, *, seed: int) -> tuple[Tensor, Tensor]:
    """Return inputs and labels. Bob's labels are noisier, so his own loss would stop him sooner."""
    generator = torch.Generator().manual_seed(SAMPLES[member] + seed)
    inputs = torch.randn(SAMPLES[member], 8, generator=generator)
    noise = torch.randn(SAMPLES[member], 3, generator=generator) * {"ann": 0.5, "bob": 2}[member]
    return inputs, (inputs[:, :3] + noise).argmax(1)


def fit_lightning(
    directory: Path, *, counts_steps: bool = False, max_steps: int = -1
) -> dict[str, Any]:
    import lightning.pytorch as lightning

    from p2pnode.integrations.lightning import SwarmCallback

    result: dict[str, Any] = {"own": [], "monitored": [], "rates": [], "evaluated": []}
    validation = make_data(directory.name, seed=1)

    class Net(lightning_classifier()):
        def validation_step(self, batch: Any, index: int) -> None:
            loss = self.training_step(batch, index)
            self.log("val_loss", loss)
            if not self.trainer.sanity_checking:
                result["own"].append(float(loss))
                result["evaluated"].append(weights_digest(self.state_dict()))

        def configure_optimizers(self) -> dict[str, Any]:
            optimizer = torch.optim.SGD(self.parameters(), 0.1)
            plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(
                optimizer, patience=0, threshold=GAIN_MIN, threshold_mode="abs"
            )
            step = plateau.step

            def recording_step(loss: Tensor) -> None:
                step(loss)
                result["monitored"].append(float(loss))
                result["rates"].append(optimizer.param_groups[0]["lr"])

            plateau.step = recording_step  # type: ignore[assignment, method-assign]
            plateau.state_dict = dict  # type: ignore[method-assign]  # A closure can't be saved.
            scheduler = {"scheduler": plateau, "monitor": "val_loss"}
            return {"optimizer": optimizer, "lr_scheduler": scheduler}

    net = Net()
    stopping = lightning.callbacks.EarlyStopping("val_loss", min_delta=GAIN_MIN, patience=3)
    best = lightning.callbacks.ModelCheckpoint(directory / "best", monitor="val_loss")
    ours = SwarmCallback(min_members=2, data_dir=directory / "node", config=CONFIG)
    trainer = lightning_trainer(
        max_epochs=EPOCHS_MAX,
        max_steps=max_steps,
        val_check_interval=5 if counts_steps else None,
        callbacks=[stopping, best, ours],
    )
    trainer.fit(
        net,
        DataLoader(TensorDataset(*make_data(directory.name, seed=0)), BATCH_SIZE),
        DataLoader(TensorDataset(*validation), len(validation[1])),
    )
    assert ours.outcome is not None
    assert best.best_model_score is not None
    return result | {
        "best": weights_digest(torch.load(best.best_model_path)["state_dict"]),
        "best_loss": float(best.best_model_score),
        "final": weights_digest(net.state_dict()),
        "is_final": ours.outcome.is_final,
    }


def fit_transformers(
    directory: Path, *, counts_steps: bool = False, is_impatient: bool = False, max_steps: int = -1
) -> dict[str, Any]:
    """Ann lists the early stopping before the swarm's callback, and Bob after it."""
    import transformers

    from p2pnode.integrations.transformers import SwarmCallback

    result: dict[str, Any] = {"own": [], "monitored": [], "rates": [], "evaluated": []}

    class Net(Classifier):
        def forward(self, inputs: Tensor, labels: Tensor) -> dict[str, Tensor]:
            outputs = super().forward(inputs, labels)
            if not self.training:
                result["own"].append(float(outputs["loss"]))
                result["evaluated"].append(weights_digest(self.state_dict()))
            return outputs

    class Stopping(transformers.EarlyStoppingCallback):  # type: ignore[misc]
        def on_evaluate(self, args: Any, state: Any, control: Any, **others: Any) -> None:
            super().on_evaluate(args, state, control, **others)
            result["monitored"].append(others["metrics"]["eval_loss"])
            result["rates"].append(others["optimizer"].param_groups[0]["lr"])

    strategy = "steps" if counts_steps else "epoch"
    settings = training_arguments(
        directory,
        num_train_epochs=EPOCHS_MAX,
        max_steps=max_steps,
        per_device_train_batch_size=BATCH_SIZE,
        per_device_eval_batch_size=SAMPLES[directory.name],
        learning_rate=0.02,
        lr_scheduler_type="reduce_lr_on_plateau",
        lr_scheduler_kwargs={"patience": 0, "threshold": GAIN_MIN, "threshold_mode": "abs"},
        eval_strategy=strategy,
        save_strategy=strategy,
        load_best_model_at_end=True,
    )
    net = Net()
    ours = SwarmCallback(min_members=2, data_dir=directory / "node", config=CONFIG)
    stopping = Stopping(early_stopping_patience=3, early_stopping_threshold=GAIN_MIN)
    if is_impatient:  # It stops after the second epoch, although the loss is falling.
        stopping = Stopping(early_stopping_patience=1, early_stopping_threshold=100.0)
    trainer = transformers.Trainer(
        net,
        settings,
        train_dataset=as_rows(*make_data(directory.name, seed=0)),
        eval_dataset=as_rows(*make_data(directory.name, seed=1)),
        callbacks=[stopping, ours] if directory.name == "ann" else [ours, stopping],
    )
    trainer.train()
    assert ours.outcome is not None
    best = weights_digest(load_file(f"{trainer.state.best_model_checkpoint}/model.safetensors"))
    assert weights_digest(net.state_dict()) == best
    return result | {
        "best": best,
        "best_loss": trainer.state.best_metric,
        "final": ours.outcome.digest,
        "is_final": ours.outcome.is_final,
    }


def run_both(fit: Callable[[Path], Any], lab: InlineLab) -> list[Any]:
    """Return the results of Ann and Bob, who run in virtual time."""
    ann = in_thread(partial(fit, lab.directory / "ann"))
    with patch.dict(os.environ, P2PNODE_JOIN=invitation_of(lab.directory / "ann/node")):
        return at_once(ann.result, partial(fit, lab.directory / "bob"))


def warnings_in(capsys: Captured) -> list[str]:
    return [line for line in capsys.readouterr().err.splitlines() if "p2pnode: warn" in line]


@pytest.mark.smoke
@pytest.mark.parametrize("fit", [fit_lightning, fit_transformers])
def test_members_stop_at_one_epoch_with_one_model(fit: Fit, tmp_path: Path) -> None:
    ann, bob = run_in_processes(fit, tmp_path)
    own_losses = torch.tensor([ann.pop("own"), bob.pop("own")])
    assert ann == bob

    weights = torch.tensor(list(SAMPLES.values())) / sum(SAMPLES.values())
    assert ann["monitored"] == pytest.approx((weights @ own_losses).tolist(), rel=1e-5)
    assert len(ann["monitored"]) < EPOCHS_MAX
    assert ann["rates"][-1] < ann["rates"][0]
    assert ann["best_loss"] == min(ann["monitored"]) < ann["monitored"][0]
    assert ann["best"] == ann["evaluated"][ann["monitored"].index(ann["best_loss"])]
    assert ann["is_final"]


@pytest.mark.third_party
def test_the_best_model_stays_if_it_is_the_last_that_was_evaluated(lab: InlineLab) -> None:
    ann, bob = run_both(partial(fit_transformers, is_impatient=True), lab)
    assert ann["final"] == bob["final"] == ann["best"] == ann["evaluated"][-1]


@pytest.mark.third_party
@pytest.mark.parametrize("fit", [fit_lightning, fit_transformers])
@pytest.mark.parametrize("options", [{"counts_steps": True}, {"max_steps": 140}], ids=str)
def test_evaluations_at_different_points_of_the_plans_are_refused(
    fit: Fit, options: dict[str, Any], lab: InlineLab
) -> None:
    def script(directory: Path) -> None:
        with raises(ErrorCode.CONFLICTING_SETTINGS):
            fit(directory, **options)

    run_both(script, lab)


def fit_without_a_monitor(directory: Path, *, variant: str) -> dict[str, Any]:
    """Return the digests of the last checkpoint and of the model."""
    import lightning.pytorch as lightning

    from p2pnode.integrations.lightning import SwarmCallback

    class EpochAveraging(lightning.callbacks.WeightAveraging):  # type: ignore[misc]
        def should_update(self, step_idx: int | None = None, epoch_idx: int | None = None) -> bool:
            return epoch_idx is not None

    class Stream(IterableDataset[Any]):
        def __iter__(self) -> Iterator[Any]:
            return iter(loader)

    loader = DataLoader(TensorDataset(*make_data(directory.name, seed=0)), BATCH_SIZE)
    last = lightning.callbacks.ModelCheckpoint(directory / "last")
    callbacks = {
        "average of epochs": [EpochAveraging()],
        "average of steps": [lightning.callbacks.WeightAveraging()],
        "SWA": [lightning.callbacks.StochasticWeightAveraging(0.05, swa_epoch_start=2)],
    }.get(variant, [])
    settings: dict[str, Any] = {"max_epochs": 5}
    if variant == "by steps":
        last = lightning.callbacks.ModelCheckpoint(directory / "last", monitor="val_loss")
        settings = {"max_steps": 60, "val_check_interval": 15, "check_val_every_n_epoch": None}
    trainer = lightning_trainer(
        callbacks=[
            *callbacks,
            last,
            SwarmCallback(min_members=2, data_dir=directory / "node", config=CONFIG),
        ],
        **settings,
    )
    net = lightning_classifier()()
    trainer.fit(net, DataLoader(Stream(), None) if variant == "stream" else loader, loader)
    return {
        "file": weights_digest(torch.load(last.best_model_path)["state_dict"]),
        "model": weights_digest(net.state_dict()),
    }


@pytest.mark.third_party
@pytest.mark.parametrize("variant", ["plain", "by steps", "average of epochs", "SWA"])
def test_lightning_members_ship_one_file_without_a_warning(
    variant: str, lab: InlineLab, capsys: Captured
) -> None:
    ann, bob = run_both(partial(fit_without_a_monitor, variant=variant), lab)
    assert ann == bob
    assert not warnings_in(capsys)


@pytest.mark.third_party
def test_an_average_of_local_steps_is_refused(ann: Site) -> None:
    with raises(ErrorCode.UNSUPPORTED_MODEL, "AveragedModel"):
        fit_without_a_monitor(ann.directory, variant="average of steps")


@pytest.mark.third_party
def test_a_stream_without_a_length_needs_steps(ann: Site) -> None:
    with raises(ErrorCode.INVALID_VALUE):
        fit_without_a_monitor(ann.directory, variant="stream")


def keep_best_in_lightning(directory: Path, data: tuple[Tensor, Tensor], **settings: Any) -> Any:
    from lightning.pytorch.callbacks import ModelCheckpoint

    from p2pnode.integrations.lightning import SwarmCallback

    best = ModelCheckpoint(directory / "best", monitor="val_loss", save_top_k=-1)
    ours = SwarmCallback(run="main", min_members=2, data_dir=directory / "node", config=CONFIG)
    rows = TensorDataset(*data)
    trainer = lightning_trainer(callbacks=[best, ours], **settings)
    trainer.fit(lightning_classifier()(), DataLoader(rows), DataLoader(rows, BATCH_SIZE))
    paths = [best.best_model_path, *best.best_k_models]
    return [weights_digest(torch.load(path)["state_dict"]) for path in paths]


def keep_best_in_transformers(directory: Path, data: tuple[Tensor, Tensor], **settings: Any) -> Any:
    from transformers import Trainer

    from p2pnode.integrations.transformers import SwarmCallback

    strategy = "steps" if "eval_steps" in settings else "epoch"
    arguments = training_arguments(
        directory,
        per_device_train_batch_size=1,
        learning_rate=0.02,
        eval_strategy=strategy,
        save_strategy=strategy,
        save_steps=settings.get("eval_steps", 1),
        load_best_model_at_end=True,
        **settings,
    )
    ours = SwarmCallback(run="main", min_members=2, data_dir=directory / "node", config=CONFIG)
    rows = as_rows(*data)
    net = Classifier()
    trainer = Trainer(net, arguments, train_dataset=rows, eval_dataset=rows, callbacks=[ours])
    trainer.train()
    saved = sorted(weights_digest(load_file(path)) for path in directory.glob("out/*/model.*"))
    return [weights_digest(net.state_dict()), *saved]


def keep_best(directory: Path, *, settings: dict[str, Any]) -> Any:
    """Return the digests of the best model and all checkpoints. Epochs have 19 and 40 steps."""
    batches = {"ann": 19, "bob": 40}[directory.name]
    inputs, labels = make_data(directory.name, seed=0)
    is_lightning = settings.keys() & {"max_epochs", "val_check_interval"}
    fit = keep_best_in_lightning if is_lightning else keep_best_in_transformers
    return fit(directory, (inputs[:batches], labels[:batches]), **settings)


@pytest.mark.third_party
@pytest.mark.parametrize(
    "settings",
    [
        {"num_train_epochs": 4, "eval_steps": 0.1},
        {"num_train_epochs": 1, "eval_steps": 0.25},
        {"max_epochs": 2, "val_check_interval": 0.25},
        {"max_epochs": 3, "val_check_interval": 0.5, "accumulate_grad_batches": 2},
    ],
    ids=str,
)
def test_equal_fractions_give_the_same_files_despite_rounding(
    settings: dict[str, Any], lab: InlineLab, capsys: Captured
) -> None:
    ann, bob = run_both(partial(keep_best, settings=settings), lab)
    assert not [line for line in warnings_in(capsys) if "invitation" not in line]
    assert ann == bob


@pytest.mark.third_party
@pytest.mark.parametrize(
    ("refused", "numbers", "advised"),
    [
        ({"num_train_epochs": 2, "eval_steps": 20}, ("2", "4", "3"), {"num_train_epochs": 2}),
        ({"max_steps": 38}, ("2", "0.95", "1.475"), {"max_steps": 38, "eval_steps": 10}),
        ({"max_epochs": 2, "val_check_interval": 5}, ("6", "16", "11"), {"max_epochs": 2}),
        (
            {"max_epochs": 1, "val_check_interval": 0.25},
            ("84.2%", "100.0%", "100.0%"),
            {"max_epochs": 1},
        ),
        (
            {"max_epochs": 3, "val_check_interval": 0.25, "accumulate_grad_batches": 2},
            ("26.7%", "33.3%", "26.7%"),
            {"max_epochs": 3, "accumulate_grad_batches": 2},
        ),
        (
            {"max_epochs": 9, "max_steps": 38},
            ("2", "0.95", "1.475"),
            {"max_steps": 38, "val_check_interval": 10, "check_val_every_n_epoch": None},
        ),
        pytest.param(
            {"num_train_epochs": 2, "eval_steps": 20},
            ("2", "4", "3"),
            {"max_steps": 60, "eval_steps": 20},
        ),
    ],
    ids=["evaluations", "epochs", "validations", "drift", "accumulation", "max_steps", "new plan"],
)
def test_refusal_states_the_numbers_and_its_advice_works_in_the_same_named_run(
    refused: dict[str, Any], numbers: tuple[str, str, str], advised: dict[str, Any], lab: InlineLab
) -> None:
    def read_refusal(directory: Path) -> set[str]:
        with raises(ErrorCode.CONFLICTING_SETTINGS) as caught:
            keep_best(directory, settings=refused)
        return set(str(caught.value).split())

    *own_numbers, common = numbers
    for own, words in zip(own_numbers, run_both(read_refusal, lab), strict=True):
        assert {own, common} <= words
    ann, bob = run_both(partial(keep_best, settings=advised), lab)
    assert ann == bob
    assert len(set(ann)) == len(ann) - 1, "the model changes between checkpoints"
