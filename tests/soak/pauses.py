"""SIGSTOP of a daemon or of its training process.

The other daemons must not wait for it, it must rejoin, and nothing stale may be offered or merged.

The observer is paused like the others, and its journal shows what it merged. A stopped training
process counts as hung, and the daemon must replace it.
"""

from __future__ import annotations

import signal
import time
from contextlib import suppress
from os import kill

from p2pnode.protocols.wire.limits import LAPTOP
from tests.soak.counts import Outcome, quantile
from tests.soak.daemon import Daemon, SoakError, Status
from tests.soak.swarm import Swarm, linked

PAUSES = "pauses"
HANGS = "trainer hangs"
BACK_S_MAX = 120.0  # peers redial a lost peer within a minute
HANG_S_MAX = 120.0  # For the daemon to detect the hang and resume training.


def pauses(swarm: Swarm, lengths: list[float], outcome: Outcome) -> Outcome:
    """Pause the daemons in turn, the observer first, for each of `lengths` (seconds)."""
    back: list[float] = []
    members = [swarm.observer, *swarm.victims]
    for number, seconds in enumerate(lengths):
        member = members[number % len(members)]
        try:
            back.append(_pause(swarm, member, seconds))
            stale = swarm.journal.read().wrong_merges(LAPTOP.offer_age_s_max)
            outcome.tried(
                PAUSES, f"merged by {swarm.observer.name}: {'; '.join(stale)}" if stale else ""
            )
        except SoakError as error:
            outcome.tried(PAUSES, f"{member.name}, {seconds:.0f} s: {error}")
    outcome.figures |= {
        "pauses_s": [min(lengths), max(lengths)],
        "back_after_pause_s_max": quantile(back, 1.0),
    }
    return outcome


def _pause(swarm: Swarm, member: Daemon, seconds: float) -> float:
    """Pause a daemon, and return the seconds that it took to rejoin. Raises SoakError."""
    before = member.status()
    swarm.journal.read()
    member.signal(signal.SIGSTOP)
    began = time.monotonic()
    try:
        last_offered = swarm.journal.read().latest.get(swarm.peers[member.name], 0)
        for other in swarm.others(member):  # the others must keep learning
            other.learns_on(other.status()["steps"])
        while time.monotonic() - began < seconds:  # their learning fills the pause
            other = swarm.others(member)[0]
            other.learns_on(other.status()["steps"])
    finally:
        member.signal(signal.SIGCONT)
    resumed = time.monotonic()
    status = member.learns_on(member.status()["steps"], BACK_S_MAX)
    if status["pid"] != before["pid"]:
        raise SoakError(f"{member.name} is another process")
    _rejoined(swarm, member)
    took = time.monotonic() - resumed
    _nothing_stale(swarm, member, last_offered, resumed)
    return took


def _rejoined(swarm: Swarm, member: Daemon) -> None:
    """Wait until it is linked to all others, seen from both sides."""
    swarm.linked_to_all(member, BACK_S_MAX)
    for other in swarm.others(member):
        other.until(
            lambda status: swarm.peers[member.name] in linked(status),
            f"a link to {member.name}",
            BACK_S_MAX,
        )


def _nothing_stale(swarm: Swarm, member: Daemon, last_offered: int, resumed: float) -> None:
    """Check that the daemon's offers after the pause are newer than those before it."""
    peer = swarm.peers[member.name]
    heard = (offer for offers in swarm.journal.read().heard.values() for offer in offers)
    late = [
        offer.sequence
        for offer in heard
        if offer.author == peer and offer.at > resumed and offer.sequence <= last_offered
    ]
    if late:
        raise SoakError(
            f"{member.name} offered for the first time numbers {late} after {last_offered}"
        )


def _other_trainer(member: Daemon, pid: int) -> Status:
    return member.until(
        lambda now: now["trainer"]["pid"] not in (None, pid), "another training process", HANG_S_MAX
    )


def hangs(swarm: Swarm, count: int, outcome: Outcome) -> Outcome:
    """Suspend `count` training processes. Each daemon must notice and replace its process."""
    took: list[float] = []
    for number in range(count):
        member = swarm.victims[number % len(swarm.victims)]
        before = member.learns_on(0)
        pid = before["trainer"]["pid"]
        kill(pid, signal.SIGSTOP)
        began = time.monotonic()
        try:
            again = _other_trainer(member, pid)
            member.learns_on(again["steps"], HANG_S_MAX)
            outcome.tried(
                HANGS, "" if again["pid"] == before["pid"] else f"{member.name} is another process"
            )
        except SoakError as error:
            outcome.tried(HANGS, str(error))
            with suppress(ProcessLookupError):
                kill(pid, signal.SIGKILL)  # leave a working daemon for the next scenario
        took.append(time.monotonic() - began)
    outcome.figures |= {"hangs": count, "trained_again_after_hang_s_max": quantile(took, 1.0)}
    return outcome
