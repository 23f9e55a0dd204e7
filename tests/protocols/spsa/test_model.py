"""A model depends only on the set of entries, for any dtype, and probes leave no trace."""

import math
from collections.abc import Callable
from hashlib import sha256

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor, nn

from p2pnode.protocols.encoding.tensors import BLOCK
from p2pnode.protocols.spsa.config import ScalarsConfig
from p2pnode.protocols.spsa.directions import direction_key
from p2pnode.protocols.spsa.model import SpsaModel
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import PeerId
from tests.protocols.spsa.reference import signs

SWARM = bytes(range(16))
AUTHORS = [PeerId(bytes([i]) * 32) for i in range(1, 4)]
SCALARS_CONFIG = ScalarsConfig(lr=0.01, epsilon=1e-2, scale=4.0)
DTYPES = [torch.float32, torch.bfloat16, torch.float16, torch.float64]
DEVICES = [
    "cpu",
    pytest.param("cuda", marks=pytest.mark.skipif(not torch.cuda.is_available(), reason="no GPU")),
]


class Net(nn.Module):
    """A model with tied, frozen, transposed and tiny parameters, buffers, and several blocks."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(300, 260)
        self.frozen = nn.Linear(260, 8)
        self.frozen.requires_grad_(False)
        self.norm = nn.BatchNorm1d(260)
        self.scale = nn.Parameter(torch.tensor(1.5))
        self.turned = nn.Parameter(torch.randn(5, 260).t())
        self.head = nn.Linear(260, 300)
        self.head.weight = self.embedding.weight

    def forward(self, x: Tensor) -> Tensor:
        hidden = self.norm(self.embedding(x)) * self.scale
        return (
            self.head(hidden)
            + self.frozen(hidden).mean()
            + (hidden @ self.turned).sum(1, keepdim=True)
        )


def net(dtype: torch.dtype = torch.float32, device: str = "cpu") -> Net:
    torch.manual_seed(3)
    return Net().to(dtype).to(device)


def spsa(model: nn.Module | None = None, config: ScalarsConfig = SCALARS_CONFIG) -> SpsaModel:
    return SpsaModel(net() if model is None else model, config, SWARM, AUTHORS[0])


def bits(state: dict[str, Tensor]) -> dict[str, bytes]:
    return {
        name: value.detach().cpu().reshape(-1).view(torch.uint8).numpy().tobytes()
        for name, value in state.items()
    }


def entries(author: int, first: int, count: int) -> EntryRange:
    return EntryRange(
        AUTHORS[author],
        first,
        bytes((7 * i + author) % 127 + 1 for i in range(first, first + count)),
    )


LEDGER = [entries(0, 0, 30), entries(1, 0, 17), entries(2, 0, 1)]


def loss_of(model: nn.Module) -> Callable[[], Tensor]:
    device = next(model.parameters()).device
    x = torch.arange(0, 300, 7, device=device)
    return lambda: nn.functional.cross_entropy(model(x).float(), x)


@pytest.mark.parametrize("device", DEVICES)
@pytest.mark.parametrize("dtype", DTYPES, ids=str)
def test_parameters_are_base_plus_sum_rounded_once(dtype: torch.dtype, device: str) -> None:
    before = {name: value.clone() for name, value in net(dtype).state_dict().items()}
    model = net(dtype, device)
    spsa_model = spsa(model)
    spsa_model.add(*LEDGER)
    spsa_model.materialize()
    count = spsa_model.sums.values.numel()
    total = torch.zeros(count, dtype=torch.int64)
    for span in LEDGER:
        for i, code in enumerate(span.codes):
            direction = signs(direction_key(SWARM, span.log, span.first + i), 0, count)
            total += int(SCALARS_CONFIG.weights(bytes([code]))[0]) * torch.from_numpy(direction)
    assert total.equal(spsa_model.sums.values.cpu().long())
    wide = torch.float64 if dtype == torch.float64 else torch.float32
    first = 0
    names = ["embedding.weight", "norm.weight", "norm.bias", "scale", "turned", "head.bias"]
    assert sorted(names) == sorted(spsa_model.live)
    after = model.state_dict()
    for name in spsa_model.live:
        part = (
            total[first : first + before[name].numel()]
            .to(wide)
            .mul(2.0**-SCALARS_CONFIG.shift)
            .reshape(before[name].shape)
        )
        assert (before[name].to(wide) + part).to(dtype).equal(after[name].cpu()), name
        first += before[name].numel()
    assert first == count > BLOCK
    assert bits({n: v for n, v in after.items() if n not in {*names, "head.weight"}}) == bits(
        {n: v for n, v in before.items() if n not in {*names, "head.weight"}}
    )
    assert model.head.weight is model.embedding.weight


@pytest.mark.parametrize("device", DEVICES)
@pytest.mark.parametrize("dtype", DTYPES, ids=str)
def test_a_probe_leaves_no_trace(dtype: torch.dtype, device: str) -> None:
    model = net(dtype, device)
    spsa_model = spsa(model)
    spsa_model.add(*LEDGER)
    spsa_model.materialize()
    state = bits(model.state_dict())
    total = spsa_model.sums.values.clone()
    for step in range(30, 33):
        assert math.isfinite(spsa_model.probe(step, loss_of(model)))
        spsa_model.materialize()
        assert bits(model.state_dict()) == state
        assert spsa_model.sums.values.equal(total)


@settings(deadline=None)  # makes models
@given(
    st.sampled_from(DTYPES),
    st.lists(st.floats(-1e4, 1e4, width=16), min_size=9, max_size=9),
    st.lists(st.integers(-(1 << 31), (1 << 31) - 1), min_size=9, max_size=9),
    st.floats(1e-6, 60),
    st.integers(0, (1 << 64) - 1),
)
def test_no_probe_of_any_state_leaves_a_trace(
    dtype: torch.dtype, base: list[float], total: list[int], epsilon: float, step: int
) -> None:
    """Covers states in which floats would round, wrap or overflow during a probe."""
    model = nn.Linear(8, 1).to(dtype)
    with torch.no_grad():
        nn.utils.vector_to_parameters(torch.tensor(base, dtype=dtype), model.parameters())
    spsa_model = spsa(model, ScalarsConfig(lr=0.01, epsilon=epsilon, scale=4.0))
    spsa_model.sums.values.copy_(torch.tensor(total, dtype=torch.int32))
    spsa_model.materialize()
    before = bits(spsa_model.live)
    sides = []
    spsa_model.probe(step, lambda: float(len(sides.append(bits(spsa_model.live)) or sides)))
    spsa_model.materialize()
    assert bits(spsa_model.live) == before
    assert spsa_model.sums.values.tolist() == total
    again = []
    spsa_model.probe(step, lambda: float(len(again.append(bits(spsa_model.live)) or again)))
    assert again == sides


@pytest.mark.parametrize(
    ("dtype", "digest"),
    [
        (torch.float32, "d36521db67a256a9"),
        (torch.bfloat16, "31c0879e99da834d"),
        (torch.float16, "070842c4d7d83163"),
        (torch.float64, "a0139f9136f7a92e"),
    ],
    ids=str,
)
def test_parameters_match_golden_digests(dtype: torch.dtype, digest: str) -> None:
    """Pins the parameters that result from a ledger, and both perturbations of a probe."""
    model = nn.Linear(300, 2).to(dtype)
    with torch.no_grad():
        nn.utils.vector_to_parameters(
            (torch.arange(602) * 37 % 101 - 50).to(dtype) / 64, model.parameters()
        )
    spsa_model = spsa(model)
    spsa_model.add(*LEDGER)
    hasher = sha256()
    spsa_model.probe(
        30, lambda: float(hasher.update(b"".join(bits(spsa_model.live).values())) is None)
    )
    spsa_model.materialize()
    hasher.update(b"".join(bits(spsa_model.live).values()))
    assert hasher.hexdigest()[:16] == digest


def test_probe_estimates_the_directional_derivative() -> None:
    """Compares with autograd in double precision, which allows a small epsilon."""
    model = net(torch.float64)
    spsa_model = spsa(model, ScalarsConfig(lr=0.01, epsilon=1e-4, scale=4.0, shift=30))
    loss = loss_of(model.eval())
    model.zero_grad()
    loss().backward()  # type: ignore[no-untyped-call]
    gradients = {name: dict(model.named_parameters())[name].grad for name in spsa_model.live}
    flat = torch.cat([g.reshape(-1) for g in gradients.values() if g is not None])
    direction = torch.from_numpy(signs(direction_key(SWARM, AUTHORS[0], 5), 0, len(flat))).double()
    assert spsa_model.probe(5, loss_of(model)) == pytest.approx(float(flat @ direction), rel=1e-4)


SPLITS = st.lists(st.tuples(st.integers(0, 2), st.integers(0, 29), st.integers(1, 30)), max_size=12)


@settings(deadline=None)
@given(splits=SPLITS, orders=st.permutations(range(3)))
def test_any_order_and_any_split_give_the_same_bits(
    splits: list[tuple[int, int, int]], orders: list[int]
) -> None:
    """Covers overlaps, repetitions, and rejected gaps."""
    direct = spsa(nn.Linear(30, 7))
    winding = spsa(nn.Linear(30, 7))
    direct.add(*LEDGER)
    for author, first, count in splits:
        whole = LEDGER[author].codes
        span = EntryRange(AUTHORS[author], first, whole[first : first + count])
        had = winding.counts.get(span.log, 0)
        if first > had:
            with pytest.raises(ValueError, match="missing"):
                winding.add(span)
            assert winding.counts.get(span.log, 0) == had
        elif span.codes:
            winding.add(span)
            assert winding.counts[span.log] == max(had, first + len(span.codes))
    winding.add(*(LEDGER[i] for i in orders))
    assert winding.counts == direct.counts == {AUTHORS[0]: 30, AUTHORS[1]: 17, AUTHORS[2]: 1}
    assert winding.sums.values.equal(direct.sums.values)
    assert winding.digest == direct.digest


def test_rejects_unsupported_models() -> None:
    frozen = nn.Linear(2, 2).requires_grad_(False)
    with pytest.raises(ValueError, match="no parameters to train"):
        spsa(frozen)
    tied = nn.Linear(3, 3)
    tied.again = nn.Parameter(tied.weight.data.t())
    with pytest.raises(ValueError, match="share memory"):
        spsa(tied)
    with pytest.raises(ValueError, match="doesn't fit the model's 'weight'"):
        SpsaModel(nn.Linear(3, 3), SCALARS_CONFIG, SWARM, AUTHORS[0], {"weight": torch.zeros(3)})
