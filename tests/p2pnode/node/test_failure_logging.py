"""Failures reach the log even if the periodic check of the alerts can't show them."""

import asyncio
import logging
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

import p2pnode.node.node as node_module
from p2pnode import Node
from p2pnode.node.driver import CoreDriver
from p2pnode.node.jobs.progress import FailureKind, TrainingProgress
from p2pnode.protocols.api.effects import Report, ReportKind
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.status.alerts import AlertCode
from p2pnode.status.node import NodeStatus
from tests.support.nodes import make as make
from tests.support.nodes import network as network
from tests.support.waiting import until

pytestmark = pytest.mark.usefixtures("log_warnings")


@pytest.fixture
def log_warnings(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.WARNING, "p2pnode")


def write_to_full_disk() -> None:
    raise OSError("no space left")


@pytest.mark.realtime
async def test_logs_a_write_that_fails_just_before_the_stop(
    make: Callable[..., Node], caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node_module, "ALERT_CHECK_INTERVAL_S", 86_400.0)
    async with make("a") as node:
        disk = node._running.disk
        node._driver.spawn(disk.retry_until_written(write_to_full_disk))
        await until(lambda: disk.failure is not None)
    [line] = (line for line in caplog.messages if "no space left" in line)
    assert AlertCode.STORAGE_FAILING in line


@pytest.mark.realtime
async def test_keeps_logging_alerts_after_an_internal_error(
    make: Callable[..., Node], caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node_module, "ALERT_CHECK_INTERVAL_S", 0.01)
    attempts = asyncio.Queue[None]()

    def fail(*args: object, **kwargs: object) -> NodeStatus:
        attempts.put_nowait(None)
        raise ValueError("a bug in the status")

    async with make("a"):
        with monkeypatch.context() as broken:
            broken.setattr(node_module, "collect_status", fail)
            await until(lambda: attempts.qsize() >= 3)
        await until(lambda: AlertCode.INTERNAL_ERRORS in caplog.text)
    assert sum(record.exc_info is not None for record in caplog.records) == 1


def test_logs_a_training_failure_that_an_earlier_one_hides(
    caplog: pytest.LogCaptureFixture,
) -> None:
    ready: Any = SimpleNamespace(is_private=False, steps=0, digest=b"", size=0, previous_run="")
    unused: Any = None
    progress = TrainingProgress(ready, unused, run_id=b"")
    for _ in range(2):
        progress.set_failure(FailureKind.DIVERGENCE, "training diverges")
        progress.set_failure(FailureKind.TRAINED_MODEL_WRITE, "no space left")
    [line] = caplog.messages
    assert "no space left" in line


def test_logs_a_peers_new_reason_for_refusing(caplog: pytest.LogCaptureFixture) -> None:
    parts: Any = SimpleNamespace(history=SimpleNamespace(on_report=lambda report: None))
    peer = PeerId(bytes(32))
    driver = CoreDriver()
    for kind, text in (
        (ReportKind.REFUSED, "another schema"),
        (ReportKind.REFUSED, "another schema"),
        (ReportKind.BANNED, "banned"),
        (ReportKind.REFUSED, "another schema"),
    ):
        driver.carry_out(parts, Report(kind, peer, text))
    [line] = caplog.messages
    assert "banned" in line
