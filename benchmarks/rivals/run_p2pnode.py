"""A p2pnode member with default settings, except that it stays on loopback.

If a member will be killed, the others don't wait for its restart.
"""

import time

from benchmarks.rivals.member import Meeting, Member
from benchmarks.rivals.settings import MEMBERS, STEPS
from p2pnode import join

LOOPBACK = {"listen": ["/ip4/127.0.0.1/tcp/0"], "mdns": False, "upnp": False}
POLL_S = 0.5


def train(member: Member, meeting: Meeting) -> None:
    invitation = meeting.addresses.get() if member.index else None
    with join(
        member.model,
        steps=STEPS,
        patience_s=0 if member.run.kill else None,
        invitation=invitation,
        data_dir=f"node-{member.index}",
        config=LOOPBACK,
    ) as swarm:
        if member.index == 0:
            for _ in range(MEMBERS - 1):
                meeting.addresses.put(swarm.invite())
        while not swarm.status().peers:
            time.sleep(POLL_S)
        meeting.start.wait()
        for _ in range(STEPS):
            swarm.step(member.step(swarm.shared))
