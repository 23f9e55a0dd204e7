"""Only trained tensors are shared, and the schema covers the frozen ones."""

import re
from collections.abc import Callable

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

from p2pnode.errors import ErrorCode
from p2pnode.tasks.sharing import shared_schema
from p2pnode.tasks.task import Task
from tests.support.errors import raises

DATA = torch.zeros(4, 6), torch.zeros(4, dtype=torch.int64)


def network(seed: int = 0) -> nn.Sequential:
    """A frozen layer, a norm, and a head."""
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(6, 5).requires_grad_(False), nn.BatchNorm1d(5), nn.Linear(5, 3))


def task(model: nn.Module, share: object = None) -> Task:
    return Task(model, DATA, DATA, cross_entropy, lambda p: torch.optim.SGD(p, 0.1), share=share)  # type: ignore[arg-type]


def names(given: Task) -> list[str]:
    return [spec.name for spec in shared_schema(given).tensors]


def test_frozen_parameters_and_statistics_stay_local() -> None:
    assert names(task(network())) == ["1.weight", "1.bias", "2.weight", "2.bias"]


def test_different_base_changes_the_schema() -> None:
    """The shared tensors have the same shapes, but the frozen ones differ."""
    first, same, other = (shared_schema(task(network(seed))) for seed in (1, 1, 2))
    assert first.digest == same.digest != other.digest
    assert first.tensors == other.tensors


@pytest.mark.parametrize("share", [["2.weight", "2.bias"], lambda name: name.startswith("2")])
def test_share_selects_parameters_by_name_or_predicate(share: object) -> None:
    assert names(task(network(), share)) == ["2.weight", "2.bias"]


@pytest.mark.parametrize(
    ("share", "detail"),
    [
        (["2.wait"], "'2.wait'.*'2.weight'"),
        ("0.weight", "'0.weight'"),
        (lambda name: False, "nothing"),
    ],
)
def test_rejects_an_invalid_share(share: object, detail: str) -> None:
    with raises(ErrorCode.INVALID_TASK, "share") as caught:
        shared_schema(task(network(), share))
    assert re.search(detail, str(caught.value), re.DOTALL)


@pytest.mark.parametrize(
    "wrap",
    [
        pytest.param(lambda model: torch.compile(model, backend="eager"), marks=pytest.mark.long),
        nn.DataParallel,
        pytest.param(
            lambda model: torch.jit.script(model),
            marks=pytest.mark.skipif(not hasattr(torch.jit, "script"), reason="torch removed it"),
        ),
    ],
)
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_wrappers_do_not_change_the_schema(
    wrap: Callable[[nn.Module], nn.Module],
) -> None:
    """A node that compiles its model can learn together with one that does not."""
    assert shared_schema(task(wrap(network()))).digest == shared_schema(task(network())).digest
    inner = nn.Sequential(wrap(network()), nn.Linear(3, 3))
    assert (
        shared_schema(task(inner)).digest
        == shared_schema(task(nn.Sequential(network(), nn.Linear(3, 3)))).digest
    )
