"""Where the names of a task's classes come from."""

from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import Dataset, Subset

from p2pnode.errors import ErrorCode
from p2pnode.tasks.classes import class_names
from p2pnode.tasks.task import Task
from tests.support.errors import raises


class Fruits(Dataset[Any]):
    classes = ["apple", "pear"]  # noqa: RUF012  # as torchvision has it

    def __len__(self) -> int:
        return 4

    def __getitem__(self, index: int) -> tuple[torch.Tensor, int]:
        return torch.zeros(2), index % 2


def task(data: Any, model: nn.Module | None = None, **more: Any) -> Task:
    return Task(
        model or nn.Linear(2, 2),
        data,
        data,
        cross_entropy,
        lambda p: torch.optim.SGD(p, 0.1),
        **more,
    )


def labeled(*names: str) -> nn.Module:
    model = nn.Linear(2, 2)
    model.config = SimpleNamespace(id2label=dict(enumerate(names)))  # type: ignore[assignment]
    return model


def test_names_come_from_the_task_the_data_or_the_model() -> None:
    tensors = torch.zeros(4, 2), torch.zeros(4, dtype=torch.long)
    assert class_names(task(Fruits())) == ("apple", "pear")
    assert class_names(task(Subset(Fruits(), [0, 1]))) == ("apple", "pear")
    assert class_names(task(Fruits(), classes=["plum", "quince"])) == ("plum", "quince")
    assert class_names(task(tensors, labeled("good", "bad"))) == ("good", "bad")


def test_unnamed_classes_have_no_names() -> None:
    tensors = torch.zeros(4, 2), torch.zeros(4, dtype=torch.long)
    assert class_names(task(tensors)) == ()
    assert class_names(task(tensors, labeled("LABEL_0", "LABEL_1"))) == ()


@pytest.mark.parametrize("classes", [10, "digits", ["plum", "\ud800"]])
def test_rejects_classes_that_are_not_a_list_of_names(classes: Any) -> None:
    tensors = torch.zeros(4, 2), torch.zeros(4, dtype=torch.long)
    with raises(ErrorCode.INVALID_TASK, "classes"):
        class_names(task(tensors, classes=classes))
