"""SIGKILL at random times, half of them during writes. No durable state may be lost.

Training must resume after every restart. In `sparse` mode, all daemons must end with one model.

A directory watch shows when a checkpoint or the database is being written, so that the kill lands
in the middle. Kills hit the training process, the daemon, both, or a daemon that is still starting.
"""

from __future__ import annotations

import random
import signal
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from os import cpu_count, kill

from tests.soak import disk
from tests.soak.counts import Outcome, quantile
from tests.soak.daemon import Daemon, SoakError, Status, at_once, gone
from tests.soak.swarm import Swarm
from tests.soak.watch import Change, Watch

STATES = "sigkill states"
NUMBERS = "sequence numbers"
IDENTITIES = "identities"
LEARNS_ON = "restarts after sigkill"
START_SHARE = 0.1  # fraction of kills that happen during startup
START_S_MAX = 3.0  # latest kill during startup, which takes 4 s on an idle machine
RANDOM_S_MAX = 1.0  # longest delay from the first new step to an untargeted kill
AIM_S_MAX = 20.0  # longest wait for a write, which normally happens every half second
ORPHAN_S_MAX = 10.0
TOGETHER_S_MAX = 150.0  # backoff delays reach a minute, and the machine may be busy
UNREADABLE = ("unreadable", "quarantined", "are lost")  # in the log of a start that lost something


@dataclass(frozen=True, slots=True)
class Aim:
    """A trigger: kill `late_s` after this kind of change to a file with a matching name."""

    kind: str
    part: str
    late_s: float

    def fits(self, change: Change) -> bool:
        return change.kind == self.kind and self.part in change.name


@dataclass
class Findings:
    """Statistics of the kills in one run."""

    learning_s: list[float] = field(default_factory=list)  # from each start until training resumed
    kills: int = 0
    half_written: int = 0  # kills that left a partial file
    aimed: int = 0
    missed: int = 0  # kills whose trigger never fired


def kills(
    swarm: Swarm, count: int, outcome: Outcome, seed: int = 0, found: Findings | None = None
) -> Outcome:
    """Spread `count` kills over the victims, with one victim per CPU at a time.

    `found` holds the statistics of earlier swarms in the same run.
    """
    found = found or Findings()
    found.kills += count
    shares = [
        count // len(swarm.victims) + (i < count % len(swarm.victims))
        for i in range(len(swarm.victims))
    ]
    with ThreadPoolExecutor(max(1, min(cpu_count() or 1, len(swarm.victims)))) as pool:
        work = [
            pool.submit(
                _Victim(swarm, member, outcome, found, random.Random(f"{seed} {member.name}")).die,
                share,
            )
            for member, share in zip(swarm.victims, shares, strict=True)
        ]
        for each in work:
            each.result()
    _judge_overlay(swarm, outcome)
    if swarm.observer.status()["ledger"] is None:
        _judge_numbers(swarm, outcome)
    else:
        _judge_ledgers(swarm, outcome)
    outcome.figures |= {
        "kills": found.kills,
        "aimed_kills": found.aimed,
        "aims_missed": found.missed,
        "kills_that_left_a_half_written_file": found.half_written,
        "learning_again_s_p50": quantile(found.learning_s, 0.5),
        "learning_again_s_p99": quantile(found.learning_s, 0.99),
    }
    return outcome


def _judge_overlay(swarm: Swarm, outcome: Outcome) -> None:
    """Check that all daemons reconnect without being given addresses."""
    try:
        swarm.connected(TOGETHER_S_MAX)
    except SoakError as error:
        outcome.tried(LEARNS_ON, str(error))
    else:
        outcome.tried(LEARNS_ON)


def _judge_ledgers(swarm: Swarm, outcome: Outcome) -> None:
    """Check that all daemons end with one model, and that no author signed a position twice."""
    try:
        swarm.agree(TOGETHER_S_MAX)
    except SoakError as error:
        outcome.tried(LEARNS_ON, str(error))
    else:
        outcome.tried(LEARNS_ON)
    ledgers = {member.name: member.status()["ledger"] for member in swarm.all}
    for name, ledger in ledgers.items():
        faults = {key: ledger[key] for key in ("diverged",) if ledger[key]}
        outcome.tried(NUMBERS, f"{name} reports {faults}" if faults else "")
    for key in ("compactions", "adoptions"):
        outcome.figures[f"{key}_since_last_start"] = sum(ledger[key] for ledger in ledgers.values())


def _judge_numbers(swarm: Swarm, outcome: Outcome) -> None:
    """Check in the observer's journal that no author used a sequence number for two models."""
    journal = swarm.journal.read()
    reused = journal.reused
    outcome.tried(NUMBERS, count=len(journal.told) - len(reused))
    for author, number in reused:
        outcome.tried(
            NUMBERS,
            f"{author} said {len(journal.told[author, number])} things under number {number}",
        )


class _Victim:
    """A daemon that is killed repeatedly."""

    def __init__(
        self, swarm: Swarm, daemon: Daemon, outcome: Outcome, found: Findings, rng: random.Random
    ) -> None:
        self._swarm = swarm
        self._daemon = daemon
        self._outcome = outcome
        self._found = found
        self._rng = rng
        self._peer = swarm.peers[daemon.name]

    def die(self, times: int) -> None:
        status = self._daemon.learns_on(0)
        for blow in self._blows(times):
            if blow is None:  # kill during startup
                self._restart_and_kill()
            else:
                self._strike(status, blow)
            status = self._come_back()

    def _blows(self, times: int) -> Iterator[Aim | float | None]:
        """Plan kills: half on a trigger, the rest during startup (None) or after a delay."""
        rng = self._rng
        for number in range(times):
            if number % 2 == 0:
                yield self._aim()
            else:
                yield None if rng.random() < 2 * START_SHARE else rng.uniform(0, RANDOM_S_MAX)

    def _aim(self) -> Aim:
        kind, part = self._rng.choice(
            (
                # While a checkpoint is written.
                *[(kind, ".tmp") for kind in ("create", "modify", "close")],
                ("moved", ".safetensors"),  # written, and not yet in the index
                ("modify", "-wal"),  # while the database is written
                ("delete", ".safetensors"),  # an older checkpoint is deleted
            )
        )
        return Aim(kind, part, self._rng.choice((0.0, 0.0, self._rng.uniform(0, 0.005))))

    def _strike(self, status: Status, blow: Aim | float) -> None:
        trainer = status["trainer"]["pid"]
        first = self._rng.choice(("daemon", "both", "trainer")) != "daemon" and trainer
        with at_once():
            if isinstance(blow, Aim):
                self._wait_for(blow)
            else:
                with suppress(SoakError):
                    self._daemon.wait(blow, "a random time")
            if first:
                with suppress(ProcessLookupError):
                    kill(trainer, signal.SIGKILL)
            self._daemon.signal(signal.SIGKILL)
        self._kill(trainer)

    def _wait_for(self, aim: Aim) -> None:
        self._found.aimed += 1
        watched = (self._daemon.directory / name for name in (".", disk.RUN, disk.CHECKPOINTS))
        with Watch(watched) as watch:
            came = watch.until(aim.fits, AIM_S_MAX)
        self._found.missed += came is None
        end = time.perf_counter() + aim.late_s
        while time.perf_counter() < end:  # sleep is too imprecise for this delay
            pass

    def _restart_and_kill(self) -> None:
        """Stop the daemon, and kill the next process during startup."""
        self._kill(self._daemon.status()["trainer"]["pid"])
        self._daemon.start()
        with suppress(SoakError):
            self._daemon.wait(self._rng.uniform(0.1, START_S_MAX), "its start")
        self._kill(None)

    def _kill(self, trainer: int | None) -> None:
        self._daemon.signal(signal.SIGKILL)
        self._daemon.wait(ORPHAN_S_MAX, "SIGKILL")
        if trainer:
            gone(trainer, ORPHAN_S_MAX, f"the training process of {self._daemon.name}")

    def _come_back(self) -> Status:
        """Restart the daemon, and check its restored state."""
        daemon = self._daemon
        outcome = self._outcome
        self._found.half_written += any(daemon.directory.rglob("*.tmp"))
        complaint = ""
        kept = disk.Kept()
        try:
            kept = disk.kept(daemon.directory)
        except ValueError as error:
            complaint = f"{daemon.name}: {error}"
        summed_entries = disk.summed_entries(daemon.directory)
        log_at = daemon.log.stat().st_size
        last_offered = self._swarm.journal.read().latest.get(self._peer, 0)
        daemon.start()
        daemon.ready()
        status = daemon.status()
        lost = [
            line
            for line in daemon.said(log_at).splitlines()
            if any(word in line for word in UNREADABLE)
        ]
        lost += disk.put_aside(daemon.directory)
        if (status["ledger_entries"] or 0) < summed_entries:
            lost.append(f"{daemon.name} has fewer than the {summed_entries} entries on its disk")
        outcome.tried(STATES, complaint or "; ".join(lost))
        outcome.tried(
            IDENTITIES,
            "" if status["peer_id"] == self._peer else f"{daemon.name} came back as another",
        )
        if status["sequence"] < last_offered:
            outcome.tried(
                NUMBERS,
                f"{daemon.name} goes on at {status['sequence']}, and others heard {last_offered}",
            )
        outcome.tried(LEARNS_ON, self._learns_on(status, kept))
        return daemon.status()

    def _learns_on(self, status: Status, kept: disk.Kept) -> str:
        """Check that training resumes. Return a description of the failure, or ''."""
        if status["steps"] < kept.steps or status["age"] < kept.age:
            was = f"{kept.steps} steps and age {kept.age} were on its disk"
            return (
                f"{self._daemon.name} goes on at {status['steps']} steps, age {status['age']}; "
                f"{was}"
            )
        try:
            self._daemon.learns_on(status["steps"])
        except SoakError as error:
            return str(error)
        self._found.learning_s.append(time.monotonic() - self._daemon.began)
        return ""
