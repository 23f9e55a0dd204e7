"""A rank of PyTorch's DDP over Gloo, with PowerSGD. It accumulates `interval` gradients."""

import os

from torch import distributed
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

from benchmarks.common.network import INTERFACE, address_of
from benchmarks.rivals.member import Member
from benchmarks.rivals.run_alone import DECAY
from benchmarks.rivals.settings import MEMBERS, STEPS

PORT = 29500


def main() -> None:
    member = Member()
    run = member.run
    os.environ["GLOO_SOCKET_IFNAME"] = INTERFACE
    distributed.init_process_group(
        "gloo", init_method=f"tcp://{address_of(0)}:{PORT}", rank=member.index, world_size=MEMBERS
    )
    # All ranks start from one seed. Looking for unused parameters keeps one bucket that is never
    # rebuilt, so that PowerSGD needs no uncompressed steps, which would take a minute here.
    parallel = DistributedDataParallel(
        member.model, init_sync=False, find_unused_parameters=True, bucket_cap_mb=100
    )
    state = PowerSGDState(None, matrix_approximation_rank=int(run.variant.removeprefix("rank-")))
    state.start_powerSGD_iter = 0
    parallel.register_comm_hook(state, powerSGD_hook)
    member.network = parallel
    average = AveragedModel(member.model, multi_avg_fn=get_ema_multi_avg_fn(DECAY**run.interval))
    for _ in range(STEPS // run.interval):
        member.model.zero_grad()
        with parallel.no_sync():
            for _ in range(run.interval - 1):
                member.backward()
        member.backward()
        member.optimizer.step()
        average.update_parameters(member.model)
        member.submit_if_due(average)


if __name__ == "__main__":
    main()
