"""The shared model depends only on the entries, and the local model keeps unpublished progress."""

from __future__ import annotations

import random

import numpy as np
import pytest
import torch
from torch import nn

from p2pnode.protocols.sparse.code import SparseCode, UpdateHeader
from p2pnode.protocols.sparse.model import UNIT, SparseModel, _largest, published_share
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import PeerId

AUTHORS = [PeerId(bytes([letter]) * 32) for letter in b"abcd"]


def network() -> nn.Module:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(20, 300), nn.ReLU(), nn.Linear(300, 20, bias=False))
    # Of another shape, not tied.
    model[2].weight = nn.Parameter(model[0].weight.detach().t().contiguous())
    return model


def learned(author: PeerId, entries: int) -> list[EntryRange]:
    """Return the entries that a node publishes when it trains alone."""
    sparse_model = SparseModel(network(), author)
    random_numbers = torch.Generator().manual_seed(author[0])
    found = []
    for step in range(entries):
        sparse_model.local += 0.01 * torch.randn(sparse_model.local.shape, generator=random_numbers)
        found.append(sparse_model.publish(step, 4))
    return found


def test_sum_is_order_independent_and_retraction_is_exact() -> None:
    entries = [entry for author in AUTHORS for entry in learned(author, 6)]
    digests = set()
    for seed in range(4):
        node = SparseModel(network(), AUTHORS[0])
        mixed = random.Random(seed)
        queues = {author: [entry for entry in entries if entry.log == author] for author in AUTHORS}
        while any(queues.values()):
            author = mixed.choice([author for author, queue in queues.items() if queue])
            node.add(*(queues[author].pop(0) for _ in range(mixed.randint(1, len(queues[author])))))
        digests.add(node.digest)
    assert len(digests) == 1
    fresh = SparseModel(network(), AUTHORS[0])
    start = fresh.digest
    fresh.add(*entries[:6])
    assert fresh.digest != start
    assert fresh.retract(*entries[2:6], *entries[:2]) == 6
    assert fresh.digest == start


@pytest.mark.skipif(not torch.cuda.is_available(), reason="no GPU here")
def test_gpu_gives_the_same_bits() -> None:
    """This holds for any device that creates, adds or rolls back an entry."""
    there = SparseModel(network().cuda(), AUTHORS[0])
    there.local += (
        0.01 * torch.randn(there.local.shape, generator=torch.Generator().manual_seed(0)).cuda()
    )
    entries = [
        there.publish(0, 4),
        *(entry for author in AUTHORS[1:] for entry in learned(author, 6)),
    ]
    here = SparseModel(network(), AUTHORS[3])
    here.add(*entries)
    there.add(*entries[1:])
    assert here.digest == there.digest
    assert torch.equal(here.shared_parameters(), there.shared_parameters().cpu())
    for node in (here, there):
        assert node.retract(*entries[4:7]) == 3
    assert here.digest == there.digest


def test_publishing_moves_progress_into_the_shared_model() -> None:
    node = SparseModel(network(), AUTHORS[0])
    base = node.local.clone()
    node.local += torch.linspace(-1, 1, len(base)) / 100
    entry = node.publish(0, 8)
    places, values = (torch.from_numpy(each) for each in node.code.integers(entry.codes))
    moved = torch.zeros_like(base).index_add_(0, places, values * UNIT)
    assert torch.equal(node.shared_parameters(), base + moved)
    assert values.abs().max() * UNIT == pytest.approx(0.01 * published_share(8), rel=0.1)
    left = torch.zeros_like(base).index_add_(0, places, values * UNIT / published_share(8))
    assert torch.allclose(
        node.local - node.shared_parameters(),
        torch.linspace(-1, 1, len(base)) / 100 - left,
        atol=1e-6,
    )
    other = SparseModel(network(), AUTHORS[1])
    other.add(entry)
    assert torch.equal(other.shared_parameters(), node.shared_parameters())
    assert torch.equal(other.local, other.shared_parameters()), (
        "without local progress, the local model equals the shared model"
    )


def test_module_keeps_its_parameter_objects() -> None:
    model = network()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    node = SparseModel(model, AUTHORS[0])
    before = node.local.clone()
    model(torch.ones(3, 20)).square().sum().backward()
    optimizer.step()
    assert not torch.equal(node.local, before)
    with node.shown():
        assert torch.equal(nn.utils.parameters_to_vector(model.parameters()), before)
    assert torch.equal(nn.utils.parameters_to_vector(model.parameters()), node.local)


def test_ranks_changes_by_adams_second_moments() -> None:
    node = SparseModel(network(), AUTHORS[0])
    node.local += 0.01
    felt = torch.zeros_like(node.local)
    felt[1000:1030] = 1.0
    moments = torch.split(felt, [value.numel() for value in node.live.values()])
    pairs = zip(node.live.values(), moments, strict=True)
    entry = node.publish(
        0, 8, {value: {"exp_avg_sq": moment.view(value.shape)} for value, moment in pairs}
    )
    places, _ = node.code.integers(entry.codes)
    assert {*range(1000, 1030)} <= {*places.tolist()}


def test_rejects_half_precision() -> None:
    with pytest.raises(
        ValueError, match=r"'0.weight' is torch.bfloat16; sparse updates are of float32"
    ):
        SparseModel(network().to(torch.bfloat16), AUTHORS[0])


def test_published_share_falls_with_more_authors() -> None:
    assert [published_share(count) for count in (1, 2, 4, 8, 16, 64)] == [
        1.0,
        0.5,
        0.5,
        0.25,
        0.125,
        0.0625,
    ]


def test_sum_does_not_overflow() -> None:
    """An int32 overflows at 128, in units of 2^-24. Larger sums stay exact in any order."""
    code = SparseModel(network(), AUTHORS[0]).code
    header = UpdateHeader(density=64)
    places = np.tile(np.arange(code.kept(64)), (code.blocks, 1))
    levels = np.full(code.blocks, code.levels(64) - 1)
    nothing = np.zeros_like(places)
    up, down = (
        code.entry(header, places, levels, levels, nothing, nothing + sign) for sign in (0, 1)
    )
    far = EntryRange(AUTHORS[1], 0, up * 1500)
    back = EntryRange(AUTHORS[2], 0, down * 1400)
    sparse_model, other = (SparseModel(network(), AUTHORS[0]) for _ in range(2))
    start = sparse_model.digest
    sparse_model.add(far)
    assert (sparse_model.shared_parameters() - other.shared_parameters()).max() > 200
    assert sparse_model.shared_parameters().min() > -1, "the sum does not wrap around"
    sparse_model.add(back)
    other.add(back)
    other.add(far)
    assert sparse_model.digest == other.digest
    assert torch.equal(sparse_model.shared_parameters(), other.shared_parameters())
    sparse_model.retract(far)
    sparse_model.retract(back)
    assert sparse_model.digest == start


@pytest.mark.parametrize("density", [4, 64, 256])
@pytest.mark.parametrize("parameters", [1, 7, 100, 4810, 10_001, 300_007])
def test_selects_the_largest_scores_of_each_block(parameters: int, density: int) -> None:
    code = SparseCode(parameters)
    # Clear the bits that will hold the positions.
    scores = (torch.rand(code.length) * (torch.rand(code.length) > 0.5)).half().float()
    places = torch.from_numpy(_largest(scores, code, code.kept(density)))
    for block, chosen in zip(scores.split(code.block), places, strict=True):
        assert (chosen.diff() > 0).all()
        assert torch.equal(
            block[chosen].sort().values, block.topk(code.kept(density)).values.flip(0)
        )
