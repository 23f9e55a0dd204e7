"""Loops with different data reach the pooled optimum, and are corrected only while joined."""

import gc
import math
from contextlib import ExitStack
from copy import deepcopy
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.optim import SGD
from torch.testing import assert_close

from p2pnode.learning.hooks.optimizer_hook import Correction, OptimizerHook
from p2pnode.loop.distributed.ranks import Ranks
from p2pnode.loop.host.model import RANK_SYNC_INTERVAL, LoopModel
from p2pnode.protocols.encoding.tensors import whole
from p2pnode.protocols.sparse import model as sparse_model
from tests.p2pnode.loop.quadratics import ADAM, ROUNDS, Pair
from tests.support.gpu import gpu_process, record_traffic
from tests.support.ranks import distribute, finish_rank, gathered, run_job, start_rank
from tests.support.sites import Site
from tests.support.slope import RATE, SLOPE, Slope, half_correction, train


@pytest.mark.long
@pytest.mark.parametrize(
    "options",
    [
        {},
        pytest.param({"optimizer": ADAM}, marks=pytest.mark.quality),
        pytest.param({"dtype": torch.float16}, marks=pytest.mark.quality),
        pytest.param({"is_large": True}, marks=pytest.mark.quality),
        pytest.param({"is_large": True, "dtype": torch.bfloat16}, marks=pytest.mark.quality),
    ],
    ids=["sgd", "adam", "float16", "large", "large-bfloat16"],
)
def test_members_end_near_the_pooled_optimum(
    tmp_path: Path, stack: ExitStack, options: dict[str, Any]
) -> None:
    pair = Pair(tmp_path, stack, **options)
    pair.train_until_corrected()
    pair.train(ROUNDS)
    pair.finish()

    assert pair.error() < 0.6  # It is above 1 without the correction.
    assert torch.equal(pair.ann.shared, pair.bob.shared)


def tensor_bytes() -> int:
    gc.collect()
    tensors = (each for each in gc.get_objects() if type(each) is Tensor)
    storages = [each.untyped_storage() for each in tensors if each.layout is torch.strided]
    return sum({id(storage): storage.nbytes() for storage in storages}.values())


@pytest.mark.long
def test_a_large_model_needs_two_more_copies_while_it_is_corrected(
    tmp_path: Path, stack: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sparse_model, "PROBES_MAX", 512)
    pair = Pair(tmp_path, stack, is_large=True)
    both_models = 2 * pair.ann.model.weight.nbytes
    pair.train(1)
    before = tensor_bytes()

    pair.train_until_corrected()
    assert 1 < (tensor_bytes() - before) / both_models < 2.1

    monkeypatch.setattr(OptimizerHook, "can_correct", False)
    pair.train(3)
    assert (tensor_bytes() - before) / both_models < 0.1


def waits_of_a_corrected_step(directory: Path) -> int:
    with ExitStack() as stack:
        pair = Pair(directory, stack, ADAM, is_large=True, device="cuda")
        pair.train_until_corrected()
        with record_traffic() as traffic:
            pair.ann.step()
        pair.finish()
        return sum(count for line, count in traffic.waits.items() if "optimizer_hook" in line)


@pytest.mark.third_party
def test_members_on_a_gpu_are_corrected_without_waiting(tmp_path: Path) -> None:
    with gpu_process(is_emulated=True, has_float64=False) as gpu:
        assert gpu.run(waits_of_a_corrected_step, tmp_path) == 0


# Leaving


@pytest.mark.long
@pytest.mark.parametrize("ending", ["close", "suspend", "failure"])
def test_leaving_removes_the_hook(ann: Site, monkeypatch: pytest.MonkeyPatch, ending: str) -> None:
    model = Slope()
    optimizer = SGD(model.parameters(), RATE)
    hook = OptimizerHook(model, ["weight"])
    monkeypatch.setattr("p2pnode.loop.host.model.OptimizerHook", lambda model, names: hook)

    def corrected_gradient() -> Tensor | None:
        hook.correct(half_correction())
        train(model, optimizer)
        return model.weight.grad

    with ann.join(math.inf, model) as swarm:
        swarm.step()
        assert_close(corrected_gradient(), SLOPE / 2)
        if ending == "failure":
            with pytest.raises(ArithmeticError), swarm:
                raise ArithmeticError
        else:
            getattr(swarm, ending)()

        assert not hook.correction.drift
        assert_close(corrected_gradient(), SLOPE)


# Several ranks


def correct_ranks(dtype: torch.dtype, rate: float) -> None:
    rank = start_rank()
    model = Slope().to(dtype)
    parallel = nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
    ranks = Ranks(parallel)
    loop = LoopModel(parallel, frozenset({"weight"}), ranks)
    optimizer = SGD(model.parameters(), rate)
    variate = -rate * SLOPE

    def gradient_with(correction: Correction) -> Tensor:
        loop.exchange(None if rank else partial(loop.correct, correction))
        variate.zero_()  # The learner goes on changing it, on rank 0 only.
        for _ in range(RANK_SYNC_INTERVAL + 1):
            optimizer.zero_grad()
            parallel(2 * rank * SLOPE).backward()
            optimizer.step()
            loop.step(None)
            assert torch.equal(*gathered(model.weight.detach()))
        assert model.weight.grad is not None
        return model.weight.grad.float()

    corrected = gradient_with(Correction({"weight": 0.3 * variate}))
    assert_close(corrected, 0.7 * SLOPE, atol=0.002, rtol=0)
    assert_close(gradient_with(Correction()), SLOPE)
    finish_rank()


@pytest.mark.long
@pytest.mark.parametrize(("dtype", "rate"), [(torch.float32, 0.01), (torch.float16, 1e-6)], ids=str)
def test_ranks_stay_identical_while_they_are_corrected(dtype: torch.dtype, rate: float) -> None:
    run_job(correct_ranks, dtype, rate)


def train_corrected(model: nn.Module, ranks: Ranks | None) -> Tensor:
    """Return the weights after some steps on one batch, of which the last are corrected."""
    loop = LoopModel(model, frozenset({"weight", "bias"}), ranks)
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    drift = {"weight": torch.full((3, 4), 2**-8), "bias": torch.tensor([1, -1, 2]) * 2**-8}
    inputs = torch.linspace(1, 2, 8).view(2, 4)
    for step in range(20):
        if step >= 5:
            is_leader = ranks is None or ranks.is_leader
            loop.exchange(partial(loop.correct, Correction(drift)) if is_leader else None)
        optimizer.zero_grad()
        (model(inputs) @ torch.tensor([1, 1, 0.001])).sum().backward()  # One shard is damped.
        optimizer.step()
        loop.step(None)
    assert loop.optimizers.can_correct
    assert loop.optimizers.gradient_scale() > 0
    loop.end()
    return torch.cat([whole(value).flatten() for value in model.parameters()])


def correct_shards() -> None:
    start_rank()
    torch.manual_seed(0)
    plain = nn.Linear(4, 3)  # The ranks get two rows and one row.
    sharded = distribute(deepcopy(plain), "fsdp")
    assert_close(train_corrected(sharded, Ranks(sharded)), train_corrected(plain, None))
    finish_rank()


@pytest.mark.long
def test_a_sharded_model_is_corrected_like_a_whole_one() -> None:
    run_job(correct_shards)
