"""A GPU selects and decodes the same entries as a CPU, and only entries cross to and from it."""

from collections.abc import Iterator

import pytest
import torch
from torch import nn

from p2pnode.protocols.sparse.code import SparseCode, UpdateHeader
from p2pnode.protocols.sparse.model import Portion
from p2pnode.protocols.sparse.quantization import decode, dequantize, quantize
from p2pnode.protocols.sparse.scales import SHIFT_MAX, Scale
from p2pnode.protocols.wire.identity import PeerId
from tests.support.emulated_cuda import CPU, GPU, Traffic
from tests.support.gpu import GpuProcess, gpu_process, record_traffic
from tests.support.learners import FlatModel, sparse_model_of
from tests.support.sparse_entries import drawn

pytestmark = pytest.mark.realtime

HEADER = UpdateHeader()
WIDTH = 1000  # Of a square layer.


@pytest.fixture(scope="module")
def gpu() -> Iterator[GpuProcess]:
    with gpu_process(has_float64=False) as process:
        yield process


@pytest.fixture(scope="module")
def emulated_gpu() -> Iterator[GpuProcess]:
    with gpu_process(is_emulated=True) as process:
        yield process


def compare_encodings(parameters: int) -> None:
    torch.manual_seed(parameters)
    code = SparseCode(parameters)
    # Mostly zeros, so that columns have to break ties. The largest values are clipped.
    progress = torch.randn(parameters) * (torch.rand(parameters) < 0.1)
    factor = code.value_max / 2
    blocks = quantize(code, progress.to(GPU), factor=factor)
    values = dequantize(code, blocks).cpu()
    expected = dequantize(code, quantize(code, progress, factor=factor))
    # Rounding may put a rare block on the other side of a border between levels.
    assert (values != expected).sum() <= 0.02 * expected.count_nonzero()
    assert torch.equal(values, decode(code, code.entries(HEADER, blocks.cpu().numpy()), CPU))


@pytest.mark.parametrize("parameters", [1, 100, 4810, 10_001, 300_007])
def test_encodes_like_the_cpu(gpu: GpuProcess, parameters: int) -> None:
    gpu.run(compare_encodings, parameters)


def compare_decodings(parameters: int) -> None:
    code = SparseCode(parameters)
    for scales in ([], [Scale(code.length // 2, SHIFT_MAX)]):
        codes = drawn(code, 5, scales=scales)
        decoded = decode(code, codes, GPU)
        assert decoded.device == GPU
        torch.testing.assert_close(decoded.cpu(), decode(code, codes, CPU), rtol=0, atol=0)


@pytest.mark.parametrize("parameters", [1, 4097, 25_451, 100_003])
def test_decodes_like_the_cpu(gpu: GpuProcess, parameters: int) -> None:
    gpu.run(compare_decodings, parameters)


def compare_scaled_sums() -> None:
    models = []
    for author, device in ((b"a", GPU), (b"b", CPU)):
        torch.manual_seed(0)
        model = sparse_model_of(nn.Linear(200, 100).to(device), PeerId(author * 32))
        model.local.add_(1e4 * torch.randn(len(model.base)).to(device))
        models.append(model)
    on_gpu, on_cpu = models
    code = on_cpu.code
    updates = [model.publish(14 * code.slices, HEADER, Portion()) for model in models]
    assert [code.largest_shift(update.codes) for update in updates] == [14, 14]
    on_cpu.add(updates[0])
    on_gpu.add(updates[1])
    assert on_cpu.sums.narrow().dtype == torch.int64
    assert on_gpu.digest == on_cpu.digest
    assert torch.equal(on_gpu.shared_parameters().cpu(), on_cpu.shared_parameters())


def test_sums_scaled_updates_like_the_cpu(gpu: GpuProcess) -> None:
    gpu.run(compare_scaled_sums)


def trained_model(author: bytes, device: torch.device) -> FlatModel:
    torch.manual_seed(0)
    model = sparse_model_of(nn.Linear(WIDTH, WIDTH, bias=False).to(device), PeerId(author * 32))
    torch.manual_seed(author[0])
    model.local.add_(1e-3 * torch.randn(WIDTH**2).to(device))
    return model


def exchange_updates() -> tuple[Traffic, Traffic, bytes, bytes]:
    """Return the traffic of publishing and of applying an update, and both members' digests."""
    on_gpu = trained_model(b"a", GPU)
    on_cpu = trained_model(b"b", CPU)
    slices = on_gpu.code.slices
    with record_traffic() as publishing:
        own_update = on_gpu.publish(slices, HEADER, Portion(share=0.5))
    peer_update = on_cpu.publish(slices, HEADER, Portion(share=0.5))
    with record_traffic() as applying:
        on_gpu.add(peer_update)
    on_cpu.add(own_update)
    assert torch.equal(on_gpu.shared_parameters().cpu(), on_cpu.shared_parameters())
    return publishing, applying, on_gpu.digest, on_cpu.digest


@pytest.mark.long
def test_a_round_moves_only_the_compressed_updates(emulated_gpu: GpuProcess) -> None:
    publishing, applying, gpu_digest, cpu_digest = emulated_gpu.run(exchange_updates)
    assert gpu_digest == cpu_digest

    update_bytes = WIDTH**2 / 10
    assert publishing.down.total() == pytest.approx(update_bytes, rel=0.05), publishing
    assert publishing.up.total() < 0.1 * update_bytes, publishing
    assert applying.up.total() == pytest.approx(update_bytes, rel=0.05), applying
    assert applying.down.total() == 0, applying
