"""The shared model depends only on the entries, and the local model keeps unpublished progress."""

import pytest
import torch
from torch import nn

from p2pnode.protocols.sparse.code import NEGATIVE, UpdateHeader
from p2pnode.protocols.sparse.model import UNIT, Portion
from p2pnode.protocols.sparse.quantization import decode
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import PeerId
from tests.support.learners import sparse_model_of
from tests.support.sparse_entries import largest_entry

CPU = torch.device("cpu")
AUTHORS = [PeerId(bytes([letter]) * 32) for letter in b"abcd"]
HEADER = UpdateHeader()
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
    for _ in range(entries):
        sparse_model.local.add_(
            0.01 * torch.randn(sparse_model.local.shape, generator=random_numbers)
        )
        found.append(sparse_model.publish(1, HEADER, HALF))
    return found


def test_publishing_moves_progress_into_the_shared_model() -> None:
    node = sparse_model_of(network(), AUTHORS[0])
    base = node.local.clone()
    node.local.add_(torch.linspace(-1, 1, len(base)) / 100)
    entry = node.publish(1, HEADER, Portion(release=0.5, share=0.25))
    moved = decode(node.code, entry.codes, CPU)[: len(base)] * UNIT
    assert torch.equal(node.shared_parameters(), base + moved)
    assert moved.abs().max() == pytest.approx(0.01 * 0.5 * 0.25, rel=0.1)
    left = moved / 0.25
    assert torch.allclose(
        node.local - node.shared_parameters(),
        torch.linspace(-1, 1, len(base)) / 100 - left,
        atol=1e-6,
    )
    other = sparse_model_of(network(), AUTHORS[1])
    other.add(entry)
    assert torch.equal(other.shared_parameters(), node.shared_parameters())
    assert torch.equal(other.local, other.shared_parameters()), (
        "without local progress, the local model equals the shared model"
    )


@pytest.mark.parametrize("first", [0, 5, 18])
def test_publishing_many_slices_at_once_equals_publishing_them_in_turn(first: int) -> None:
    """The range wraps around, and includes the last slice, which is padded."""
    nodes = [sparse_model_of(nn.Linear(301, 1001), AUTHORS[0]) for _ in range(2)]
    slices = nodes[0].code.slices
    assert slices * nodes[0].code.length > nodes[0].code.parameters
    progress = 0.01 * torch.randn(nodes[0].local.shape, generator=torch.Generator().manual_seed(0))
    for node in nodes:
        node.base.zero_()
        node.local.copy_(progress)
        node.counts[node.log] = first
    at_once = nodes[0].publish(slices, HEADER, HALF)
    in_turn = [nodes[1].publish(1, HEADER, HALF) for _ in range(slices)]
    assert at_once.codes == b"".join(entry.codes for entry in in_turn)
    assert torch.equal(nodes[0].local, nodes[1].local)


def test_rejects_half_precision() -> None:
    with pytest.raises(
        ValueError, match=r"'0.weight' is torch.bfloat16; sparse updates require float32"
    ):
        sparse_model_of(network().to(torch.bfloat16), AUTHORS[0])


@pytest.mark.slow
def test_sum_does_not_overflow() -> None:
    """An int32 overflows at 128, in units of 2^-24. Larger sums stay exact in any order."""
    code = sparse_model_of(network(), AUTHORS[0]).code
    up = largest_entry(code)
    down = largest_entry(code, NEGATIVE | 1)
    far = EntryRange(AUTHORS[1], 0, up * 3000)
    back = EntryRange(AUTHORS[2], 0, down * 2800)
    sparse_model, other = (sparse_model_of(network(), AUTHORS[0]) for _ in range(2))
    sparse_model.add(far)
    assert (sparse_model.shared_parameters() - other.shared_parameters()).max() > 200
    assert sparse_model.shared_parameters().min() > -1, "the sum does not wrap around"
    sparse_model.add(back)
    other.add(back)
    other.add(far)
    assert sparse_model.digest == other.digest
    assert torch.equal(sparse_model.shared_parameters(), other.shared_parameters())


def test_the_last_entries_can_be_left_out_for_a_while() -> None:
    first, second = learned(AUTHORS[0], 2)
    node = sparse_model_of(network(), AUTHORS[1])
    node.add(first)
    before = (node.digest, dict(node.counts))
    node.add(second)
    after = (node.digest, dict(node.counts))
    with node.without(second):
        assert (node.digest, node.counts) == before
    assert (node.digest, node.counts) == after
