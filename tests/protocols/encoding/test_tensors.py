"""The schema of a module, and the rejection of tensors that cannot be exchanged."""

import copy
import struct
import warnings
from collections import OrderedDict
from collections.abc import Callable

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor, nn
from torch.nn.utils import parametrizations

from p2pnode.protocols.encoding.frozen import frozen_digest
from p2pnode.protocols.encoding.tensors import (
    ModelError,
    ModelFault,
    Role,
    Schema,
    TensorSpec,
    check,
    named_tensors,
    raw_bytes,
    schema_of,
    state_of,
)
from tests.support.schemas import DTYPES, schemas

examples = settings(deadline=None, max_examples=40)


class Everything(nn.Module):
    """A model with one layer for each tensor role."""

    def __init__(self) -> None:
        super().__init__()
        self.conv = nn.Conv2d(3, 4, 3)
        self.batch = nn.BatchNorm2d(4)
        self.sync = nn.SyncBatchNorm(4)
        self.instance = nn.InstanceNorm1d(4, affine=True, track_running_stats=True)
        self.group = nn.GroupNorm(2, 4)
        self.layer = nn.LayerNorm(4)
        self.rms = nn.RMSNorm(4)
        self.plain = nn.BatchNorm1d(4, affine=False)
        self.register_buffer("table", torch.ones(2))
        self.register_buffer("mask", torch.ones(2, dtype=torch.bool))
        self.register_buffer("scratch", torch.ones(2), persistent=False)


def test_assigns_roles_to_tensors() -> None:
    roles: dict[Role, set[str]] = {role: set() for role in Role}
    for spec in schema_of(Everything()).tensors:
        roles[spec.role].add(spec.name)
    tracking = ("batch", "sync", "instance", "plain")
    assert roles[Role.WEIGHT] == {"conv.weight", "conv.bias", "table"}
    assert roles[Role.NORM] == {"rms.weight"} | {
        f"{layer}.{part}"
        for layer in ("batch", "sync", "instance", "group", "layer")
        for part in ("weight", "bias")
    }
    assert roles[Role.STATISTIC] == {
        f"{layer}.running_{part}" for layer in tracking for part in ("mean", "var")
    }
    assert roles[Role.INTEGER] == {"mask"} | {f"{layer}.num_batches_tracked" for layer in tracking}


def test_schema_follows_the_state_dict() -> None:
    module = Everything()
    stored = module.state_dict()
    state = state_of(module)
    assert [spec.name for spec in schema_of(module).tensors] == list(state) == list(stored)
    assert all(
        state[name].data_ptr() == stored[name].data_ptr() and not state[name].requires_grad
        for name in stored
    )


def test_tolerates_a_replaced_state_dict_method() -> None:
    """LoRA scripts replace it, so that checkpoints hold only the adapter."""
    model = nn.Linear(2, 1)
    names = [name for name, _ in named_tensors(model)]
    model.state_dict = dict  # type: ignore[assignment]
    assert [name for name, _ in named_tensors(model)] == names == ["weight", "bias"]


def test_assigns_role_to_a_root_layer() -> None:
    assert [spec.role for spec in schema_of(nn.LayerNorm(3)).tensors] == [Role.NORM] * 2


def test_tied_tensors_count_once() -> None:
    tied = nn.Sequential(nn.Linear(4, 4, bias=False), nn.Linear(4, 4, bias=False))
    tied[1].weight = tied[0].weight
    twice = nn.ModuleList([block := nn.Linear(2, 2), block])
    assert [spec.name for spec in schema_of(tied).tensors] == ["0.weight"]
    assert [spec.name for spec in schema_of(twice).tensors] == ["0.weight", "0.bias"]
    # These share an address but are distinct tensors.
    empty = nn.ParameterList([torch.empty(0, 2), torch.empty(0, 2)])
    assert len(schema_of(empty).tensors) == 2


def test_supports_parametrized_and_recurrent_layers() -> None:
    module = nn.ModuleList(
        [parametrizations.weight_norm(nn.Linear(3, 2)), nn.LSTM(2, 3, num_layers=2)]
    )
    assert len(schema_of(module).tensors) == 3 + 8
    check(schema_of(module), state_of(module))


class WithExtraState(nn.Linear):
    def get_extra_state(self) -> Tensor:
        return torch.zeros(1)

    def set_extra_state(self, state: Tensor) -> None: ...


def test_extra_state_is_left_out() -> None:
    assert schema_of(WithExtraState(2, 2)) == schema_of(nn.Linear(2, 2))


def test_complex_tensor_is_viewed_as_real() -> None:
    module = with_parameter(torch.tensor([1 + 2j, 3 - 4j]))
    assert schema_of(module).outline == ("p 2x2",)
    state_of(module)["p"].mul_(2)
    assert module.p.tolist() == [2 + 4j, 6 - 8j], "it is the live tensor"


def with_parameter(value: Tensor) -> nn.Module:
    module = nn.Module()
    module.register_buffer("p", value)
    return module


def sparse() -> Tensor:
    return torch.eye(2).to_sparse()


@pytest.mark.parametrize(
    ("make", "code", "tensor"),
    [
        (
            lambda: with_parameter(torch.ones(2).to(torch.float8_e4m3fn)),
            ModelFault.UNSUPPORTED_DTYPE,
            "p",
        ),
        (lambda: with_parameter(sparse()), ModelFault.UNSUPPORTED_LAYOUT, "p"),
        (lambda: nn.Linear(2, 2, device="meta"), ModelFault.UNSUPPORTED_LAYOUT, "weight"),
        (lambda: nn.LazyLinear(2), ModelFault.UNINITIALIZED, "weight"),
        (lambda: nn.ReLU(), ModelFault.NO_TENSORS, None),
    ],
)
def test_rejects_tensors_that_cannot_be_exchanged(
    make: Callable[[], nn.Module], code: ModelFault, tensor: str | None
) -> None:
    with warnings.catch_warnings():
        # torch warns that lazy modules and sparse tensors are experimental.
        warnings.simplefilter("ignore", UserWarning)
        module = make()
    with pytest.raises(ModelError) as caught:
        schema_of(module)
    assert (caught.value.code, caught.value.tensor) == (code, tensor)


@examples
@given(schemas(), st.data())
def test_digest_distinguishes_schemas(schema: Schema, data: st.DataObject) -> None:
    other = data.draw(schemas())
    forms = [[(spec.name, spec.shape, spec.dtype) for spec in s.tensors] for s in (schema, other)]
    assert (schema.digest == other.digest) == (forms[0] == forms[1])
    first, *rest = schema.tensors
    changed = [
        TensorSpec(first.name + "x", first.shape, first.dtype, first.role),
        TensorSpec(first.name, (*first.shape, 1), first.dtype, first.role),
        TensorSpec(first.name, first.shape, DTYPES[DTYPES.index(first.dtype) - 1], first.role),
    ]
    digests = {
        schema.digest,
        *(Schema((spec, *rest)).digest for spec in changed),
        Schema((*rest, first, first)).digest,
    }
    assert len(digests) == 5
    assert (
        Schema((TensorSpec(first.name, first.shape, first.dtype, Role.NORM), *rest)).digest
        == schema.digest
    )
    assert len(schema.digest) == 16


def test_raw_bytes_handles_a_single_element() -> None:
    """torch considers it contiguous, but refuses to view it as bytes."""
    matrix = torch.arange(12.0).reshape(4, 3)
    assert bytes(raw_bytes(matrix[:1, 1])) == struct.pack("f", 1.0)
    assert bytes(raw_bytes(matrix[:, 0])) == struct.pack("4f", 0, 3, 6, 9)


@pytest.mark.long
def test_retrained_head_does_not_change_frozen_digest() -> None:
    """PEFT keeps a frozen copy of the initial head, which is random if none was pretrained."""
    peft = pytest.importorskip(
        "peft", reason="pip install -c constraints.txt -r .ci/requirements-frameworks.txt"
    )

    def adapted(base: int, seed: int) -> bytes:
        torch.manual_seed(base)
        body = nn.Linear(8, 8)
        torch.manual_seed(seed)
        layers = nn.Sequential(OrderedDict(body=body, head=nn.Linear(8, 2)))
        model = peft.get_peft_model(
            layers, peft.LoraConfig(r=2, target_modules=["body"], modules_to_save=["head"])
        )
        trained = [name for name, value in model.named_parameters() if value.requires_grad]
        return schema_of(model, trained, frozen_digest(model)).digest

    assert adapted(base=1, seed=2) == adapted(base=1, seed=3)
    assert adapted(base=1, seed=2) != adapted(base=2, seed=2)


def test_frozen_digest_ignores_precision_but_not_training() -> None:
    torch.manual_seed(0)
    base = nn.Sequential(nn.Linear(300, 300), nn.LayerNorm(300)).requires_grad_(False)
    digests = {
        frozen_digest(copy.deepcopy(base).to(dtype))
        for dtype in (torch.float64, torch.float32, torch.float16, torch.bfloat16)
    }
    assert len(digests) == 1
    for change in (
        lambda value: value + 1e-4 * torch.randn_like(value),
        lambda value: value * 1.05,
    ):
        other = copy.deepcopy(base)
        other.load_state_dict({name: change(value) for name, value in base.state_dict().items()})
        assert frozen_digest(other) not in digests
