"""`size` counts rounds correctly."""

from types import SimpleNamespace
from typing import Any

import pytest

from benchmarks import size
from p2pnode.ipc.calls import Publish
from p2pnode.loop.link.node_process import NodeProcess
from p2pnode.loop.sessions.server import LoopServer
from p2pnode.protocols.api.jobs import StepsTaken, Terms


def test_round_counts_once_it_is_complete_and_has_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    parts = [(b"a", True), (b"b", True), (b"", False), (b"", False), (b"c", False), (b"d", True)]
    results = (StepsTaken(0, codes, 1.0, is_partial=is_partial) for codes, is_partial in parts)
    monkeypatch.setattr(LoopServer, "answer", LoopServer.answer)  # The log replaces both.
    monkeypatch.setattr(NodeProcess, "publish", lambda *_: None)
    swarm: Any = SimpleNamespace(steps=0)
    log = size.RequestLog(swarm)
    for step in range(len(parts)):
        swarm.steps = step
        NodeProcess.publish(swarm, Publish(Terms(0, 1), next(results)))
    assert log.round_steps == [2, 4]
