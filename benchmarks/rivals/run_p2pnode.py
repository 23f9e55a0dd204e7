"""A p2pnode member with default settings. Its environment holds the invitation."""

from benchmarks.rivals.member import Member
from benchmarks.rivals.settings import MEMBERS, STEPS
from p2pnode import join


def main() -> None:
    member = Member()
    data_dir = member.directory / f"node-{member.index}"
    with join(member.model, steps=STEPS, min_members=MEMBERS, data_dir=data_dir) as swarm:
        for _ in range(STEPS):
            swarm.step(member.step())
            member.submit_if_due(within=swarm.shared)


if __name__ == "__main__":
    main()
