"""The shared model depends only on the entries, and the local model keeps unpublished progress."""

from __future__ import annotations

import random

import numpy as np
import pytest
import torch
from torch import nn

from p2pnode.protocols.sparse.code import UpdateHeader
from p2pnode.protocols.sparse.model import UNIT, Portion
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import PeerId
from tests.support.learners import sparse_model_of

AUTHORS = [PeerId(bytes([letter]) * 32) for letter in b"abcd"]
HEADER = UpdateHeader(compression_ratio=8)
HALF = Portion(share=0.5)


def network() -> nn.Module:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(20, 300), nn.ReLU(), nn.Linear(300, 20, bias=False))
    # Of another shape, not tied.
    model[2].weight = nn.Parameter(model[0].weight.detach().t().contiguous())
    return model


def learned(author: PeerId, entries: int) -> list[EntryRange]:
    """Return the entries that a node publishes when it trains alone."""
    sparse_model = sparse_model_of(network(), author)
    random_numbers = torch.Generator().manual_seed(author[0])
    found = []
    for step in range(entries):
        sparse_model.local_parameters().add_(
            0.01 * torch.randn(sparse_model.local_parameters().shape, generator=random_numbers)
        )
        found.append(sparse_model.publish(step, 1, HEADER, HALF))
    return found


def test_sum_is_order_independent() -> None:
    entries = [entry for author in AUTHORS for entry in learned(author, 6)]
    digests = set()
    for seed in range(4):
        node = sparse_model_of(network(), AUTHORS[0])
        mixed = random.Random(seed)
        queues = {author: [entry for entry in entries if entry.log == author] for author in AUTHORS}
        while any(queues.values()):
            author = mixed.choice([author for author, queue in queues.items() if queue])
            node.add(*(queues[author].pop(0) for _ in range(mixed.randint(1, len(queues[author])))))
        digests.add(node.digest)
    assert len(digests) == 1


@pytest.mark.skipif(not torch.cuda.is_available(), reason="no GPU here")
def test_gpu_gives_the_same_bits() -> None:
    """This holds for any device that creates or adds an entry."""
    there = sparse_model_of(network().cuda(), AUTHORS[0])
    there.local_parameters().add_(
        0.01
        * torch.randn(
            there.local_parameters().shape, generator=torch.Generator().manual_seed(0)
        ).cuda()
    )
    entries = [
        there.publish(0, 1, HEADER, HALF),
        *(entry for author in AUTHORS[1:] for entry in learned(author, 6)),
    ]
    here = sparse_model_of(network(), AUTHORS[3])
    here.add(*entries)
    there.add(*entries[1:])
    assert here.digest == there.digest
    assert torch.equal(here.shared_parameters(), there.shared_parameters().cpu())


def test_publishing_moves_progress_into_the_shared_model() -> None:
    node = sparse_model_of(network(), AUTHORS[0])
    base = node.local_parameters().clone()
    node.local_parameters().add_(torch.linspace(-1, 1, len(base)) / 100)
    entry = node.publish(0, 1, HEADER, Portion(release=0.5, share=0.25))
    places, values = (torch.from_numpy(each) for each in node.code.integers(entry.codes))
    moved = torch.zeros_like(base).index_add_(0, places, values * UNIT)
    assert torch.equal(node.shared_parameters(), base + moved)
    assert values.abs().max() * UNIT == pytest.approx(0.01 * 0.5 * 0.25, rel=0.1)
    left = torch.zeros_like(base).index_add_(0, places, values * UNIT / 0.25)
    assert torch.allclose(
        node.local_parameters() - node.shared_parameters(),
        torch.linspace(-1, 1, len(base)) / 100 - left,
        atol=1e-6,
    )
    other = sparse_model_of(network(), AUTHORS[1])
    other.add(entry)
    assert torch.equal(other.shared_parameters(), node.shared_parameters())
    assert torch.equal(other.local_parameters(), other.shared_parameters()), (
        "without local progress, the local model equals the shared model"
    )


@pytest.mark.parametrize("first", [0, 5, 18])
def test_publishing_many_slices_at_once_equals_publishing_them_in_turn(first: int) -> None:
    """The range wraps around, and includes the last slice, which overlaps another."""
    nodes = [sparse_model_of(nn.Linear(301, 1001), AUTHORS[0]) for _ in range(2)]
    slices = nodes[0].code.slices
    assert slices * nodes[0].code.length > nodes[0].code.parameters
    progress = 0.01 * torch.randn(
        nodes[0].local_parameters().shape, generator=torch.Generator().manual_seed(0)
    )
    for node in nodes:
        node.base.zero_()
        node.local_parameters().copy_(progress)
        node.counts[node.log] = first
    at_once = nodes[0].publish(first, slices, HEADER, HALF)
    in_turn = [nodes[1].publish(first + index, 1, HEADER, HALF) for index in range(slices)]
    assert at_once.codes == b"".join(entry.codes for entry in in_turn)
    assert torch.equal(nodes[0].local_parameters(), nodes[1].local_parameters())


def test_rejects_half_precision() -> None:
    with pytest.raises(
        ValueError, match=r"'0.weight' is torch.bfloat16; sparse updates require float32"
    ):
        sparse_model_of(network().to(torch.bfloat16), AUTHORS[0])


@pytest.mark.slow
def test_sum_does_not_overflow() -> None:
    """An int32 overflows at 128, in units of 2^-24. Larger sums stay exact in any order."""
    code = sparse_model_of(network(), AUTHORS[0]).code
    header = UpdateHeader(compression_ratio=64)
    places = np.tile(np.arange(code.kept(64)), (code.blocks, 1))
    levels = np.full(code.blocks, code.levels(64) - 1)
    nothing = np.zeros_like(places)
    up, down = (
        code.entry(header, places, levels, levels, nothing, nothing + sign) for sign in (0, 1)
    )
    far = EntryRange(AUTHORS[1], 0, up * 1500)
    back = EntryRange(AUTHORS[2], 0, down * 1400)
    sparse_model, other = (sparse_model_of(network(), AUTHORS[0]) for _ in range(2))
    sparse_model.add(far)
    assert (sparse_model.shared_parameters() - other.shared_parameters()).max() > 200
    assert sparse_model.shared_parameters().min() > -1, "the sum does not wrap around"
    sparse_model.add(back)
    other.add(back)
    other.add(far)
    assert sparse_model.digest == other.digest
    assert torch.equal(sparse_model.shared_parameters(), other.shared_parameters())
