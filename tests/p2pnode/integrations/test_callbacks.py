"""The callbacks end with the shared model. Other callbacks can change and copy the model."""

import copy
import math
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from p2pnode import OutcomeReason, Swarm
from p2pnode.learning.digest import weights_digest
from tests.p2pnode.integrations.frameworks import (
    Classifier,
    as_rows,
    lightning_classifier,
    lightning_trainer,
    needs_frameworks,
    training_arguments,
)
from tests.support.sites import ALONE, Captured, Site, real_nodes
from tests.support.sparse_loop import reported
from tests.support.threads import in_thread
from tests.support.waiting import COME_S

pytestmark = [pytest.mark.long, pytest.mark.filterwarnings("ignore"), needs_frameworks]

INPUTS = torch.randn(128, 8, generator=torch.Generator().manual_seed(0))
LABELS = INPUTS[:, :3].argmax(1)
LOADER = DataLoader(TensorDataset(INPUTS, LABELS), 16)
ROWS = as_rows(INPUTS, LABELS)


@pytest.mark.third_party
@pytest.mark.parametrize("is_own", [True, False], ids=["by hand", "SWA"])
def test_lightnings_averaged_weights_are_the_result(is_own: bool, ann: Site) -> None:
    import lightning.pytorch as lightning

    from p2pnode.integrations.lightning import SwarmCallback

    def fitted(*callbacks: Any) -> Tensor:
        torch.manual_seed(0)
        net = lightning_classifier()(rate=0.5)
        # SWA ends with an epoch for the statistics.
        net.layer = nn.Sequential(net.layer, nn.BatchNorm1d(3))
        trainer = lightning_trainer(
            max_epochs=4, callbacks=list(callbacks), enable_checkpointing=False
        )
        trainer.fit(net, LOADER)
        return net.layer[0].weight.detach().clone()

    class Halves(lightning.Callback):  # type: ignore[misc, name-defined]
        def on_train_end(self, trainer: Any, net: Any) -> None:
            net.layer[0].weight.data /= 2

        on_train_epoch_end = on_train_end

    def averaging() -> Any:
        return (
            Halves()
            if is_own
            else lightning.callbacks.StochasticWeightAveraging(swa_lrs=0.1, swa_epoch_start=2)
        )

    averaged = fitted(averaging())
    ours = SwarmCallback("averaged", data_dir=ann.directory, config=ALONE)
    assert not torch.allclose(averaged, fitted(), atol=1e-3)
    found = fitted(averaging(), ours)
    assert torch.allclose(found, averaged, atol=1e-4)


@pytest.mark.third_party
def test_model_can_be_copied_while_transformers_trains_it(ann: Site, tmp_path: Path) -> None:
    import transformers

    from p2pnode.integrations.transformers import SwarmCallback

    copies = []

    class Copies(transformers.TrainerCallback):  # type: ignore[misc, name-defined]
        def on_step_end(
            self, args: Any, state: Any, control: Any, *, model: nn.Module, **others: Any
        ) -> None:
            copies.append(copy.deepcopy(model))

    settings = training_arguments(tmp_path, max_steps=3, save_strategy="no")
    ours = SwarmCallback("copies", data_dir=ann.directory, config=ALONE)
    trainer = transformers.Trainer(
        Classifier(), settings, train_dataset=ROWS, callbacks=[ours, Copies()]
    )
    trainer.train()
    assert len(copies) == 3
    copy.deepcopy(trainer.model)
    assert not trainer.model._forward_hooks, "no hook of ours stays"


@pytest.mark.third_party
def test_lightning_shares_a_backbone_that_is_unfrozen_later(ann: Site, tmp_path: Path) -> None:
    import lightning.pytorch as lightning

    from p2pnode.integrations.lightning import SwarmCallback

    class Net(lightning_classifier()):
        def __init__(self) -> None:
            super().__init__(rate=0.5)
            self.backbone = nn.Linear(8, 8)
            self.backbones: list[Tensor] = []

        def training_step(self, batch: Any, index: int) -> Tensor:
            self.backbones.append(self.backbone.weight.detach().clone())
            return super().training_step((self.backbone(batch[0]), batch[1]), index)

    net = Net()
    ours = SwarmCallback("tuned", data_dir=ann.directory, config=ALONE)
    callbacks = [ours, lightning.callbacks.BackboneFinetuning(unfreeze_backbone_at_epoch=2)]
    lightning_trainer(max_epochs=4, callbacks=callbacks, default_root_dir=tmp_path).fit(net, LOADER)

    assert torch.equal(net.backbones[0], net.backbones[15])
    assert not torch.equal(net.backbones[0], net.backbones[-1])
    assert ours.outcome is not None
    assert ours.outcome.digest == weights_digest(net.state_dict()), "it covers the shared weights"


@contextmanager
def training_peer(model: nn.Module, site: Site) -> Iterator[str]:
    """Yield the invitation of a member that moves its model a little, publishes and never ends."""
    swarm = site.join(math.inf, model)
    has_ended = threading.Event()

    def train() -> None:
        while not has_ended.is_set():
            time.sleep(0.005)  # simulates the duration of a step
            next(model.parameters()).data.add_(1e-5)
            swarm.step(1.0)

    training = in_thread(train)
    try:
        yield swarm.invite()
    finally:
        has_ended.set()
        training.result()
        swarm.close()


@pytest.mark.smoke
def test_lightning_leaves_an_open_ended_run_with_the_shared_model(
    ann: Site, tmp_path: Path
) -> None:
    import lightning.pytorch as lightning

    from p2pnode.integrations.lightning import SwarmCallback

    validated: list[float] = []

    class StopsAfterMerges(lightning.Callback):  # type: ignore[misc, name-defined]
        def on_validation_end(self, trainer: Any, net: Any) -> None:
            assert ours.swarm is not None
            validated.append(float(trainer.callback_metrics["val_loss"]))
            assert reported(ours.swarm) == {"val_loss": validated[-1]}
            status = ours.swarm.status()
            assert status.samples == len(INPUTS)
            trainer.should_stop = status.merges > 2

    net = lightning_classifier()(rate=0.05)
    logger = lightning.loggers.CSVLogger(tmp_path / "logs")
    with training_peer(lightning_classifier()(rate=0.05), ann) as invitation:
        ours = SwarmCallback(
            invitation=invitation, data_dir=tmp_path / "n", steps=math.inf, config=ALONE
        )
        trainer = lightning_trainer(
            max_time={"seconds": COME_S},
            callbacks=[ours, StopsAfterMerges()],
            logger=logger,
            num_sanity_val_steps=0,
            enable_checkpointing=False,
        )
        trainer.fit(net, LOADER, LOADER)

    outcome = ours.outcome
    assert outcome is not None
    assert (outcome.is_shared, outcome.is_final) == (True, False)
    assert outcome.digest == weights_digest(net.state_dict())
    assert len(validated) == trainer.current_epoch
    assert float(trainer.callback_metrics["val_loss"]) == validated[-1]
    rows = Path(logger.log_dir, "metrics.csv").read_text().splitlines()
    assert len(rows) == 1 + len(validated)


@pytest.mark.parametrize(
    "best",
    [
        pytest.param(None, marks=pytest.mark.smoke),
        pytest.param("last", marks=pytest.mark.third_party),
        pytest.param("first", marks=pytest.mark.third_party),
    ],
)
def test_transformers_trainer_leaves_an_open_ended_run_with_the_shared_or_best_model(
    best: str | None, ann: Site, tmp_path: Path, capsys: Captured
) -> None:
    import transformers

    from p2pnode.integrations.transformers import SwarmCallback

    class StopsAfterMerges(transformers.TrainerCallback):  # type: ignore[misc, name-defined]
        def on_step_end(self, args: Any, state: Any, control: Any, **others: Any) -> None:
            assert ours.swarm is not None
            if state.global_step % 20 == 0 and ours.swarm.status().merges > 2:
                control.should_training_stop = True
            is_first_or_last = state.global_step == 1 or control.should_training_stop
            control.should_evaluate = control.should_save = bool(best) and is_first_or_last

    strategy = "steps" if best else "no"
    settings = training_arguments(
        tmp_path,
        max_steps=100_000,
        learning_rate=0.01,
        eval_strategy=strategy,
        save_strategy=strategy,
        load_best_model_at_end=bool(best),
        metric_for_best_model="loss" if best else None,
        greater_is_better=best == "first",
    )
    net = Classifier()
    with training_peer(Classifier(), ann) as invitation:
        ours = SwarmCallback(
            invitation=invitation, data_dir=tmp_path / "n", steps=math.inf, config=ALONE
        )
        trainer = transformers.Trainer(
            net,
            settings,
            train_dataset=ROWS,
            eval_dataset=ROWS,
            callbacks=[StopsAfterMerges(), ours],
        )
        trainer.train()
        outcome = ours.outcome
        assert outcome is not None
        assert capsys.readouterr().err.count(str(outcome)) == 1

    logged = [entry["eval_loss"] for entry in trainer.state.log_history if "eval_loss" in entry]
    assert len(logged) == (2 if best else 0)
    loss = net(INPUTS, LABELS)["loss"].item()
    assert outcome.digest == weights_digest(net.state_dict())
    assert outcome.reason is (OutcomeReason.LOADED if best == "first" else OutcomeReason.SHARED)
    if best:
        assert loss == pytest.approx(logged[0 if best == "first" else -1], rel=1e-5)


@pytest.mark.third_party
@pytest.mark.parametrize("limits", [{}, {"max_epochs": 4}, {"max_epochs": 2}], ids=str)
def test_lightning_completes_the_plan_with_several_optimizers(
    limits: dict[str, int], ann: Site
) -> None:
    """`max_steps` counts the steps of all optimizers, which need not step equally often."""
    from p2pnode.integrations.lightning import SwarmCallback

    progress = []

    class Gan(lightning_classifier()):
        def __init__(self) -> None:
            super().__init__()
            self.automatic_optimization = False

        def training_step(self, batch: Any, index: int) -> None:
            for optimizer in self.optimizers()[: 1 + index % 2]:
                optimizer.zero_grad()
                self.manual_backward(super().training_step(batch, index))
                optimizer.step()

        def on_train_batch_end(self, *others: Any) -> None:
            assert ours.swarm is not None
            progress.append(ours.swarm.steps / ours.swarm.hooks.plan)

        def configure_optimizers(self) -> list[torch.optim.Optimizer]:
            return [torch.optim.SGD([value], self.rate) for value in self.parameters()]

    ours = SwarmCallback(data_dir=ann.directory, config=ALONE)
    trainer = lightning_trainer(
        max_steps=41, callbacks=[ours], enable_checkpointing=False, **limits
    )
    trainer.fit(Gan(), LOADER)
    assert progress[-2] < progress[-1] == 1


@real_nodes
@pytest.mark.third_party
@pytest.mark.parametrize("weights_only", [False, True])
def test_lightning_saves_the_shared_weights_within_an_epoch(
    weights_only: bool, ann: Site, tmp_path: Path
) -> None:
    from p2pnode.integrations.lightning import SwarmCallback

    digests = {}

    class Net(lightning_classifier()):
        def on_train_batch_end(self, *others: Any) -> None:
            assert ours.swarm is not None
            if self.trainer.should_stop or ours.swarm.status().merges < 3:
                return
            digests["local"] = weights_digest(self.state_dict())
            self.trainer.save_checkpoint(tmp_path / "now.ckpt", weights_only=weights_only)
            self.trainer.should_stop = True

    with training_peer(lightning_classifier()(), ann) as invitation:
        ours = SwarmCallback(
            invitation=invitation, data_dir=tmp_path / "n", steps=math.inf, config=ALONE
        )
        trainer = lightning_trainer(
            max_time={"seconds": COME_S}, callbacks=[ours], enable_checkpointing=False
        )
        trainer.fit(Net(), LOADER)
    saved = torch.load(tmp_path / "now.ckpt")["state_dict"]
    assert weights_digest(saved) != digests["local"]


@pytest.mark.third_party
@pytest.mark.parametrize("is_language_model", [True, False])
def test_training_loss_is_that_of_all_accumulated_batches(
    is_language_model: bool, ann: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    import transformers

    from p2pnode.integrations.transformers import SwarmCallback

    model: nn.Module = Classifier()
    rows = ROWS
    if is_language_model:
        shape = {"vocab_size": 16, "n_positions": 8, "n_embd": 8, "n_layer": 1, "n_head": 1}
        model = transformers.GPT2LMHeadModel(transformers.GPT2Config(**shape))
        rows = [{"input_ids": ids, "labels": ids} for ids in torch.randint(16, (128, 8))]
    losses = []
    step = Swarm.step

    def recording_step(swarm: Swarm, loss: Tensor) -> None:
        losses.append(float(loss))
        step(swarm, loss)

    monkeypatch.setattr(Swarm, "step", recording_step)
    settings = training_arguments(
        tmp_path, max_steps=3, gradient_accumulation_steps=6, logging_steps=1, save_strategy="no"
    )
    ours = SwarmCallback(data_dir=ann.directory, config=ALONE)
    trainer = transformers.Trainer(model, settings, train_dataset=rows, callbacks=[ours])
    trainer.train()
    logged = [entry["loss"] for entry in trainer.state.log_history if "loss" in entry]
    assert losses == pytest.approx(logged, rel=1e-3)
