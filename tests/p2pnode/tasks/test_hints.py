"""Data and losses that people hand over by mistake: the sentence says what to do."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import binary_cross_entropy_with_logits, mse_loss
from torch.utils.data import ConcatDataset, DataLoader, IterableDataset, TensorDataset

from p2pnode.errors import ConfigError
from p2pnode.tasks.evaluation import accuracy, placed
from p2pnode.tasks.loading import make
from p2pnode.tasks.task import Shard
from tests.p2pnode.tasks.test_loading import a_task

X = torch.randn(12, 4, generator=torch.Generator().manual_seed(0))
Y = torch.arange(12) % 3


class Lines(IterableDataset[tuple[Tensor, Tensor]]):
    def __iter__(self) -> Any:
        return iter(zip(X, Y, strict=True))


class Weighted(nn.Module):
    """A loss that is to learn how much it counts, as with several tasks at once."""

    def __init__(self) -> None:
        super().__init__()
        self.share = nn.Parameter(torch.zeros(()))

    def forward(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return nn.functional.cross_entropy(outputs, targets) * torch.exp(-self.share) + self.share


@pytest.mark.parametrize(
    ("data", "says"),
    [
        (
            (X.double(), Y),
            r"inputs are float64, and the model's parameters float32: give inputs.to\(torch.float32\)",
        ),
        ((X.byte(), Y), "give inputs / 255"),
        (
            ConcatDataset([TensorDataset(X.half(), Y)]),
            r"inputs are float16, .* give inputs.to\(torch.float32\)",
        ),
        ((X, Y.int()), r"targets are int32 of shape \(\d,\): give targets.long\(\)"),
        ((X, Y.float()), r"give targets.long\(\)"),
        ((X, Y[:, None]), r"give targets.squeeze\(1\).long\(\)"),
        (
            (X, Y - 1),
            "labels go from -1 to 1, but the model's 3 outputs stand for the classes 0 to 2",
        ),
        ([(value, "a") for value in X], "targets are text: give numbers"),
        ((X.numpy(), Y), "ndarray where tensors belong; torch.as_tensor makes one"),
        ((list(X), list(Y)), "torch.stack makes one of a list"),
        ([X, Y], r"give a tuple \(inputs, targets\)"),
        ((X.to_sparse(), Y), "sparse, .* give dense ones"),
        (DataLoader(TensorDataset(X, Y)), "a DataLoader; give its dataset"),
        (Lines(), r"an IterableDataset, .* give list\(dataset\)"),
        ({"x": X, "y": Y}, "is dict, neither"),
    ],
)
def test_data_that_do_not_fit_are_told_what_to_become(data: Any, says: str) -> None:
    with pytest.raises(ConfigError, match=says) as error:
        make(lambda shard: a_task(train_data=data), Shard(), 0)
    assert "\n" not in str(error.value)


def test_one_output_wants_targets_of_its_shape_and_type() -> None:
    given = a_task(
        model=nn.Linear(4, 1), train_data=(X, Y % 2), loss=binary_cross_entropy_with_logits
    )
    with pytest.raises(ConfigError, match=r"give targets.unsqueeze\(-1\).to\(torch.float32\)"):
        make(lambda shard: given, Shard(), 0)


class Answering(nn.Linear):
    """Returns several things by name, as Hugging Face's models do."""

    def forward(self, inputs: Tensor) -> dict[str, Tensor]:  # type: ignore[override]
        return {"logits": super().forward(inputs), "hidden": inputs}


def test_outputs_and_targets_of_several_tensors_are_told() -> None:
    with pytest.raises(
        ConfigError,
        match=r"returns a dict of logits, hidden: have the loss take .* as outputs\['logits'\]",
    ):
        make(lambda shard: a_task(model=Answering(4, 3)), Shard(), 0)
    with pytest.raises(
        ConfigError, match="targets are a list of tensors: have each sample's target be one array"
    ):
        make(lambda shard: a_task(train_data=[(row, [1.0, 2.0]) for row in X]), Shard(), 0)


def test_what_a_loss_ignores_is_no_wrong_answer() -> None:
    """Some data sets mark it with a number above all classes, 255 for one."""
    assert accuracy(torch.eye(3), torch.tensor([0, 255, -100])) == 1


def test_the_answers_of_hugging_face_s_classifiers_are_counted() -> None:
    assert accuracy(
        {"logits": torch.eye(3), "hidden_states": X}, torch.tensor([0, 1, 1])
    ) == pytest.approx(2 / 3)
    assert accuracy({"logits": torch.eye(3)[None]}, torch.tensor([[0, 1, 2]])) is None, (
        "a language model's words may be shifted"
    )


def test_tokens_beyond_the_embedding_are_told() -> None:
    tokens = torch.arange(24).reshape(12, 2)
    model = nn.Sequential(nn.EmbeddingBag(20, 4), nn.Linear(4, 3))
    with pytest.raises(ConfigError, match="inputs go up to 23, and an embedding has 20 rows"):
        make(lambda shard: a_task(model=model, train_data=[(tokens[-1], 0)] * 2), Shard(), 0)


@pytest.mark.parametrize(
    ("changes", "says"),
    [
        ({"model": nn.Linear}, r"model is a class; make one of it: Linear\(…\)"),
        (
            {"model": nn.Linear(4, 3, device="meta")},
            "'weight' is on the meta device, without values",
        ),
        (
            {"model": torch.inference_mode()(lambda: nn.Linear(4, 3))()},
            "make the model outside of torch.inference_mode",
        ),
        ({"loss": nn.CrossEntropyLoss}, r"loss is a class; make one of it: CrossEntropyLoss\(…\)"),
        ({"loss": Weighted()}, "the loss has its own 'share', which isn't trained"),
    ],
)
def test_what_is_given_in_place_of_something_else_is_told(
    changes: dict[str, Any], says: str
) -> None:
    with pytest.raises(ConfigError, match=says):
        make(lambda shard: a_task(**changes), Shard(), 0)


def test_an_optimizer_and_a_schedule_are_made_by_functions() -> None:
    sgd = torch.optim.SGD([X.clone()], 0.1)
    with pytest.raises(
        ConfigError, match="optimizer is SGD; give a function, as lambda parameters"
    ):
        make(lambda shard: a_task(optimizer=sgd), Shard(), 0)
    with pytest.raises(ConfigError, match="make it in the optimizer's function"):
        make(lambda shard: a_task(schedule=torch.optim.lr_scheduler.StepLR(sgd, 5)), Shard(), 0)


def test_a_scheduler_is_not_returned_beside_its_optimizer() -> None:
    def pair(parameters: Any) -> Any:
        sgd = torch.optim.SGD(parameters, 0.1)
        return [sgd], [torch.optim.lr_scheduler.StepLR(sgd, 5)]

    with pytest.raises(
        ConfigError, match=r"return a torch.optim.Optimizer alone, whose hooks step its schedulers"
    ):
        make(lambda shard: a_task(optimizer=pair), Shard(), 0)


def test_a_loss_may_learn_as_a_part_of_the_model() -> None:
    model = nn.Linear(4, 3)
    loss = Weighted()
    model.loss = loss
    make(lambda shard: a_task(model=model, loss=loss), Shard(), 0)


def test_weights_of_classes_go_where_the_model_goes() -> None:
    given = a_task(loss=nn.CrossEntropyLoss(weight=torch.ones(3)))
    model = placed(given, torch.device("meta"))
    assert {value.device.type for value in (*model.parameters(), *given.loss.buffers())} == {"meta"}  # type: ignore[attr-defined]


@pytest.mark.filterwarnings("ignore:Using a target size")
def test_targets_of_another_shape_are_not_compared_with_all_outputs() -> None:
    """Outputs (n, 1) and targets (n,): torch makes (n, n) of them, and the model learns the
    mean.
    """
    given = a_task(
        model=nn.Linear(4, 1), train_data=(X, X.sum(1)), test_data=(X, X.sum(1)), loss=mse_loss
    )
    with pytest.raises(
        ConfigError,
        match=r"every output is compared with every target.* give targets.unsqueeze\(-1\)",
    ):
        make(lambda shard: given, Shard(), 0)
    given.loss = lambda outputs, targets: ((outputs - targets) ** 2).mean()
    with pytest.raises(ConfigError, match="every output is compared with every target"):
        make(lambda shard: given, Shard(), 0)
    given.loss = lambda outputs, targets: mse_loss(outputs[:, 0], targets)
    make(lambda shard: given, Shard(), 0)
