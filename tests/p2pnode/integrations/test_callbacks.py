"""Other callbacks keep their changes to the model, and can copy it."""

from __future__ import annotations

import copy
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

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
def test_a_model_that_hugging_faces_trainer_trains_can_be_copied(tmp_path: Path) -> None:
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
