"""Calls that only some ranks make, or that are made in the wrong place, work or fail clearly."""

import math
import time
from contextlib import ExitStack
from datetime import timedelta
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch import nn

from p2pnode.errors import ErrorCode
from p2pnode.loop.distributed.ranks import Ranks
from p2pnode.loop.host.model import RANK_SYNC_INTERVAL
from tests.support.errors import raises
from tests.support.ranks import distribute, finish_rank, gathered, run_job, start_rank
from tests.support.scripts import end_well, forked
from tests.support.sites import (
    Site,
    network,
    network_with_unused_parameter,
    real_nodes,
    train_until,
)
from tests.support.sparse_loop import disable_stride_limit
from tests.support.threads import in_thread


def enter_shared_on_some_ranks(member: Site) -> None:
    disable_stride_limit(pytest.MonkeyPatch())
    rank = start_rank()
    member.join(math.inf, nn.parallel.DistributedDataParallel(network()))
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


@real_nodes
@pytest.mark.long
def test_any_ranks_of_a_ddp_job_can_enter_shared(ann: Site, bob: Site, tmp_path: Path) -> None:
    with forked(enter_shared_on_some_ranks, ann, output=tmp_path / "out", count=2) as job:
        with bob.join(math.inf):
            train_until([bob], lambda: not all(rank.is_alive() for rank in job), "the job's end")
        end_well(job)


def break_the_rules(member: Site) -> None:
    rank = start_rank()
    model = distribute(network(), "fsdp")
    member.join(math.inf, model)
    swarm = member.swarm

    for caller in (0, 1):  # The other rank trains on, and so can this one after the error.
        if rank == caller:
            with raises(ErrorCode.RANKS_OUT_OF_STEP, "shared"), swarm.shared():
                pass
        member.train(RANK_SYNC_INTERVAL)
    with swarm.shared(), torch.no_grad():
        member.batch_loss()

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
    run_job(break_the_rules, Site(tmp_path / "job"))


def join_on_rank_zero() -> None:
    rank = start_rank()
    if rank == 0:
        store = dist.distributed_c10d._get_default_store()
        store.set_timeout(timedelta(seconds=1))
        with raises(ErrorCode.RANKS_OUT_OF_STEP, "join"):
            Ranks.detect(network())
    finish_rank()


@pytest.mark.long
def test_join_on_one_rank_fails_after_the_timeout_of_the_job() -> None:
    run_job(join_on_rank_zero)


# One process


@pytest.fixture
def member(ann: Site) -> Site:
    ann.join(math.inf, network_with_unused_parameter())
    return ann


def shift(member: Site) -> None:
    with torch.no_grad():
        member.swarm.model.get_parameter("unused").add_(1.0)


@pytest.mark.long
def test_rejects_training_inside_shared_from_any_thread(member: Site) -> None:
    with member.swarm.shared():
        with raises(ErrorCode.MISPLACED_CALL, "step"):
            member.swarm.step()
        with raises(ErrorCode.MISPLACED_CALL, "step"):
            in_thread(member.swarm.step).result()
    in_thread(lambda: member.train(10)).result()


@pytest.mark.long
def test_the_last_of_overlapping_shared_blocks_restores_the_local_weights(member: Site) -> None:
    local = member.weights
    with ExitStack() as first, ExitStack() as second:
        first.enter_context(member.swarm.shared())
        shift(member)
        second.enter_context(member.swarm.shared())
        first.close()  # As another thread may.
        assert not torch.equal(member.weights, local)
    assert torch.equal(member.weights, local)


@pytest.mark.long
def test_close_inside_shared_starts_from_the_local_weights(member: Site) -> None:
    local = member.weights
    with member.swarm.shared():
        shift(member)
        member.swarm.close()
    assert torch.equal(member.weights, local)
