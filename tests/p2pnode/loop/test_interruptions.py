"""Training loops that are interrupted, run again or killed, and what they report on stderr."""

import logging
import math
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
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
from tests.support.sites import Captured, Site, network, real_nodes, train_until, weights_of
from tests.support.sparse_loop import dense_changes
from tests.support.waiting import wait_for
from tests.virtual.inline import InlineLab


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
    capsys: Captured,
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


@real_nodes
@pytest.mark.long
def test_resumes_after_ctrl_c_and_a_second_join(ann: Site, capsys: Captured) -> None:
    model = network()
    first = ann.join(math.inf, model)
    for calls in range(1, 200, 5):
        with pytest.raises(KeyboardInterrupt), ctrl_c_at_call(calls):
            ann.train(1000, step_s=0)
    steps = first.steps
    train_until([ann], lambda: first.status().steps > steps, "a round after the interrupts")
    reached = weights_of(model)
    second = ann.join(math.inf, model)
    assert (second.run.id, second.steps) == (first.run.id, first.steps)
    assert torch.equal(weights_of(model), reached)
    [line] = (line for line in capsys.readouterr().err.splitlines() if "resumed" in line)
    assert f"at step {first.steps:,}" in line

    fresh = network()  # The cell that builds the model is run again too.
    with ann.join(math.inf, fresh) as third:
        assert (third.run.id, third.steps) == (first.run.id, first.steps)
        assert "warning: this new model continues" in capsys.readouterr().err
    assert third.close().reason is p2pnode.OutcomeReason.ALONE
    assert capsys.readouterr().err.endswith(f"p2pnode: {third.outcome}\n")
    assert "ERROR" not in (ann.directory / "node.log").read_text()


@pytest.mark.long
def test_a_loop_that_has_lost_its_node_fails_and_keeps_its_weights(
    ann: Site, bob: Site, lab: InlineLab
) -> None:
    def is_local() -> bool:
        ann.train(10)
        bob.train(10)
        local = bob.weights
        with swarm.shared():
            return torch.equal(bob.weights, local)

    with ann.join(math.inf), bob.join(math.inf) as swarm:
        wait_for(lambda: not is_local() and swarm.status().contributors, "a merge")
        lab.crash(bob.directory)
        with pytest.raises(p2pnode.NotRunning):
            wait_for(is_local, "the end of the node")
        final = bob.weights
        with pytest.raises(p2pnode.P2PNodeError) as raised:
            swarm.close()
        assert raised.value.code is p2pnode.ErrorCode.NO_FINAL_MODEL
        assert swarm.close().reason is p2pnode.OutcomeReason.INTERRUPTED
        assert torch.equal(bob.weights, final)
        assert not swarm.run.is_finished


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
    ann: Site, bob: Site, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    handler = FailingHandler()
    caplog.set_level(logging.INFO, "p2pnode")
    monkeypatch.setattr(logging.getLogger("p2pnode"), "handlers", [handler])

    def has_failed_for_both() -> bool:
        return handler.failures >= 2 and all(each.swarm.status().merges for each in (ann, bob))

    with ann.join(math.inf) as first, bob.join(math.inf):
        train_until((ann, bob), has_failed_for_both, "the notices of the first updates")
        ann.train(20)
        first.suspend()
    assert ann.join(math.inf).steps == first.steps
