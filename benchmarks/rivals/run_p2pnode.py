"""A p2pnode member with default settings."""

import time

from benchmarks.rivals.member import POLL_S, Member
from benchmarks.rivals.settings import MEMBERS, STEPS
from p2pnode import join


def main() -> None:
    member = Member()
    is_creator = member.index == 0
    with join(
        member.model,
        steps=STEPS,
        min_members=1 if is_creator else MEMBERS,
        invitation=None if is_creator else member.wait_for_address(),
        data_dir=member.directory / f"node-{member.index}",
    ) as swarm:
        if is_creator:  # With `min_members`, it would only print the invitation.
            member.announce(swarm.invite())
            while swarm.status().peers < MEMBERS - 1:
                time.sleep(POLL_S)
        for _ in range(STEPS):
            swarm.step(member.step())
            member.submit_if_due(within=swarm.shared)


if __name__ == "__main__":
    main()
