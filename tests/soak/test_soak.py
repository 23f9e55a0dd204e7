"""A swarm of real daemons recovers from faulty links, pauses, kills and stops.

Each daemon announces a proxy's address, so every connection passes through the proxy of the daemon
that was dialed. The tests of one mode share a swarm, and each leaves it training.
"""

import os
import re
import signal
import socket
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from itertools import cycle
from random import Random
from statistics import median_high

import pytest

from p2pnode.ipc.watchdog import UNMEASURED_TIMEOUT_S
from tests.soak import DURATION_S, IS_LONG_FORM, SEED, TIMEOUT_S, TRIALS, disk, procfs
from tests.soak.swarm import Member, Swarm, start_swarm
from tests.soak.watch import ANY_CHANGE, CLOSE_WRITE, CREATE, DELETE, MODIFY, MOVED_TO, Watch
from tests.support.processes import alive, descendants
from tests.support.proxy import Fault, Proxy, plan
from tests.support.waiting import COME_S, wait_for

pytestmark = [pytest.mark.quality, pytest.mark.timeout(TIMEOUT_S)]

MEMBERS = 5 if IS_LONG_FORM else 3
MODES = ["models", "sparse"] if IS_LONG_FORM else ["models"]
PAUSES_S = (1, 2, 5, 10, 20, 30, 45, 60) if IS_LONG_FORM else (2, 2)
STARTUP_S = 3.0  # The latest signal that is meant to hit a start.
STOP_S_MAX = 5.0
EXTRA_FILES_MAX = 4  # A link that is being renewed, or a control request.
EXTRA_THREADS_MAX = 2  # A pool adds a thread when two of its jobs first overlap, and keeps it.
MIB = 1 << 20
WRITES = (
    (CREATE, ".tmp"),
    (MODIFY, ".tmp"),
    (CLOSE_WRITE, ".tmp"),
    (MOVED_TO, ".safetensors"),  # A checkpoint is complete, but not yet committed.
    (MODIFY, "-wal"),
    (DELETE, ".safetensors"),
)
PHASES = ("start", "checkpoint", "join", "transfer", "work")
HANG = "was unresponsive for"
LOST_AT_START = re.compile("unreadable|quarantined|are lost")
LOST_AT_STOP = re.compile("can't save its model|last checkpoint failed|could not be saved in time")

long_form_only = pytest.mark.skipif(not IS_LONG_FORM, reason="SOAK_TRIALS is not set")


def in_modes(*modes: str) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("swarm", modes, indirect=True)


@pytest.fixture(scope="module")
def proxies() -> Iterator[list[Proxy]]:
    with ExitStack() as stack:
        yield [stack.enter_context(closing(Proxy())) for _ in range(MEMBERS)]


@pytest.fixture(scope="module")
def swarm(
    request: pytest.FixtureRequest, proxies: list[Proxy], tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Swarm]:
    settings = []
    for proxy in proxies:
        with socket.create_server(("127.0.0.1", 0)) as unused:
            proxy.target = unused.getsockname()[1]
        listen = f"/ip4/127.0.0.1/tcp/{proxy.target}"
        settings.append({"listen": listen, "announce": f"/ip4/127.0.0.1/tcp/{proxy.port}"})
    with start_swarm(tmp_path_factory.mktemp(request.param), request.param, settings) as started:
        yield started


def check_recovery(swarm: Swarm) -> None:
    swarm.wait_for_links()
    swarm.wait_for_learning()
    if swarm.members[0].settings["mode"] == "sparse":
        swarm.settle()
    else:
        assert swarm.journal.offers()
    swarm.check_logs()


def run_trials(swarm: Swarm, trial: Callable[[Member, int, Random], None]) -> None:
    """Spread the numbered trials over all members but the observer, one per CPU at a time."""
    victims = swarm.members[1:]

    def run_share(index: int) -> None:
        for number in range(index, TRIALS, len(victims)):
            trial(victims[index], number, Random(f"{SEED} {number}"))

    with ThreadPoolExecutor(os.cpu_count()) as pool:
        list(pool.map(run_share, range(len(victims))))
    check_recovery(swarm)


def watch_files(member: Member) -> Watch:
    return Watch(member.directory / name for name in (".", disk.RUN, disk.CHECKPOINTS, disk.BLOBS))


@in_modes(*MODES)
def test_link_faults_leak_no_resources(swarm: Swarm, proxies: list[Proxy]) -> None:
    swarm.wait_for_learning()
    baselines = {member: procfs.usage(member.process.pid) for member in swarm.members}
    changes: list[tuple[float, int, Fault]] = []
    for at, index, fault in plan(SEED, DURATION_S, len(proxies)):
        # A new fault cancels the scheduled end of the proxy's previous fault.
        changes = [change for change in changes if change[0] <= at or change[1] != index]
        changes += [(at, index, fault), (at + fault.seconds, index, Fault())]
    began = time.monotonic()
    for at, index, fault in sorted(changes, key=lambda change: change[0]):
        time.sleep(max(0.0, began + at - time.monotonic()))
        proxies[index].apply(fault)
    check_recovery(swarm)

    def is_at_baseline(member: Member) -> bool:
        usage = procfs.usage(member.process.pid)
        baseline = baselines[member]
        return (
            usage.files <= baseline.files + EXTRA_FILES_MAX
            and usage.threads <= baseline.threads + 1
            and usage.memory <= baseline.memory + 48 * MIB  # For the allocator and for caches.
        )

    # Closed links linger for several timeouts of 10 s.
    wait_for(lambda: all(map(is_at_baseline, swarm.members)), "the former usage")


@in_modes("models")  # Only whole models become stale.
def test_paused_daemon_rejoins_without_blocking_others(swarm: Swarm) -> None:
    for pause_s, member in zip(PAUSES_S, cycle(swarm.members)):
        member.process.send_signal(signal.SIGSTOP)
        try:
            last_offered = max(swarm.journal.sequences(member.peer_id), default=0)
            end = time.monotonic() + pause_s
            while time.monotonic() < end:
                for other in set(swarm.members) - {member}:
                    other.wait_for_more("steps")
        finally:
            member.process.send_signal(signal.SIGCONT)
        resumed = time.monotonic()
        swarm.wait_for_links()
        check_recovery(swarm)
        offered = swarm.journal.sequences(member.peer_id, since=resumed)
        assert all(sequence > last_offered for sequence in offered)
        swarm.journal.check_merges()


@in_modes(*MODES)
@pytest.mark.parametrize(
    "fault",
    [
        pytest.param(signal.SIGKILL, id="killed"),
        pytest.param(signal.SIGSTOP, id="frozen", marks=long_form_only),
    ],
)
def test_trainer_is_replaced(swarm: Swarm, fault: signal.Signals) -> None:
    def trial(member: Member, number: int, rng: Random) -> None:
        links = member.links()
        trainer = member.status()["trainer"]
        time.sleep(rng.uniform(0, 0.5))
        hangs = member.log.read_text().count(HANG)
        os.kill(trainer["pid"], fault)
        # A freeze during a write to the disk gets the longest timeout.
        member.until(
            lambda status: status["trainer"]["restarts"] > trainer["restarts"],
            UNMEASURED_TIMEOUT_S + COME_S,
        )
        member.wait_for_more("steps")
        has_timed_out = member.log.read_text().count(HANG) > hangs
        assert has_timed_out == (fault is signal.SIGSTOP)
        assert member.links() >= links

    swarm.wait_for_learning()  # The first request of each kind gets that timeout too.
    run_trials(swarm, trial)


def kill(member: Member, rng: Random, *, is_aimed: bool) -> None:
    """Kill a daemon during a write or at a random time, and mostly its training process first."""
    trainer = member.status()["trainer"]["pid"]
    with watch_files(member) as watch, procfs.high_priority():
        if is_aimed:
            watch.until(*rng.choice(WRITES), timeout_s=20)
            end = time.perf_counter() + rng.choice((0, 0, rng.uniform(0, 0.005)))
            while time.perf_counter() < end:  # `sleep` is too imprecise.
                pass
        else:
            time.sleep(rng.random())
        if rng.random() < 2 / 3:
            os.kill(trainer, signal.SIGKILL)
        member.end(signal.SIGKILL)
    wait_for(lambda: not alive(trainer), "the end of the training process")


@in_modes("models", "sparse")
def test_daemon_resumes_without_loss_after_sigkill(swarm: Swarm) -> None:
    def trial(member: Member, number: int, rng: Random) -> None:
        sequence = member.status()["sequence"]
        kill(member, rng, is_aimed=number % 2 == 0)
        if rng.random() < 0.1:
            member.start()
            time.sleep(rng.uniform(0.1, STARTUP_S))
            member.end(signal.SIGKILL)
        kept = disk.kept(member.directory)
        summed_entries = disk.summed_entries(member.directory)
        last_offered = max(swarm.journal.sequences(member.peer_id), default=0)

        member.start()
        member.wait_ready()

        status = member.status()
        assert not LOST_AT_START.search(member.log.read_text())
        assert not disk.put_aside(member.directory)
        assert status["peer_id"] == member.peer_id
        assert status["sequence"] >= last_offered
        assert status["sequence"] > sequence or status["mode"] == "sparse"
        assert status["steps"] >= kept.steps
        assert status["age"] >= kept.age
        assert (status["ledger_entries"] or 0) >= summed_entries
        member.wait_for_more("steps")

    run_trials(swarm, trial)


def is_listening(member: Member) -> bool:
    return procfs.is_listening(int(member.settings["listen"].rpartition("/")[2]))


def start_and_reach(member: Member, phase: str, rng: Random) -> None:
    with watch_files(member) as watch:
        member.start()
        # Before its first file, a process has no signal handler and nothing to clean up.
        assert watch.until(ANY_CHANGE, "lock", timeout_s=COME_S)
        if phase == "start":
            time.sleep(rng.uniform(0, STARTUP_S))
        elif phase == "join":
            wait_for(lambda: is_listening(member), "the listener")
            time.sleep(rng.uniform(0, 0.5))
        elif phase == "work":
            member.wait_ready()
            time.sleep(rng.random())
        else:
            member.wait_ready()
            watch.until(CREATE, ".tmp" if phase == "checkpoint" else ".part", timeout_s=10)
            time.sleep(rng.choice((0, rng.uniform(0, 0.02))))


def check_clean_stop(member: Member) -> None:
    pids = [member.process.pid, *descendants(member.process.pid)]
    idle_s = member.end()
    assert member.process.returncode == 0, member.log.read_text()
    assert idle_s <= STOP_S_MAX
    assert not disk.left_over(member.directory)
    assert not is_listening(member)
    assert not LOST_AT_STOP.search(member.log.read_text())
    pids += procfs.trainers_of(member.process.pid)
    wait_for(lambda: not any(map(alive, pids)), "the end of all children")


@in_modes(*MODES)
def test_daemon_exits_promptly_and_cleanly_on_sigterm(swarm: Swarm) -> None:
    def trial(member: Member, number: int, rng: Random) -> None:
        if member.process.returncode is not None:  # Its first signal hits the running process.
            start_and_reach(member, PHASES[number % len(PHASES)], rng)
        check_clean_stop(member)
        is_last_of_member = number + MEMBERS - 1 >= TRIALS
        if is_last_of_member:
            member.start()
            member.wait_ready()

    run_trials(swarm, trial)


@long_form_only
@in_modes("sparse")
def test_resource_usage_stays_level(swarm: Swarm) -> None:
    """The observer is left out, because its ledger takes hours to reach its limit."""
    time.sleep(DURATION_S / 3)  # Warm-up.
    measured_s = DURATION_S * 2 / 3
    statuses = [member.status() for member in swarm.members[1:]]
    pids = [pid for status in statuses for pid in (status["pid"], status["trainer"]["pid"])]
    samples = []
    for _ in range(90):
        samples.append([procfs.usage(pid) for pid in pids])
        time.sleep(measured_s / 90)

    growth_max = max(8, measured_s / 3600) * MIB  # The allocator's noise, or 1 MiB per hour.
    for usages in zip(*samples, strict=True):
        first = usages[:30]
        last = usages[-30:]
        assert min(use.files for use in last) <= min(use.files for use in first) + EXTRA_FILES_MAX
        threads_max = min(use.threads for use in first) + EXTRA_THREADS_MAX
        assert min(use.threads for use in last) <= threads_max
        memory = median_high(use.memory for use in first)
        assert median_high(use.memory for use in last) <= memory + growth_max
    swarm.check_logs()
