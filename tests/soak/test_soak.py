"""The short form of the soak tests. `python -m tests.soak` is the long form.

Three real daemons run behind faulty proxies and are paused, killed and terminated. The tests share
this swarm, run in file order, and each leaves it training. Another daemon runs on a full disk. Four
more are partitioned; that test mostly waits, so it runs in the background.
"""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.soak import full_disk
from tests.soak.apart import apart
from tests.soak.counts import Outcome
from tests.soak.faulty import behind_proxies, faulty
from tests.soak.kills import kills
from tests.soak.pauses import pauses
from tests.soak.swarm import Swarm
from tests.soak.swarm import swarm as start_swarm
from tests.soak.terms import terms
from tests.soak.trainer_deaths import trainer_deaths
from tests.support import nat_lab
from tests.support.processes import PLAIN
from tests.support.proxy import Proxy

VICTIMS = 2  # and the observer
KILLS = 3
SPARSE_KILLS = 4
TERMS = 3
FAULTY_S = 5.0
# Training itself is covered by tests/p2pnode/tasks/runner/test_crashes.py.
CHEAP = {"trainer": PLAIN, "cycle_s": 0.25}
PAUSES_S = [2.0, 2.0]

WHY_NO_NAMESPACES = nat_lab.why_not()
WHY_NO_TMPFS = full_disk.why_not()
# For a busy machine. Normally the whole file takes 40 s.
pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def divided(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Future[Outcome]]:
    """Run the partition scenario in the background."""
    with ThreadPoolExecutor(1) as pool:
        yield pool.submit(apart, tmp_path_factory.mktemp("village"), Outcome("namespaces"), **CHEAP)


@pytest.fixture(scope="module")
def behind(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Swarm, list[Proxy]]]:
    with behind_proxies(tmp_path_factory.mktemp("swarm"), VICTIMS, **CHEAP) as made:
        yield made


@pytest.fixture
def swarm(behind: tuple[Swarm, list[Proxy]]) -> Iterator[Swarm]:
    """The shared swarm. Its logs and error counters are checked at the end."""
    yield behind[0]
    assert not [*behind[0].errors(), *behind[0].wrong()]


@pytest.mark.skipif(bool(WHY_NO_NAMESPACES), reason=WHY_NO_NAMESPACES)
def test_partition_scenario_starts(divided: Future[Outcome]) -> None:
    """Start it early. `test_partitioned_swarm_reconnects_and_merges` waits for the result."""
    assert not divided.cancelled()


def test_link_faults_leak_no_resources(
    behind: tuple[Swarm, list[Proxy]],
) -> None:
    faulty(*behind, FAULTY_S, Outcome("proxy")).judge()


def test_paused_daemon_rejoins_without_blocking_others(swarm: Swarm) -> None:
    pauses(swarm, PAUSES_S, Outcome("pauses")).judge()


def test_killed_training_process_is_replaced(swarm: Swarm) -> None:
    trainer_deaths(swarm, 1, Outcome("trainer")).judge()


def test_daemon_resumes_without_loss_after_sigkill(swarm: Swarm) -> None:
    kills(swarm, KILLS, Outcome("kills")).judge()


def test_sparse_daemons_end_with_one_model_after_sigkill(tmp_path: Path) -> None:
    with start_swarm(tmp_path, VICTIMS, mode="sparse") as sparse:
        kills(sparse, SPARSE_KILLS, Outcome("kills")).judge()
        assert not [*sparse.errors(), *sparse.wrong()]


def test_daemon_exits_promptly_and_cleanly_on_sigterm(swarm: Swarm) -> None:
    terms(swarm, TERMS, Outcome("terms")).judge()


@pytest.mark.skipif(bool(WHY_NO_TMPFS), reason=WHY_NO_TMPFS)
def test_daemon_reports_and_recovers_from_full_disk(tmp_path: Path) -> None:
    full_disk.full_disk(tmp_path, 1, Outcome("disk"), **CHEAP).judge()


@pytest.mark.skipif(bool(WHY_NO_NAMESPACES), reason=WHY_NO_NAMESPACES)
def test_partitioned_swarm_reconnects_and_merges(
    divided: Future[Outcome],
) -> None:
    divided.result().judge()
