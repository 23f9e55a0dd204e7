"""A loop on a GPU keeps its sum there, and shares one model with a loop on a CPU."""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
import torch

from p2pnode.ipc.messages import SaveModel
from p2pnode.protocols.api.jobs import Fingerprint
from p2pnode.protocols.encoding.streamed import are_equal
from tests.p2pnode.loop.fragments import make_pair, train
from tests.support.gpu import GpuProcess, gpu_process, record_traffic
from tests.support.sparse_loop import treat_models_as_large

ROUNDS = 3


@pytest.fixture(scope="module")
def emulated_gpu() -> Iterator[GpuProcess]:
    with gpu_process(is_emulated=True, has_float64=False) as process:
        yield process


def exchange(directory: Path, dtype: torch.dtype, *, is_large: bool) -> float:
    """Train and finish. Return what leaves the device per round, in copies of the model."""
    with ExitStack() as stack:
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        if is_large:
            treat_models_as_large(patch)
        ann, bob = make_pair(directory, stack, dtype, device="cuda")
        with record_traffic() as traffic:
            train(ann, bob, rounds=ROUNDS)
        assert ann.sparse.sums.values.is_cuda
        assert ann.distance(ann.weights) < ann.distance(ann.sparse.base)

        ann.ask(SaveModel(directory / "model.safetensors", {}))
        ann.finish(bob)
        assert ann.ask(Fingerprint()) == bob.ask(Fingerprint())
        assert are_equal(ann.session.shared_weights(), bob.session.shared_weights())
        return traffic.down.total() / ROUNDS / ann.sparse.base.nbytes


@pytest.mark.long
@pytest.mark.parametrize(("dtype", "is_large"), [(torch.float32, False), (torch.bfloat16, True)])
def test_only_updates_leave_the_device(
    emulated_gpu: GpuProcess, tmp_path: Path, dtype: torch.dtype, is_large: bool
) -> None:
    copies = emulated_gpu.run(exchange, tmp_path, dtype, is_large=is_large)

    assert 0 < copies < 0.06  # An update has 4 bits for a fifth of the parameters: 0.025.
