"""Calls that only some ranks make, or that are made in the wrong place, work or fail clearly."""

from __future__ import annotations

import multiprocessing
import os
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import timedelta
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from p2pnode.errors import ErrorCode
from p2pnode.loop.distributed import rendezvous
from p2pnode.loop.distributed.ranks import Ranks
from p2pnode.loop.host.model import RANK_SYNC_INTERVAL
from tests.p2pnode.loop.test_ending import Member, train_until
from tests.p2pnode.loop.test_scripts import end_well, invitation_of
from tests.p2pnode.loop.test_swarm import network
from tests.support.errors import raises
from tests.support.scripts import forked
from tests.support.sparse_loop import disable_stride_limit
from tests.support.waiting import COME_S


def start_rank() -> int:
    rendezvous.PUBLISH_INTERVAL_S = 0.05
    rendezvous.EVIDENCE_AFTER_S = 0.0  # Honest ranks must be safe however soon they are checked.
    rendezvous.CHUNK_BYTES = 100
    dist.init_process_group("gloo")
    return dist.get_rank()


def finish_rank() -> None:
    dist.barrier()
    os._exit(0)  # Without destroying a process group that the model still uses.


def gathered(value: torch.Tensor) -> list[torch.Tensor]:
    values = [torch.empty_like(value) for _ in range(dist.get_world_size())]
    dist.all_gather(values, value)
    return values


def enter_shared_on_some_ranks(directory: Path) -> None:
    disable_stride_limit(pytest.MonkeyPatch())
    rank = start_rank()
    member = Member(directory, model=nn.parallel.DistributedDataParallel(network()))
    for callers in ([0], [1], [0, 1]):
        is_shared = False
        while not is_shared:  # Until there is a recent merge.
            member.train(RANK_SYNC_INTERVAL + 1)
            local = member.weights
            seen = local
            if rank in callers:
                with member.swarm.shared():
                    seen = member.weights
            assert torch.equal(member.weights, local)
            all_seen = gathered(seen)  # The other rank is blocked here meanwhile.
            assert torch.equal(all_seen[callers[0]], all_seen[callers[-1]])
            is_shared = not torch.equal(all_seen[callers[0]], local)

    if rank == 1:  # A rank that is only slow is waited for.
        time.sleep(0.5)
    member.swarm.close()
    assert torch.equal(*gathered(member.weights))
    if rank == 0:  # After the end, no call is collective.
        for _ in range(RANK_SYNC_INTERVAL):
            with member.swarm.shared(), pytest.warns(UserWarning, match="close"):
                member.swarm.step()
    finish_rank()


@pytest.mark.long
def test_any_ranks_of_a_ddp_job_can_enter_shared(tmp_path: Path) -> None:
    directory = tmp_path / "job"
    with forked(enter_shared_on_some_ranks, directory, output=tmp_path / "out", count=2) as job:
        peer = Member(tmp_path / "peer", invitation_of(directory, job), model=network())
        try:
            train_until((peer,), lambda: not all(rank.is_alive() for rank in job), "the job's end")
        finally:
            peer.swarm.close()
        end_well(job)


def break_the_rules(directory: Path) -> None:
    rank = start_rank()
    model = network()
    fully_shard(model, mesh=init_device_mesh("cpu", (2,)))
    member = Member(directory, model=model)
    swarm = member.swarm

    for caller in (0, 1):  # The other rank trains on, and so can this one after the error.
        if rank == caller:
            with raises(ErrorCode.RANKS_OUT_OF_STEP, "shared"), swarm.shared():
                pass
        member.train(RANK_SYNC_INTERVAL)
    with swarm.shared():
        member.loss()

    if rank == 0:
        with raises(ErrorCode.RANKS_OUT_OF_STEP, "step"):
            for _ in range(RANK_SYNC_INTERVAL):
                swarm.step()
    else:
        with raises(ErrorCode.MISPLACED_CALL, "status"):
            swarm.status()
    dist.barrier()

    if rank == 0:
        with raises(ErrorCode.RANKS_OUT_OF_STEP, "close"):
            swarm.close()
    dist.barrier()
    if rank == 1:  # Rank 0 has left.
        with raises(ErrorCode.RANKS_OUT_OF_STEP, "close"):
            swarm.close()
    finish_rank()


@pytest.mark.long
def test_a_call_that_needs_all_ranks_fails_on_one(tmp_path: Path) -> None:
    with forked(break_the_rules, tmp_path / "job", output=tmp_path / "out", count=2) as job:
        end_well(job)


def join_on_rank_zero() -> None:
    rank = start_rank()
    if rank == 0:
        store = dist.distributed_c10d._get_default_store()
        store.set_timeout(timedelta(seconds=1))
        with raises(ErrorCode.RANKS_OUT_OF_STEP, "join"):
            Ranks.detect(network())
    finish_rank()


@pytest.mark.long
def test_join_on_one_rank_fails_after_the_timeout_of_the_job(tmp_path: Path) -> None:
    with forked(join_on_rank_zero, output=tmp_path / "out", count=2) as job:
        end_well(job)


# One process


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Member]:
    member = Member(tmp_path_factory.mktemp("rules") / "node")
    yield member
    member.swarm.close()


def shift(member: Member) -> None:
    with torch.no_grad():
        member.model.get_parameter("unused").add_(1.0)


@pytest.mark.long
def test_rejects_training_inside_shared_from_any_thread(member: Member) -> None:
    with ThreadPoolExecutor() as pool:
        with member.swarm.shared():
            with raises(ErrorCode.MISPLACED_CALL, "step"):
                member.swarm.step()
            with raises(ErrorCode.MISPLACED_CALL, "step"):
                pool.submit(member.swarm.step).result()
        pool.submit(member.train).result()


@pytest.mark.long
def test_the_last_of_overlapping_shared_blocks_restores_the_local_weights(member: Member) -> None:
    local = member.weights
    with ExitStack() as first, ExitStack() as second:
        first.enter_context(member.swarm.shared())
        shift(member)
        second.enter_context(member.swarm.shared())
        first.close()  # As another thread may.
        assert not torch.equal(member.weights, local)
    assert torch.equal(member.weights, local)


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_rejects_calls_in_a_forked_process(member: Member) -> None:
    def work() -> None:
        with raises(ErrorCode.MISPLACED_CALL, "step"):
            member.swarm.step()
        with raises(ErrorCode.MISPLACED_CALL, "shared"), member.swarm.shared():
            pass

    worker = multiprocessing.get_context("fork").Process(target=work)
    worker.start()
    worker.join(COME_S)
    assert worker.exitcode == 0
    member.train()


@pytest.mark.long
def test_close_inside_shared_starts_from_the_local_weights(tmp_path: Path) -> None:
    member = Member(tmp_path / "node")
    local = member.weights
    with member.swarm.shared():
        shift(member)
        member.swarm.close()
    assert torch.equal(member.weights, local)
