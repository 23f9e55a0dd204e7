"""Trainers with data of unequal size stop at one epoch, and keep the same best model."""

from __future__ import annotations

import io
import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import redirect_stderr
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.learning.digest import weights_digest
from tests.p2pnode.loop.test_scripts import end_well, invitation_of
from tests.support.scripts import forked

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(
        not (find_spec("lightning") and find_spec("transformers")),
        reason="pip install --no-deps -r .ci/requirements-frameworks.txt",
    ),
]

SAMPLES = {"ann": 320, "bob": 112}
BATCH_SIZE = 16
EPOCHS_MAX = 30
GAIN_MIN = 0.02  # A smaller decrease of the loss counts as a plateau.
RESULT_FILE = "result.json"


def make_data(member: str, *, seed: int) -> tuple[Tensor, Tensor]:
    """Return inputs and labels. Bob's labels are noisier, so his own loss would stop him sooner."""
    generator = torch.Generator().manual_seed(SAMPLES[member] + seed)
    inputs = torch.randn(SAMPLES[member], 8, generator=generator)
    noise = torch.randn(SAMPLES[member], 3, generator=generator) * {"ann": 0.5, "bob": 2}[member]
    return inputs, (inputs[:, :3] + noise).argmax(1)


def digest_of(weights: Mapping[str, Tensor]) -> str:
    return weights_digest(dict(weights))


def fit_lightning(directory: Path, *, counts_steps: bool, max_steps: int = -1) -> dict[str, Any]:
    import lightning.pytorch as lightning

    from p2pnode.integrations.lightning import SwarmCallback

    result: dict[str, Any] = {"own": [], "monitored": [], "rates": [], "evaluated": []}
    validation = make_data(directory.name, seed=1)

    class Net(lightning.LightningModule):  # type: ignore[misc]
        def __init__(self) -> None:
            super().__init__()
            self.layer = nn.Linear(8, 3)

        def training_step(self, batch: Any, index: int) -> Tensor:
            return cross_entropy(self.layer(batch[0]), batch[1])

        def validation_step(self, batch: Any, index: int) -> None:
            loss = self.training_step(batch, index)
            self.log("val_loss", loss)
            if not self.trainer.sanity_checking:
                result["own"].append(float(loss))
                result["evaluated"].append(digest_of(self.state_dict()))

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
    ours = SwarmCallback(min_members=2, data_dir=directory / "node")
    trainer = lightning.Trainer(
        max_epochs=EPOCHS_MAX,
        max_steps=max_steps,
        val_check_interval=5 if counts_steps else None,
        accelerator="cpu",
        callbacks=[stopping, best, ours],
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(
        net,
        DataLoader(TensorDataset(*make_data(directory.name, seed=0)), BATCH_SIZE),
        DataLoader(TensorDataset(*validation), len(validation[1])),
    )
    assert ours.outcome is not None
    assert best.best_model_score is not None
    return result | {
        "best": digest_of(torch.load(best.best_model_path)["state_dict"]),
        "best_loss": float(best.best_model_score),
        "final": digest_of(net.state_dict()),
        "is_final": ours.outcome.is_final,
    }


def fit_transformers(
    directory: Path, *, counts_steps: bool, is_impatient: bool = False, max_steps: int = -1
) -> dict[str, Any]:
    """Ann lists the early stopping before the swarm's callback, and Bob after it."""
    import transformers

    from p2pnode.integrations.transformers import SwarmCallback

    result: dict[str, Any] = {"own": [], "monitored": [], "rates": [], "evaluated": []}

    class Net(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.layer = nn.Linear(8, 3)

        def forward(self, inputs: Tensor, labels: Tensor) -> dict[str, Tensor]:
            logits = self.layer(inputs)
            loss = cross_entropy(logits, labels)
            if not self.training:
                result["own"].append(float(loss))
                result["evaluated"].append(digest_of(self.state_dict()))
            return {"loss": loss, "logits": logits}

    class Stopping(transformers.EarlyStoppingCallback):  # type: ignore[misc]
        def on_evaluate(self, args: Any, state: Any, control: Any, **others: Any) -> None:
            super().on_evaluate(args, state, control, **others)
            result["monitored"].append(others["metrics"]["eval_loss"])
            result["rates"].append(others["optimizer"].param_groups[0]["lr"])

    def rows(*, seed: int) -> list[dict[str, Tensor]]:
        pairs = zip(*make_data(directory.name, seed=seed), strict=True)
        return [{"inputs": inputs, "labels": label} for inputs, label in pairs]

    strategy = "steps" if counts_steps else "epoch"
    settings = transformers.TrainingArguments(
        str(directory / "out"),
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
        report_to=[],
        use_cpu=True,
        disable_tqdm=True,
    )
    net = Net()
    ours = SwarmCallback(min_members=2, data_dir=directory / "node")
    stopping = Stopping(early_stopping_patience=3, early_stopping_threshold=GAIN_MIN)
    if is_impatient:  # It stops after the second epoch, although the loss is falling.
        stopping = Stopping(early_stopping_patience=1, early_stopping_threshold=100.0)
    trainer = transformers.Trainer(
        net,
        settings,
        train_dataset=rows(seed=0),
        eval_dataset=rows(seed=1),
        callbacks=[stopping, ours] if directory.name == "ann" else [ours, stopping],
    )
    trainer.train()
    assert ours.outcome is not None
    best = digest_of(load_file(f"{trainer.state.best_model_checkpoint}/model.safetensors"))
    assert digest_of(net.state_dict()) == best
    return result | {
        "best": best,
        "best_loss": trainer.state.best_metric,
        "final": ours.outcome.digest,
        "is_final": ours.outcome.is_final,
    }


Fit = Callable[..., dict[str, Any]]


def run_member(fit: Fit, directory: Path, counts_steps: bool) -> None:
    try:
        result = fit(directory, counts_steps=counts_steps)
    except ConfigError as error:
        result = {"error": error.code.name}
    (directory / RESULT_FILE).write_text(json.dumps(result))


def run_both(fit: Fit, directory: Path, *, counts_steps: bool = False) -> list[dict[str, Any]]:
    """Return the results of Ann and Bob, who run in two processes."""
    ann = directory / "ann"
    bob = directory / "bob"
    with forked(run_member, fit, ann, counts_steps, output=directory / "ann.out") as first:
        invitation = invitation_of(ann / "node", first)
        output = directory / "bob.out"
        with forked(
            run_member, fit, bob, counts_steps, output=output, P2PNODE_JOIN=invitation
        ) as second:
            end_well([*first, *second])
    return [json.loads((member / RESULT_FILE).read_text()) for member in (ann, bob)]


@pytest.mark.smoke
@pytest.mark.parametrize("fit", [fit_lightning, fit_transformers])
def test_members_stop_at_one_epoch_with_one_model(fit: Fit, tmp_path: Path) -> None:
    ann, bob = run_both(fit, tmp_path)
    own_losses = torch.tensor([ann.pop("own"), bob.pop("own")])
    assert ann == bob

    weights = torch.tensor(list(SAMPLES.values())) / sum(SAMPLES.values())
    assert ann["monitored"] == pytest.approx((weights @ own_losses).tolist(), rel=1e-5)
    assert len(ann["monitored"]) < EPOCHS_MAX
    assert ann["rates"][-1] < ann["rates"][0]
    assert ann["best_loss"] == min(ann["monitored"]) < ann["monitored"][0]
    assert ann["best"] == ann["evaluated"][ann["monitored"].index(ann["best_loss"])]
    assert ann["is_final"]


def test_the_best_model_stays_if_it_is_the_last_that_was_evaluated(tmp_path: Path) -> None:
    ann, bob = run_both(partial(fit_transformers, is_impatient=True), tmp_path)
    assert ann["final"] == bob["final"] == ann["best"] == ann["evaluated"][-1]


@pytest.mark.parametrize("fit", [fit_lightning, fit_transformers])
def test_evaluations_counted_in_steps_are_refused_if_plans_differ(fit: Fit, tmp_path: Path) -> None:
    refusal = {"error": ErrorCode.CONFLICTING_SETTINGS.name}
    assert run_both(fit, tmp_path, counts_steps=True) == [refusal, refusal]


@pytest.mark.parametrize("fit", [fit_lightning, fit_transformers])
def test_equal_steps_with_unequal_epochs_are_refused(fit: Fit, tmp_path: Path) -> None:
    refusal = {"error": ErrorCode.CONFLICTING_SETTINGS.name}
    assert run_both(partial(fit, max_steps=140), tmp_path) == [refusal, refusal]


def fit_without_a_monitor(directory: Path, *, counts_steps: bool, variant: str) -> dict[str, Any]:
    """Return the digests of the last checkpoint and of the model, and what was printed."""
    import lightning.pytorch as lightning

    from p2pnode.integrations.lightning import SwarmCallback

    class Net(lightning.LightningModule):  # type: ignore[misc]
        def __init__(self) -> None:
            super().__init__()
            self.layer = nn.Linear(8, 3)

        def training_step(self, batch: Any, index: int) -> Tensor:
            return cross_entropy(self.layer(batch[0]), batch[1])

        def validation_step(self, batch: Any, index: int) -> None:
            self.log("val_loss", self.training_step(batch, index))

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.SGD(self.parameters(), 0.1)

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
    trainer = lightning.Trainer(
        accelerator="cpu",
        callbacks=[*callbacks, last, SwarmCallback(min_members=2, data_dir=directory / "node")],
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        **settings,
    )
    net = Net()
    with redirect_stderr(io.StringIO()) as stderr:
        trainer.fit(net, DataLoader(Stream(), None) if variant == "stream" else loader, loader)
    lines = stderr.getvalue().splitlines()
    return {
        "file": digest_of(torch.load(last.best_model_path)["state_dict"]),
        "model": digest_of(net.state_dict()),
        "warnings": [each for each in lines if "p2pnode: warn" in each and "invit" not in each],
    }


@pytest.mark.parametrize("variant", ["plain", "by steps", "average of epochs", "SWA"])
def test_lightning_members_ship_one_file_without_a_warning(variant: str, tmp_path: Path) -> None:
    ann, bob = run_both(partial(fit_without_a_monitor, variant=variant), tmp_path)
    assert ann == bob
    assert not ann["warnings"]


def test_an_average_of_local_steps_is_reported(tmp_path: Path) -> None:
    from p2pnode.integrations.lightning import LOCAL_AVERAGE

    ann, bob = run_both(partial(fit_without_a_monitor, variant="average of steps"), tmp_path)
    assert ann["file"] != bob["file"]
    warning = f"p2pnode: {LOCAL_AVERAGE.format(name='WeightAveraging')}"
    assert ann["warnings"] == bob["warnings"] == [warning]


def test_a_stream_without_a_length_needs_steps(tmp_path: Path) -> None:
    fit = partial(fit_without_a_monitor, variant="stream")
    ann = tmp_path / "ann"
    ann.mkdir()
    with forked(run_member, fit, ann, False, output=tmp_path / "out") as processes:
        end_well(processes)
    result = json.loads((ann / RESULT_FILE).read_text())
    assert result == {"error": ErrorCode.INVALID_VALUE.name}
