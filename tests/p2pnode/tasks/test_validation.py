"""A task whose model, data and loss don't fit together is rejected."""

from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import mse_loss
from torch.utils.data import ConcatDataset, DataLoader, IterableDataset, TensorDataset

from p2pnode.errors import ErrorCode
from p2pnode.tasks.evaluation import placed
from p2pnode.tasks.loading import make
from p2pnode.tasks.metrics import accuracy
from p2pnode.tasks.task import Shard
from tests.support.errors import raises
from tests.support.tasks import a_task

X = torch.randn(12, 4, generator=torch.Generator().manual_seed(0))
Y = torch.arange(12) % 3


class Lines(IterableDataset[tuple[Tensor, Tensor]]):
    def __iter__(self) -> Any:
        return iter(zip(X, Y, strict=True))


class WithPhases(nn.Linear):
    def __init__(self) -> None:
        super().__init__(4, 3)
        self.register_buffer("phases", torch.ones(3).to(torch.float8_e4m3fn))


class WithMask(nn.Linear):
    def __init__(self) -> None:
        super().__init__(4, 3)
        self.mask = nn.Parameter(torch.tensor([0.0, float("-inf")]))


class Weighted(nn.Module):
    """A loss with a learned weight, as in multi-task learning."""

    def __init__(self) -> None:
        super().__init__()
        self.share = nn.Parameter(torch.zeros(()))

    def forward(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return nn.functional.cross_entropy(outputs, targets) * torch.exp(-self.share) + self.share


@pytest.mark.parametrize(
    "data",
    [
        (X.double(), Y),
        ConcatDataset([TensorDataset(X.half(), Y)]),
        (X, Y.float()),
        (X, Y[:, None]),
        (X, Y - 1),
        [(value, "a") for value in X],
    ],
)
def test_rejects_data_that_does_not_fit_the_model_with_the_original_error(data: Any) -> None:
    with raises(ErrorCode.TASK_DATA_MISMATCH, "train_data") as error:
        make(lambda shard: a_task(train_data=data), Shard(), 0)
    assert type(error.value.__cause__).__name__ in str(error.value)
    assert "\n" not in error.value.headline


def test_accuracy_skips_ignored_labels() -> None:
    """Some datasets mark ignored labels with a number above all classes, such as 255."""
    assert accuracy(torch.eye(3), torch.tensor([0, 255, -100])) == 1


def test_accuracy_reads_hugging_face_logits() -> None:
    assert accuracy(
        {"logits": torch.eye(3), "hidden_states": X}, torch.tensor([0, 1, 1])
    ) == pytest.approx(2 / 3)
    assert accuracy({"logits": torch.eye(3)[None]}, torch.tensor([[0, 1, 2]])) is None, (
        "a language model's words may be shifted"
    )


def scheduler(parameters: Any) -> Any:
    return torch.optim.lr_scheduler.StepLR(torch.optim.SGD(parameters, 0.1), 5)


def optimizers_and_schedulers(parameters: Any) -> Any:
    schedule = scheduler(parameters)
    return [schedule.optimizer], [schedule]


@pytest.mark.parametrize(
    ("field", "value", "detail"),
    [
        ("train_data", (X.numpy(), Y), "ndarray.*torch.as_tensor"),
        ("train_data", (list(X), list(Y)), "torch.stack"),
        ("train_data", [X, Y], r"a tuple \(inputs, targets\)"),
        ("train_data", (X.to_sparse(), Y), "sparse,.*dense tensors"),
        ("train_data", DataLoader(TensorDataset(X, Y)), "a DataLoader.*its dataset"),
        ("train_data", Lines(), r"an IterableDataset,.*list\(dataset\)"),
        ("train_data", {"x": X, "y": Y}, "is dict, neither"),
        ("train_data", (X[:0], Y[:0]), "empty"),
        ("train_data", (X[:3], Y[:2]), "3 inputs.*2 targets"),
        ("train_data", (X * torch.nan, Y), "NaN"),
        ("test_data", [1, 2], "sample 0.*int"),
        ("test_data", iter([1]), "list_iterator"),
        ("model", 3, "int"),
        ("model", nn.ReLU(), "no trainable parameters"),
        ("model", WithMask(), "'mask'.*share="),
        ("model", WithPhases(), "'phases'.*float8_e4m3fn.*persistent=False"),
        ("model", nn.Linear, r"Linear\(…\)"),
        ("model", nn.Linear(4, 3, device="meta"), "'weight'.*meta"),
        ("model", torch.inference_mode()(lambda: nn.Linear(4, 3))(), "torch.inference_mode"),
        ("loss", 1, "int"),
        ("loss", lambda o, t: nn.functional.cross_entropy(o, t, reduction="none"), r"\(3,\)"),
        ("loss", lambda o, t: 1.0, "returns float"),
        ("loss", lambda o, t: torch.tensor(1.0), "no_grad"),
        ("loss", nn.CrossEntropyLoss, r"CrossEntropyLoss\(…\)"),
        ("loss", Weighted(), "'share'"),
        ("optimizer", lambda p: None, "NoneType"),
        ("optimizer", lambda p: torch.optim.SGD(p, -1.0), "ValueError"),
        ("optimizer", lambda p: scheduler(p).optimizer, "schedule"),
        ("optimizer", optimizers_and_schedulers, "schedulers"),
        ("batch_size", 0, "0"),
        ("metric", 3, "int"),
        ("scalars", {"lr": 0.1}, "dict"),
    ],
)
def test_rejects_an_invalid_field(field: str, value: Any, detail: str) -> None:
    with raises(ErrorCode.INVALID_TASK, field) as error:
        make(lambda shard: a_task(**{field: value}), Shard(), 0)
    error.match(f"(?s){detail}")
    assert "\n" not in error.value.headline


def test_rejects_optimizer_and_scheduler_instances() -> None:
    sgd = torch.optim.SGD([X.clone()], 0.1)
    with raises(ErrorCode.INVALID_TASK, "optimizer") as caught:
        make(lambda shard: a_task(optimizer=sgd), Shard(), 0)
    assert "lambda parameters" in str(caught.value)
    with raises(ErrorCode.INVALID_TASK, "schedule") as caught:
        make(lambda shard: a_task(schedule=torch.optim.lr_scheduler.StepLR(sgd, 5)), Shard(), 0)
    assert "scheduler" in str(caught.value)


def test_loss_with_parameters_may_be_part_of_the_model() -> None:
    model = nn.Linear(4, 3)
    loss = Weighted()
    model.loss = loss
    make(lambda shard: a_task(model=model, loss=loss), Shard(), 0)


def test_class_weights_move_with_the_model() -> None:
    task = a_task(loss=nn.CrossEntropyLoss(weight=torch.ones(3)))
    model = placed(task, torch.device("meta"))
    assert {value.device.type for value in (*model.parameters(), *task.loss.buffers())} == {"meta"}  # type: ignore[attr-defined]


@pytest.mark.filterwarnings("ignore:Using a target size")
def test_rejects_a_loss_that_broadcasts_targets() -> None:
    """Torch broadcasts outputs (n, 1) and targets (n,) to (n, n), so the model learns the mean."""
    task = a_task(
        model=nn.Linear(4, 1), train_data=(X, X.sum(1)), test_data=(X, X.sum(1)), loss=mse_loss
    )
    with raises(ErrorCode.TASK_DATA_MISMATCH, "train_data") as caught:
        make(lambda shard: task, Shard(), 0)
    assert "targets.unsqueeze(-1)" in str(caught.value)
    task.loss = lambda outputs, targets: ((outputs - targets) ** 2).mean()
    with raises(ErrorCode.TASK_DATA_MISMATCH, "train_data") as caught:
        make(lambda shard: task, Shard(), 0)
    assert "targets.unsqueeze(-1)" in str(caught.value)
    task.loss = lambda outputs, targets: mse_loss(outputs[:, 0], targets)
    make(lambda shard: task, Shard(), 0)


class Detector(nn.Linear):
    """Like torchvision's, it returns a loss in training mode, and otherwise its predictions."""

    def forward(self, inputs: Tensor) -> Any:
        outputs = super().forward(inputs)
        return {"box": outputs.square().mean()} if self.training else list(outputs)


@pytest.mark.parametrize(
    "loss",
    [
        lambda outputs, _: sum(outputs.values()),
        lambda outputs, _: outputs["box"] if isinstance(outputs, dict) else torch.zeros(()),
    ],
)
def test_names_the_mode_if_there_is_no_loss_in_evaluation_mode(loss: Any) -> None:
    with raises(ErrorCode.INVALID_TASK, "model") as error:
        make(lambda shard: a_task(model=Detector(4, 3), loss=loss), Shard(), 0)
    assert "only in training mode" in error.value.headline


def test_rejects_an_optimizer_with_tensors_outside_the_model() -> None:
    def optimizer(parameters: Any) -> torch.optim.Optimizer:
        return torch.optim.SGD([*parameters, nn.Parameter(torch.zeros(7))], 0.1)

    with raises(ErrorCode.INVALID_TASK, "optimizer"):
        make(lambda shard: a_task(optimizer=optimizer), Shard(), 0)


@pytest.mark.parametrize(
    "optimizer",
    [
        lambda parameters: (torch.optim.SGD(parameters), torch.optim.Adam(parameters[:1])),
        lambda parameters: (torch.optim.LBFGS(parameters[:1]), torch.optim.SGD(parameters[1:])),
        lambda parameters: (),
    ],
    ids=["a parameter twice", "a closure", "none"],
)
def test_rejects_optimizers_that_cannot_step_in_turn(optimizer: Any) -> None:
    with raises(ErrorCode.INVALID_TASK, "optimizer"):
        make(lambda shard: a_task(optimizer=optimizer), Shard(), 0)


def test_advises_to_convert_float64_data() -> None:
    with raises(ErrorCode.TASK_DATA_MISMATCH) as error:
        make(lambda shard: a_task(train_data=(X.double(), Y)), Shard(), 0)
    assert ".float()" in error.value.hints[0]
