"""Real nodes report harm to both sides, and an isolated node exports its own model.

When a trial finds a conflict depends on the nodes' relative speed, so the decisions are scripted
here. `tests/p2pnode/learning/test_outliers.py` covers them.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
from safetensors.torch import load_file

from p2pnode import Node
from p2pnode.learning.scorer import Scorer
from p2pnode.protocols.api.jobs import Figures, Measure
from p2pnode.protocols.sparse import outliers
from p2pnode.protocols.sparse.conflict import ConflictDetector, HarmFinding
from p2pnode.protocols.sparse.outliers import OutlierFilter
from p2pnode.protocols.wire.identity import author_of, peer_text
from p2pnode.status.alerts import AlertCode
from p2pnode.status.node import HarmClaim, HarmFigures
from p2pnode.status.serialization import to_json
from p2pnode.storage import checkpoints
from p2pnode.tasks.digits import digits
from p2pnode.tasks.task import Shard, Task
from tests.support.nodes_with_ledger import make as make
from tests.support.nodes_with_ledger import together
from tests.support.runs import run_directory
from tests.support.waiting import until

FIGURES = Figures(Measure.VALIDATION_LOSS, own=0.25, shared=math.inf)
SHOWN = HarmFigures(measure=Measure.VALIDATION_LOSS, own=0.25, shared=None)
LEARNED = 0.8  # One shard alone gives more than 0.9. A model of the other labels gives about 0.


def shifted_digits(shard: Shard) -> Task:
    task = digits(shard)
    inputs, labels = task.train_data  # type: ignore[misc]
    test_inputs, test_labels = task.test_data  # type: ignore[misc]
    shifted = (labels + 1) % 10
    return replace(
        task,
        train_data=(inputs, shifted),
        test_data=(test_inputs, (test_labels + 1) % 10),
    )


def shifted_accuracy(path: Path) -> float:
    task = shifted_digits(Shard(0, 1, 0, None))
    task.model.load_state_dict(load_file(path))
    inputs, labels = task.test_data  # type: ignore[misc]
    return float((task.model(inputs).argmax(1) == labels).float().mean())


@pytest.fixture
def suspects(monkeypatch: pytest.MonkeyPatch) -> dict[str, set[str]]:
    """Return a table that names, by node id, whom that node is to ignore from now on."""
    table: dict[str, set[str]] = {}

    class ScriptedDetector(ConflictDetector):
        def add_round(self, loss: float, *, steps: int, total_steps: int) -> HarmFinding | None:
            model = self._model
            this_node = author_of(model.log)
            peers = {author_of(log) for log in model.counts} - {this_node}
            wanted = table.get(peer_text(this_node), set())
            members = [peer for peer in peers if peer_text(peer) in wanted]
            if not wanted or len(members) < len(wanted) or model.exclusions:
                return None
            is_with_all = len(members) > 1
            return HarmFinding(
                exclusion=model.exclude(members), figures=FIGURES, is_with_all=is_with_all
            )

    monkeypatch.setattr(outliers, "ConflictDetector", ScriptedDetector)
    monkeypatch.setattr(OutlierFilter, "screen", lambda *_: None)
    monkeypatch.setattr(Scorer, "compare", lambda *_: None)  # No retry succeeds.
    return table


def codes_of(node: Node) -> set[AlertCode]:
    return {alert.code for alert in node.status().alerts}


@pytest.mark.long
async def test_both_sides_get_alerts_and_the_isolated_node_keeps_its_own_model(
    make: Callable[..., Node], suspects: dict[str, set[str]], tmp_path: Path
) -> None:
    alice = make("alice", digits, mode="sparse", shard_index=0)
    bob = make("bob", digits, mode="sparse", shard_index=1)
    odd = make("odd", shifted_digits, mode="sparse", shard_index=2)
    async with together(alice, bob, odd):
        await until(lambda: alice.status().ledger.authors == 3)
        suspects[odd.peer_id] = {alice.peer_id, bob.peer_id}
        await until(lambda: AlertCode.NODE_ISOLATED in codes_of(odd))
        await until(lambda: all(AlertCode.MEMBERS_ISOLATED in codes_of(n) for n in (alice, bob)))
        status = bob.status()
        assert status.isolated_members == (HarmClaim(id=odd.peer_id, name="odd", figures=SHOWN),)
        assert (status.ignored, status.ignored_by) == (None, ()), "a claim is never acted on"
        status = odd.status()
        assert status.ignored is not None
        assert status.ignored.figures == SHOWN
        json.dumps(to_json(status), allow_nan=False)

        suspects[alice.peer_id] = {odd.peer_id}
        await until(lambda: AlertCode.MEMBERS_IGNORED in codes_of(alice))
        await until(lambda: AlertCode.IGNORED_BY_MEMBERS in codes_of(odd))
        assert odd.status().ignored_by == (
            HarmClaim(id=alice.peer_id, name="alice", figures=SHOWN),
        )

        # Bob evaluates the sum of all updates, which is of no use for the shifted labels.
        await until(lambda: all((node.status().test_metric or 0) > LEARNED for node in (bob, odd)))
        await odd.export(tmp_path / "running.safetensors")
    checkpoints.export(run_directory(tmp_path / "odd"), tmp_path / "stopped.safetensors")
    assert shifted_accuracy(tmp_path / "running.safetensors") > LEARNED / 2
    assert shifted_accuracy(tmp_path / "stopped.safetensors") > LEARNED / 2
