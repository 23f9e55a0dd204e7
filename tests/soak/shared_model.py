"""Measures the traffic of a shared model while daemons are killed and partitioned.

Traffic is counted at each daemon's network device, including TCP and IP headers and processes that
were killed. The daemons are those of `tests.soak.apart`, in `sparse` mode.
"""

from __future__ import annotations

import signal
import time
from functools import partial
from pathlib import Path
from typing import Any

from p2pnode.monitoring.client import ask
from tests.soak import daemon as soak
from tests.soak.apart import SIDES, Villagers, villagers
from tests.soak.counts import Outcome
from tests.soak.daemon import SoakError, Status
from tests.soak.swarm import troubles

KILLED = (0, 2)  # one in each half
ONE_END = "ends with one model"
LEARNING: dict[str, Any] = {
    "mode": "sparse",
    "cycle_s": 0.5,
    "shard_count": len(SIDES),
    "checkpoint_every_s": 600.0,
    "evaluate_every_s": 100.0,
}


def shared_model(directory: Path, outcome: Outcome, task: str, seconds: float) -> None:
    """Train on `task`. Kills, a partition and its healing follow a quarter of the time apart."""
    with villagers(directory, **LEARNING, task=task) as made:
        began = time.monotonic()
        for number, event in enumerate(
            (partial(_kill, made), made.village.cut, made.village.fix), 1
        ):
            _wait_until(began + number * seconds / 4)
            event()
        _wait_until(began + seconds)
        try:
            ending = one_end(made, tested=True)
            wrong = [
                f"{member.name}: {trouble}"
                for member in made.daemons
                for trouble in troubles(member.said())
            ]
            outcome.tried(ONE_END, "; ".join(wrong))
        except SoakError as error:
            ending = made.daemons[0].status()
            outcome.tried(ONE_END, str(error))
        outcome.figures |= {
            key: ending[key]
            for key in ("ledger_entries", "test_loss", "test_accuracy", "state_digest")
        }
        outcome.figures["own_entries"] = [
            member.status()["ledger"]["own_steps"] for member in made.daemons
        ]
        outcome.figures["mb_sent_and_received"] = [
            _moved_mb(made, number) for number in range(len(SIDES))
        ]


def one_end(made: Villagers, *, tested: bool = False) -> Status:
    """Pause all daemons, wait until their ledgers and models agree, and return the final status.

    With `tested`, also wait until that model has been evaluated. Raises SoakError.
    """
    for member in made.daemons:
        ask(member.directory, {"do": "pause"})
    first, *others = made.daemons

    def agrees(status: Status) -> bool:
        ours = first.status()
        ready = all(
            each["ledger"]["settled"] and (each["evaluated"] or not tested)
            for each in (status, ours)
        )
        return ready and all(status[key] == ours[key] for key in ("ledger_digest", "state_digest"))

    return [member.until(agrees, "the ledger and the model of the first") for member in others][-1]


def _kill(made: Villagers) -> None:
    """Kill two daemons and restart them."""
    for number in KILLED:
        member = made.daemons[number]
        member.signal(signal.SIGKILL)
        member.wait(soak.UNTIL_S_MAX, "SIGKILL")
        member.settings.pop("join", None)  # a member reconnects from its saved peers
        member.start()
    for number in KILLED:
        made.daemons[number].ready()


def _wait_until(at: float) -> None:
    time.sleep(max(0.0, at - time.monotonic()))


def _moved_mb(made: Villagers, number: int) -> tuple[float, float]:
    """Return the megabytes that a namespace's network device has sent and received."""
    directory = Path("/proc") / str(made.village.homes[number].pid) / "net" / "dev"
    (row,) = (
        line.split()
        for line in directory.read_text().splitlines()
        if line.lstrip().startswith("out:")
    )
    return round(int(row[9]) / 1e6, 2), round(int(row[1]) / 1e6, 2)
