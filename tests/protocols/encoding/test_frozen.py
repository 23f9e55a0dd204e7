"""Target networks are distinguished from a frozen base."""

import copy
from collections.abc import Callable
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from p2pnode.protocols.encoding.frozen import FrozenWatch, find_copies, frozen_digest


def agent(seed: int) -> nn.ModuleDict:
    """Return a common base, a critic from this seed, and the critic's target network."""
    torch.manual_seed(0)
    base = nn.Sequential(nn.Linear(64, 64), nn.LayerNorm(64)).requires_grad_(False)
    torch.manual_seed(seed)
    online = nn.Sequential(nn.Linear(64, 64), nn.LayerNorm(64), nn.Linear(64, 1))
    target = copy.deepcopy(online).requires_grad_(False)
    return nn.ModuleDict({"base": base, "online": online, "target": target})


def test_copies_of_trained_layers_do_not_depend_on_the_seed_or_precision() -> None:
    first = agent(1)
    second = agent(2)
    second["target"].bfloat16()
    assert frozen_digest(first) == frozen_digest(second)
    assert find_copies(first) == {
        f"target.{name}": f"online.{name}" for name in ("0.weight", "0.bias", "2.weight", "2.bias")
    }


@pytest.mark.parametrize(
    "update",
    [
        lambda value: value.mul_(0.999),
        lambda value: value.data.mul_(0.999),
        lambda value: setattr(value, "data", value.data * 0.999),
    ],
    ids=["in place", "through data", "new data"],
)
def test_watch_notices_only_changed_values(update: Callable[[torch.Tensor], object]) -> None:
    model = agent(1)
    watch = FrozenWatch(model)
    model.load_state_dict(copy.deepcopy(model.state_dict()))
    model["base"].bfloat16()
    assert not watch.changed()
    update(model.get_parameter("target.0.weight"))
    assert watch.changed() == {"target.0.weight"}


def test_merging_an_adapter_does_not_count_as_a_base_change() -> None:
    layer = nn.Linear(4, 4).requires_grad_(False)
    layer.register_parameter("lora_A", nn.Parameter(torch.ones(4)))
    watch = FrozenWatch(nn.Sequential(layer))
    layer.weight.data += 1
    assert not watch.changed()


@pytest.mark.parametrize(
    ("size", "dtype", "is_compared"),
    [
        (2, torch.int32, False),
        (64, torch.int32, False),
        (64, torch.uint8, False),
        (64, torch.float8_e4m3fn, False),
        (64, torch.int64, True),
        (2, torch.float32, True),
    ],
    ids=["dropout seed", "packed base", "quantized base", "float8", "indices", "small float"],
)
def test_digest_ignores_only_seeds_and_quantized_bytes(
    size: int, dtype: torch.dtype, is_compared: bool
) -> None:
    def digest(value: int) -> bytes:
        model = nn.Linear(4, 1)
        model.state = nn.Parameter(torch.full((size,), value, dtype=dtype), requires_grad=False)
        return frozen_digest(model)

    assert (digest(3) != digest(100)) == is_compared


@pytest.mark.parametrize("is_in_layer", [False, True])
def test_four_bit_weights_count_by_their_shape_in_any_storage(is_in_layer: bool) -> None:
    def digest(storage: torch.dtype, shape: tuple[int, int]) -> bytes:
        layer = nn.Module()
        packed = torch.randint(256, (64,), dtype=torch.uint8).view(storage)
        layer.weight = nn.Parameter(packed, requires_grad=False)
        vars(layer if is_in_layer else layer.weight)["quant_state"] = SimpleNamespace(shape=shape)
        return frozen_digest(nn.Sequential(layer))

    assert digest(torch.uint8, (8, 16)) == digest(torch.bfloat16, (8, 16))
    assert digest(torch.uint8, (8, 16)) != digest(torch.uint8, (16, 8))
