"""Training loops that are interrupted, run again or killed, and what they report on stderr."""

from __future__ import annotations

import logging
import math
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from types import FrameType
from typing import Any

import pytest
import torch
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

import p2pnode
from p2pnode.loop.host.model import LoopModel
from p2pnode.notices import notify
from p2pnode.protocols.encoding.tensors import parameters_of
from p2pnode.storage.lock import lock_holder
from tests.p2pnode.loop.test_swarm import ALONE, network, trained
from tests.support.processes import environment
from tests.support.sparse_loop import dense_changes
from tests.support.waiting import wait_for

KILLED = f"""
import os, sys, torch, p2pnode
model = torch.nn.Linear(4, 2)
swarm = p2pnode.join(model, steps=float("inf"), data_dir=sys.argv[1], config={ALONE})
while swarm.status().steps < 50:
    for _ in range(50):
        swarm.step(1.0)
os.kill(os.getpid(), 9)
"""


@contextmanager
def ctrl_c_at_call(number: int) -> Iterator[None]:
    """Press Ctrl-C when this thread makes its `number`th call in our code."""
    calls = count(1)

    def look(frame: FrameType, event: str, argument: object) -> None:
        if (
            event == "c_call"
            and frame.f_globals["__name__"].startswith("p2pnode.loop")
            and next(calls) == number
        ):
            signal.raise_signal(signal.SIGINT)

    sys.setprofile(look)
    try:
        yield
    finally:
        sys.setprofile(None)


@pytest.mark.parametrize("level", [None, logging.INFO, logging.ERROR])
def test_notice_appears_once_on_stderr_with_any_logging_setup(
    level: int | None,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(level or logging.WARNING, "p2pnode")
    monkeypatch.setattr(
        logging.root, "handlers", [] if level is None else [logging.StreamHandler()]
    )
    notify("something changed")
    assert capsys.readouterr().err == "p2pnode: something changed\n"


def test_ctrl_c_waits_for_the_end_of_a_change() -> None:
    model = nn.Linear(2, 1)
    loop = LoopModel(model, frozenset({"weight", "bias"}))
    before = loop.parameters.copy()

    def interrupted() -> None:
        signal.raise_signal(signal.SIGINT)
        loop.add_changes(
            dense_changes({name: torch.ones_like(value) for name, value in before.items()})
        )

    with pytest.raises(KeyboardInterrupt):
        loop.exchange(interrupted)
    assert torch.equal(model.bias, before["bias"] + 1)
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler


@pytest.mark.long
def test_resumes_after_ctrl_c_and_a_second_join(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    model = network()
    first = p2pnode.join(model, steps=math.inf, data_dir=tmp_path / "n", config=ALONE)
    assert "in place of yours" not in capsys.readouterr().err, "nothing has changed"
    for calls in range(1, 200, 5):
        with pytest.raises(KeyboardInterrupt), ctrl_c_at_call(calls):
            trained(model, first, 1000)
    steps = first.steps
    wait_for(
        lambda: trained(model, first, 20) or first.status().steps > steps,
        "a round after the interrupts",
    )  # type: ignore[func-returns-value]
    reached = nn.utils.parameters_to_vector(model.parameters())
    second = p2pnode.join(model, steps=math.inf, data_dir=tmp_path / "n", config=ALONE)
    assert (second.run.id, second.steps) == (first.run.id, first.steps)
    assert torch.equal(nn.utils.parameters_to_vector(model.parameters()), reached)
    [line] = (line for line in capsys.readouterr().err.splitlines() if "resumed" in line)
    assert f"at step {first.steps:,}" in line

    fresh = network()  # The cell that builds the model is run again too.
    with p2pnode.join(fresh, steps=math.inf, data_dir=tmp_path / "n", config=ALONE) as third:
        assert second.run.is_finished
        assert third.steps == 0
        assert all(map(torch.equal, fresh.parameters(), network().parameters()))
    assert third.close().reason is p2pnode.OutcomeReason.ALONE
    assert capsys.readouterr().err.endswith(f"p2pnode: {third.outcome}\n")
    assert "ERROR" not in (tmp_path / "n" / "node.log").read_text()


@pytest.mark.long
def test_a_loop_that_has_lost_its_node_fails_and_keeps_its_weights(tmp_path: Path) -> None:
    ours = network()
    bob_model = network()
    with (
        p2pnode.join(bob_model, steps=math.inf, data_dir=tmp_path / "bob", config=ALONE) as bob,
        p2pnode.join(
            ours, steps=math.inf, invitation=bob.invite(), data_dir=tmp_path / "us", config=ALONE
        ) as us,
    ):

        def is_local() -> bool:
            trained(bob_model, bob, 10)
            trained(ours, us, 10)
            local = nn.utils.parameters_to_vector(ours.parameters())
            with us.shared():
                return torch.equal(nn.utils.parameters_to_vector(ours.parameters()), local)

        wait_for(lambda: not is_local() and us.status().contributors, "a merge")
        os.kill(us.status().pid, signal.SIGKILL)
        with pytest.raises(p2pnode.NotRunning):
            wait_for(is_local, "the end of the node")
        final = nn.utils.parameters_to_vector(ours.parameters())
        with pytest.raises(p2pnode.P2PNodeError) as raised:
            us.close()
        assert raised.value.code is p2pnode.ErrorCode.NO_FINAL_MODEL
        assert us.close().reason is p2pnode.OutcomeReason.INTERRUPTED
        assert torch.equal(nn.utils.parameters_to_vector(ours.parameters()), final)
        assert not us.run.is_finished


@pytest.mark.long
def test_node_exits_cleanly_when_the_loop_is_killed(tmp_path: Path) -> None:
    assert (
        subprocess.run(
            [sys.executable, "-c", KILLED, tmp_path / "n"], env=environment(), check=False
        ).returncode
        == -9
    )
    wait_for(lambda: not lock_holder(tmp_path / "n"), "the node's end")
    log = (tmp_path / "n" / "node.log").read_text()
    assert "the training loop has ended" in log
    assert "ERROR" not in log


class SavesCopies(nn.Linear):
    def state_dict(self, *_: Any, **__: Any) -> Any:
        return {"weight": self.weight.detach().clone()}


@pytest.mark.parametrize(
    "layer",
    [SavesCopies(2, 2), checkpoint_wrapper(nn.Linear(2, 2))],
    ids=["copies", "checkpointing"],
)
def test_merges_reach_all_parameters_whatever_state_dict_returns(layer: nn.Module) -> None:
    for model in (layer, nn.Sequential(layer)):
        loop = LoopModel(model, frozenset(parameters_of(model)))
        loop.add_changes(
            dense_changes({name: -value for name, value in loop.parameters.copy().items()})
        )
        assert not any(value.any() for value in model.parameters())
        for value in model.parameters():
            nn.init.ones_(value)


class FailingHandler(logging.Handler):
    """Fails outside of the main thread, where the script cannot see the exception."""

    failures = 0

    def emit(self, record: logging.LogRecord) -> None:
        if threading.current_thread() is not threading.main_thread():
            self.failures += 1
            raise ConnectionError("the log server is down")


@pytest.mark.long
def test_a_failing_log_handler_does_not_cost_the_checkpoint(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    handler = FailingHandler()
    caplog.set_level(logging.INFO, "p2pnode")
    monkeypatch.setattr(logging.getLogger("p2pnode"), "handlers", [handler])
    options: dict[str, Any] = {"data_dir": tmp_path / "ann", "config": ALONE}
    with (
        p2pnode.join(network(), steps=math.inf, **options) as ann,
        p2pnode.join(
            network(),
            steps=math.inf,
            invitation=ann.invite(),
            data_dir=tmp_path / "bob",
            config=ALONE,
        ) as bob,
    ):

        def has_failed_for_both() -> bool:
            for member in (ann, bob):
                trained(member.model, member, 20)
            return handler.failures >= 2 and all(each.status().merges for each in (ann, bob))

        wait_for(has_failed_for_both, "the notices of the first updates")
        trained(ann.model, ann, 20)
        ann.suspend()
    with p2pnode.join(network(), steps=math.inf, **options) as again:
        assert again.steps == ann.steps
