"""Only what is trained travels, and whoever has another base has another schema."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

from p2pnode.errors import ConfigError
from p2pnode.tasks.sharing import shared_schema
from p2pnode.tasks.task import Task

DATA = torch.zeros(4, 6), torch.zeros(4, dtype=torch.int64)


def network(seed: int = 0) -> nn.Sequential:
    """A frozen layer, a norm, and a head."""
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(6, 5).requires_grad_(False), nn.BatchNorm1d(5), nn.Linear(5, 3))


def task(model: nn.Module, share: object = None) -> Task:
    return Task(model, DATA, DATA, cross_entropy, lambda p: torch.optim.SGD(p, 0.1), share=share)  # type: ignore[arg-type]


def names(given: Task) -> list[str]:
    return [spec.name for spec in shared_schema(given).tensors]


def test_frozen_parameters_and_statistics_stay_at_home() -> None:
    assert names(task(network())) == ["1.weight", "1.bias", "2.weight", "2.bias"]


def test_another_base_is_another_schema() -> None:
    """Though all that travels has the same form."""
    one, same, other = (shared_schema(task(network(seed))) for seed in (1, 1, 2))
    assert one.digest == same.digest != other.digest
    assert one.tensors == other.tensors


@pytest.mark.parametrize("share", [["2.weight", "2.bias"], lambda name: name.startswith("2")])
def test_a_task_keeps_more_at_home(share: object) -> None:
    assert names(task(network(), share)) == ["2.weight", "2.bias"]


@pytest.mark.parametrize(
    ("share", "says"),
    [
        (
            ["2.wait"],
            "share names '2.wait', which isn't trained; name parameters such as '2.weight'",
        ),
        ("0.weight", "'0.weight', which isn't trained"),
        (lambda name: False, "leaves nothing to exchange"),
    ],
)
def test_a_choice_that_can_t_be_is_told(share: object, says: str) -> None:
    with pytest.raises(ConfigError, match=says):
        shared_schema(task(network(), share))


@pytest.mark.parametrize(
    "wrap",
    [
        pytest.param(lambda model: torch.compile(model, backend="eager"), marks=pytest.mark.long),
        nn.DataParallel,
        torch.jit.script,
    ],
)
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_what_a_model_is_wrapped_in_makes_no_other_schema(
    wrap: Callable[[nn.Module], nn.Module],
) -> None:
    """One node compiles, another doesn't: they learn together."""
    assert shared_schema(task(wrap(network()))).digest == shared_schema(task(network())).digest
    inner = nn.Sequential(wrap(network()), nn.Linear(3, 3))
    assert (
        shared_schema(task(inner)).digest
        == shared_schema(task(nn.Sequential(network(), nn.Linear(3, 3)))).digest
    )
