"""The callbacks end with the shared model. Other callbacks can change and copy the model."""

from __future__ import annotations

import copy
import math
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

import p2pnode
from p2pnode import OutcomeReason
from p2pnode.learning.digest import weights_digest
from tests.support.sparse_loop import reported
from tests.support.waiting import COME_S

ALONE = {"listen": ["/ip4/127.0.0.1/tcp/0"], "mdns": False, "upnp": False}


@pytest.mark.long
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("is_own", [True, False], ids=["by hand", "SWA"])
def test_lightnings_averaged_weights_are_the_result(is_own: bool, tmp_path: Path) -> None:
    lightning = pytest.importorskip(
        "lightning.pytorch", reason="pip install --no-deps -r .ci/requirements-frameworks.txt"
    )
    from p2pnode.integrations.lightning import SwarmCallback

    class Net(lightning.LightningModule):  # type: ignore[misc, name-defined]
        def __init__(self) -> None:
            super().__init__()
            # SWA ends with an epoch for the statistics
            self.layer = nn.Linear(8, 3)
            self.norm = nn.BatchNorm1d(3)

        def training_step(self, batch: Any, index: int) -> Tensor:
            return nn.functional.cross_entropy(self.norm(self.layer(batch[0])), batch[1])

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.SGD(self.parameters(), 0.5)

    inputs = torch.randn(128, 8, generator=torch.Generator().manual_seed(0))
    data = DataLoader(TensorDataset(inputs, inputs[:, :3].argmax(1)), 16)

    def fitted(*callbacks: Any) -> Tensor:
        torch.manual_seed(0)
        net = Net()
        quiet = dict.fromkeys(
            ("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False
        )
        lightning.Trainer(max_epochs=4, accelerator="cpu", callbacks=list(callbacks), **quiet).fit(
            net, data
        )
        return net.layer.weight.detach().clone()

    class Halves(lightning.Callback):  # type: ignore[misc, name-defined]
        def on_train_end(self, trainer: Any, net: Net) -> None:
            net.layer.weight.data /= 2

        on_train_epoch_end = on_train_end

    def averaging() -> Any:
        return (
            Halves()
            if is_own
            else lightning.callbacks.StochasticWeightAveraging(swa_lrs=0.1, swa_epoch_start=2)
        )

    averaged = fitted(averaging())
    ours = SwarmCallback("averaged", data_dir=tmp_path / "node", config=ALONE)
    assert not torch.allclose(averaged, fitted(), atol=1e-3)
    found = fitted(averaging(), ours)
    assert torch.allclose(found, averaged, atol=1e-4)


@pytest.mark.long
@pytest.mark.filterwarnings("ignore")
def test_model_can_be_copied_while_transformers_trains_it(tmp_path: Path) -> None:
    transformers = pytest.importorskip(
        "transformers", reason="pip install --no-deps -r .ci/requirements-frameworks.txt"
    )
    from p2pnode.integrations.transformers import SwarmCallback

    class Net(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.layer = nn.Linear(8, 3)

        def forward(self, inputs: Tensor, labels: Tensor) -> dict[str, Tensor]:
            logits = self.layer(inputs)
            return {"loss": nn.functional.cross_entropy(logits, labels), "logits": logits}

    copies = []

    class Copies(transformers.TrainerCallback):  # type: ignore[misc, name-defined]
        def on_step_end(
            self, args: Any, state: Any, control: Any, *, model: nn.Module, **others: Any
        ) -> None:
            copies.append(copy.deepcopy(model))

    data = [{"inputs": torch.randn(8), "labels": torch.tensor(number % 3)} for number in range(32)]
    settings = transformers.TrainingArguments(
        str(tmp_path / "out"),
        max_steps=3,
        report_to=[],
        save_strategy="no",
        use_cpu=True,
        disable_tqdm=True,
    )
    ours = SwarmCallback("copies", data_dir=tmp_path / "node", config=ALONE)
    trainer = transformers.Trainer(Net(), settings, train_dataset=data, callbacks=[ours, Copies()])
    trainer.train()
    assert len(copies) == 3
    copy.deepcopy(trainer.model)
    assert not trainer.model._forward_hooks, "no hook of ours stays"


@pytest.mark.long
@pytest.mark.filterwarnings("ignore")
def test_lightning_shares_a_backbone_that_is_unfrozen_later(tmp_path: Path) -> None:
    lightning = pytest.importorskip(
        "lightning.pytorch", reason="pip install --no-deps -r .ci/requirements-frameworks.txt"
    )
    from p2pnode.integrations.lightning import SwarmCallback

    class Net(lightning.LightningModule):  # type: ignore[misc, name-defined]
        def __init__(self) -> None:
            super().__init__()
            self.backbone = nn.Linear(8, 8)
            self.head = nn.Linear(8, 3)
            self.backbones: list[Tensor] = []

        def training_step(self, batch: Any, index: int) -> Tensor:
            self.backbones.append(self.backbone.weight.detach().clone())
            return nn.functional.cross_entropy(self.head(self.backbone(batch[0])), batch[1])

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.SGD(self.head.parameters(), 0.5)

    inputs = torch.randn(128, 8, generator=torch.Generator().manual_seed(0))
    net = Net()
    ours = SwarmCallback("tuned", data_dir=tmp_path / "node", config=ALONE)
    callbacks = [ours, lightning.callbacks.BackboneFinetuning(unfreeze_backbone_at_epoch=2)]
    lightning.Trainer(
        max_epochs=4,
        accelerator="cpu",
        callbacks=callbacks,
        logger=False,
        default_root_dir=tmp_path,
    ).fit(net, DataLoader(TensorDataset(inputs, inputs[:, :3].argmax(1)), 16))

    assert torch.equal(net.backbones[0], net.backbones[15])
    assert not torch.equal(net.backbones[0], net.backbones[-1])
    assert ours.outcome is not None
    assert ours.outcome.digest == weights_digest(net.state_dict()), "it covers the shared weights"


@contextmanager
def training_peer(model: nn.Module, directory: Path) -> Iterator[str]:
    """Yield the invitation of a member that moves its model a little, publishes and never ends."""
    swarm = p2pnode.join(model, steps=math.inf, data_dir=directory, config=ALONE)
    has_ended = threading.Event()

    def train() -> None:
        while not has_ended.wait(0.005):
            next(model.parameters()).data.add_(1e-5)
            swarm.step(1.0)

    thread = threading.Thread(target=train)
    thread.start()
    try:
        yield swarm.invite()
    finally:
        has_ended.set()
        thread.join()
        swarm.close()


@pytest.mark.smoke
@pytest.mark.long
@pytest.mark.filterwarnings("ignore")
def test_lightning_leaves_an_open_ended_run_with_the_shared_model(tmp_path: Path) -> None:
    lightning = pytest.importorskip(
        "lightning.pytorch", reason="pip install --no-deps -r .ci/requirements-frameworks.txt"
    )
    from p2pnode.integrations.lightning import SwarmCallback

    inputs = torch.randn(128, 8, generator=torch.Generator().manual_seed(0))
    labels = inputs[:, :3].argmax(1)
    data = DataLoader(TensorDataset(inputs, labels), 16)
    validated: list[float] = []

    class Net(lightning.LightningModule):  # type: ignore[misc, name-defined]
        def __init__(self) -> None:
            super().__init__()
            self.layer = nn.Linear(8, 3)

        def training_step(self, batch: Any, index: int) -> Tensor:
            return nn.functional.cross_entropy(self.layer(batch[0]), batch[1])

        def validation_step(self, batch: Any, index: int) -> None:
            self.log("val_loss", self.training_step(batch, index))

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.SGD(self.parameters(), 0.05)

    class StopsAfterMerges(lightning.Callback):  # type: ignore[misc, name-defined]
        def on_validation_end(self, trainer: Any, net: Net) -> None:
            assert ours.swarm is not None
            validated.append(float(trainer.callback_metrics["val_loss"]))
            assert reported(ours.swarm) == {"val_loss": validated[-1]}
            status = ours.swarm.status()
            assert status.samples == len(inputs)
            trainer.should_stop = status.merges > 2

    net = Net()
    logger = lightning.loggers.CSVLogger(tmp_path / "logs")
    with training_peer(Net(), tmp_path / "peer") as invitation:
        ours = SwarmCallback(
            invitation=invitation, data_dir=tmp_path / "n", steps=math.inf, config=ALONE
        )
        trainer = lightning.Trainer(
            max_time={"seconds": COME_S},
            accelerator="cpu",
            callbacks=[ours, StopsAfterMerges()],
            logger=logger,
            num_sanity_val_steps=0,
            enable_checkpointing=False,
            enable_progress_bar=False,
            enable_model_summary=False,
        )
        trainer.fit(net, data, data)

    outcome = ours.outcome
    assert outcome is not None
    assert (outcome.is_shared, outcome.is_final) == (True, False)
    assert outcome.digest == weights_digest(net.state_dict())
    assert len(validated) == trainer.current_epoch
    assert float(trainer.callback_metrics["val_loss"]) == validated[-1]
    rows = Path(logger.log_dir, "metrics.csv").read_text().splitlines()
    assert len(rows) == 1 + len(validated)


@pytest.mark.long
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("best", [pytest.param(None, marks=pytest.mark.smoke), "last", "first"])
def test_transformers_trainer_leaves_an_open_ended_run_with_the_shared_or_best_model(
    best: str | None, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    transformers = pytest.importorskip(
        "transformers", reason="pip install --no-deps -r .ci/requirements-frameworks.txt"
    )
    from p2pnode.integrations.transformers import SwarmCallback

    inputs = torch.randn(64, 8, generator=torch.Generator().manual_seed(0))
    labels = inputs[:, :3].argmax(1)
    data = [{"inputs": row, "labels": label} for row, label in zip(inputs, labels, strict=True)]

    class Net(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.layer = nn.Linear(8, 3)

        def forward(self, inputs: Tensor, labels: Tensor) -> dict[str, Tensor]:
            logits = self.layer(inputs)
            return {"loss": nn.functional.cross_entropy(logits, labels), "logits": logits}

    class StopsAfterMerges(transformers.TrainerCallback):  # type: ignore[misc, name-defined]
        def on_step_end(self, args: Any, state: Any, control: Any, **others: Any) -> None:
            assert ours.swarm is not None
            if state.global_step % 20 == 0 and ours.swarm.status().merges > 2:
                control.should_training_stop = True
            is_first_or_last = state.global_step == 1 or control.should_training_stop
            control.should_evaluate = control.should_save = bool(best) and is_first_or_last

    strategy = "steps" if best else "no"
    settings = transformers.TrainingArguments(
        str(tmp_path / "out"),
        max_steps=100_000,
        learning_rate=0.01,
        eval_strategy=strategy,
        save_strategy=strategy,
        load_best_model_at_end=bool(best),
        metric_for_best_model="loss" if best else None,
        greater_is_better=best == "first",
        report_to=[],
        use_cpu=True,
        disable_tqdm=True,
    )
    net = Net()
    with training_peer(Net(), tmp_path / "peer") as invitation:
        ours = SwarmCallback(
            invitation=invitation, data_dir=tmp_path / "n", steps=math.inf, config=ALONE
        )
        trainer = transformers.Trainer(
            net,
            settings,
            train_dataset=data,
            eval_dataset=data,
            callbacks=[StopsAfterMerges(), ours],
        )
        trainer.train()
        outcome = ours.outcome
        assert outcome is not None
        assert capsys.readouterr().err.count(str(outcome)) == 1

    logged = [entry["eval_loss"] for entry in trainer.state.log_history if "eval_loss" in entry]
    assert len(logged) == (2 if best else 0)
    loss = net(inputs, labels)["loss"].item()
    assert outcome.digest == weights_digest(net.state_dict())
    assert outcome.reason is (OutcomeReason.LOADED if best == "first" else OutcomeReason.SHARED)
    if best:
        assert loss == pytest.approx(logged[0 if best == "first" else -1], rel=1e-5)
