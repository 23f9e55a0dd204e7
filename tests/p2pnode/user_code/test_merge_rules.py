"""A user's merge rule sees only copies of valid tensors."""

from typing import Any

import pytest
import torch
from torch import nn

from p2pnode.protocols.encoding.tensors import schema_of, state_of
from p2pnode.protocols.merging.base import InvalidReceivedModel
from p2pnode.user_code.merge_rules import load_rule


def add_in_place(schema: Any, local: Any, local_weight: float, received: Any) -> Any:
    return {name: received[0][1][name].add_(value.mul_(2)) for name, value in local.items()}


def test_rule_cannot_change_its_inputs_or_running_statistics() -> None:
    module = nn.BatchNorm1d(1)
    model = state_of(module)
    merged = load_rule(add_in_place).merge(schema_of(module), model, 1.0, [(1.0, model)])
    assert (merged["weight"], merged["running_var"], model["weight"]) == (3, 1, 1)


@pytest.mark.parametrize("weight", [torch.tensor([torch.nan]), torch.ones(2)])
def test_invalid_model_is_blamed_on_its_sender(weight: torch.Tensor) -> None:
    module = nn.BatchNorm1d(1)
    model = state_of(module)
    received = [(1.0, model), (1.0, model | {"weight": weight})]
    with pytest.raises(InvalidReceivedModel) as caught:
        load_rule(add_in_place).merge(schema_of(module), model, 1.0, received)
    assert caught.value.index == 1
