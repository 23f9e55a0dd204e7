"""A hivemind peer that takes local steps and periodically averages its parameters."""

import hivemind
from hivemind.compression import Float16Compression

from benchmarks.rivals.member import Meeting, Member
from benchmarks.rivals.settings import BATCH_SIZE, MEMBERS, STEPS

# Each `Optimizer.step` stores a signed record in the DHT. Doing that after every short step
# overloaded two shared cores, so the steps in between call the inner optimizer directly.
REPORT_STEPS = 5
MATCHMAKING_S = 2.0
AVERAGING_TIMEOUT_S = 15.0


def train(member: Member, meeting: Meeting) -> None:
    peers = meeting.addresses.get() if member.index else None
    dht = hivemind.DHT(initial_peers=peers, host_maddrs=["/ip4/127.0.0.1/tcp/0"], start=True)
    if member.index == 0:
        for _ in range(MEMBERS - 1):
            meeting.addresses.put([str(address) for address in dht.get_visible_maddrs()])
    inner = member.optimizer
    collaborative = hivemind.Optimizer(
        dht=dht,
        run_id="rivals",
        optimizer=inner,
        batch_size_per_step=BATCH_SIZE * REPORT_STEPS,
        target_batch_size=MEMBERS * BATCH_SIZE * member.run.interval,
        use_local_updates=True,
        delay_state_averaging=False,
        matchmaking_time=MATCHMAKING_S,
        averaging_timeout=AVERAGING_TIMEOUT_S,
        state_averaging_compression=Float16Compression(),
        # A full group starts at once, instead of waiting for the matchmaking time.
        averager_opts={"target_group_size": MEMBERS, "request_timeout": MATCHMAKING_S / 2},
        tracker_opts={"default_refresh_period": 1.0, "max_refresh_period": 1.0},
        verbose=True,
    )
    meeting.start.wait()
    for step in range(1, STEPS + 1):
        member.optimizer = inner if step % REPORT_STEPS else collaborative
        member.step()
    meeting.end.wait()
