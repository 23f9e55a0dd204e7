"""Partitioned daemons in `sparse` mode converge to one ledger and one model after healing.

The four daemons run in separate network namespaces (`tests.soak.apart`).
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.soak.apart import SIDES, Villagers, villagers
from tests.soak.daemon import Status
from tests.soak.shared_model import one_end
from tests.soak.swarm import troubles
from tests.support import nat_lab

WHY_NO_NAMESPACES = nat_lab.why_not()
SPARSE: dict[str, Any] = {"mode": "sparse", "cycle_s": 0.25}
NEW = 3  # entries that each daemon publishes meanwhile

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(600),
    pytest.mark.skipif(bool(WHY_NO_NAMESPACES), reason=WHY_NO_NAMESPACES),
]


def own_entries(made: Villagers) -> list[int]:
    """Return the number of entries that each daemon has published."""
    return [member.status()["ledger"]["own_steps"] for member in made.daemons]


def all_publish(made: Villagers) -> None:
    """Wait until each daemon has published `NEW` more entries."""
    for member, before in zip(made.daemons, own_entries(made), strict=True):

        def enough(status: Status, count: int = before + NEW) -> bool:
            return bool(status["ledger"]["own_steps"] >= count)

        member.until(enough, f"{NEW} more entries")


def test_sparse_halves_converge_after_partition(tmp_path: Path) -> None:
    with villagers(tmp_path, **SPARSE) as made:
        all_publish(made)
        made.cut()
        all_publish(made)
        halves = {
            SIDES[number]: member.status()["ledger_entries"]
            for number, member in enumerate(made.daemons)
        }
        assert max(halves.values()) < sum(own_entries(made)), (
            "nobody has heard of all entries: the halves are apart"
        )
        made.fix()
        ending = one_end(made)
        assert ending["ledger_entries"] == sum(own_entries(made))
        assert ending["ledger_entries"] >= min(halves.values()), "one half's history has survived"
        assert ending["ledger"]["authors"] == len(SIDES)
        assert not [
            f"{member.name}: {trouble}"
            for member in made.daemons
            for trouble in troubles(member.said())
        ]
