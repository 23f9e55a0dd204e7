"""A hivemind peer that takes local steps and periodically averages its compressed parameters."""

import hivemind
from hivemind.compression import (
    Float16Compression,
    SizeAdaptiveCompression,
    Uniform8BitQuantization,
)

from benchmarks.common.network import address_of
from benchmarks.rivals.member import Member
from benchmarks.rivals.settings import BATCH_SIZE, MEMBERS, SCALE, STEPS

# Each `Optimizer.step` stores a signed record in the DHT. Doing that after every short step
# overloaded two shared cores, so the steps in between call the inner optimizer directly.
REPORT_STEPS = 5
MATCHMAKING_S = 3.0
AVERAGING_TIMEOUT_S = 60.0
QUANTIZED_VALUES_MIN = 2**12
PART_BYTES = 2**19 // SCALE  # The default would send nearly all of this model to one peer.


def main() -> None:
    member = Member()
    run = member.run
    dht = hivemind.DHT(
        initial_peers=[member.wait_for_address()] if member.index else None,
        host_maddrs=[f"/ip4/{address_of(member.index)}/tcp/0"],
        start=True,
    )
    if member.index == 0:
        member.announce(str(dht.get_visible_maddrs()[0]))
    quantization = SizeAdaptiveCompression(
        QUANTIZED_VALUES_MIN, less=Float16Compression(), greater_equal=Uniform8BitQuantization()
    )
    inner = member.optimizer
    collaborative = hivemind.Optimizer(
        dht=dht,
        run_id="rivals",
        optimizer=inner,
        batch_size_per_step=BATCH_SIZE * REPORT_STEPS,
        target_batch_size=MEMBERS * BATCH_SIZE * run.interval,
        use_local_updates=True,
        delay_state_averaging=False,
        matchmaking_time=MATCHMAKING_S,
        averaging_timeout=AVERAGING_TIMEOUT_S,
        next_chunk_timeout=AVERAGING_TIMEOUT_S / 2,
        state_averaging_compression=Float16Compression()
        if run.variant == "float16"
        else quantization,
        averager_opts={
            "target_group_size": MEMBERS,  # A full group does not wait for the matchmaking time.
            "request_timeout": MATCHMAKING_S / 2,
            "part_size_bytes": PART_BYTES,
        },
        tracker_opts={"default_refresh_period": 1.0, "max_refresh_period": 1.0},
        verbose=True,
    )
    for step in range(1, STEPS + 1):
        epoch = collaborative.local_epoch
        member.optimizer = inner if step % REPORT_STEPS else collaborative
        member.step()
        if collaborative.local_epoch != epoch:  # The model has just been averaged.
            member.submit()


if __name__ == "__main__":
    main()
