"""The baseline: one member without peers."""

from benchmarks.rivals.member import Meeting, Member
from benchmarks.rivals.settings import STEPS


def train(member: Member, meeting: Meeting) -> None:
    for _ in range(STEPS):
        member.step()
