"""A loop exchanges updates on its own thread, and its node never waits for a step."""

import math
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

import p2pnode
from p2pnode.ipc.calls import Publish
from p2pnode.ipc.messages import WriteCheckpoint
from p2pnode.learning.privacy.budget import Budget
from p2pnode.learning.privacy.loop_budget import StepCounter
from p2pnode.learning.sparse.round import LocalRounds
from p2pnode.loop.link.exchange import INBOX_UPDATES_MAX
from p2pnode.loop.link.node_process import NodeProcess
from p2pnode.loop.sessions.server import LoopServer
from p2pnode.protocols.api.jobs import Apply, Fingerprint, SaveSum, TakeSteps
from p2pnode.protocols.sparse.sync_interval import ROUND_STEPS
from p2pnode.protocols.wire.entries import PrefixHash
from p2pnode.storage.directory import BUDGET_FILE
from tests.p2pnode.loop.quadratics import ADAM, Pair
from tests.support.sites import Site, train_until
from tests.support.sparse_loop import Loop
from tests.support.threads import in_thread
from tests.support.waiting import COME_S, wait_for
from tests.virtual.inline import InlineLab


@pytest.fixture
def ann(tmp_path: Path, stack: ExitStack) -> Loop:
    return Loop(1, 0.2, tmp_path, stack).restore()


@pytest.fixture
def bob(tmp_path: Path, stack: ExitStack) -> Loop:
    return Loop(2, 0.3, tmp_path, stack).restore()


def save_sum(*authors: Loop) -> SaveSum:
    return SaveSum(tuple(PrefixHash(each.log, len(each.entries), bytes(32)) for each in authors))


@pytest.mark.long
def test_step_publishes_on_the_scripts_thread_without_a_request(
    lab: InlineLab, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    threads = {}

    def recording(method: Callable[..., Any]) -> Callable[..., Any]:
        def call(receiver: object, message: object) -> Any:
            threads.setdefault(type(message), set()).add(threading.current_thread())
            return method(receiver, message)

        return call

    monkeypatch.setattr(NodeProcess, "publish", recording(NodeProcess.publish))
    monkeypatch.setattr(LoopServer, "answer", recording(LoopServer.answer))
    creator = Site(tmp_path / "creator")
    pair = (creator, Site(tmp_path / "guest", creator))
    with pair[0].join(math.inf), pair[1].join(math.inf):
        train_until(pair, lambda: all(each.swarm.status().merges for each in pair), "merges")
    assert threads[Publish] == {threading.current_thread()}
    assert TakeSteps not in threads


@pytest.mark.long
def test_an_exchange_without_memory_fails_and_leaves_the_run_to_resume(
    lab: InlineLab, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise torch.OutOfMemoryError

    site = Site(tmp_path / "node")
    with monkeypatch.context() as patch, site.join(math.inf) as swarm:
        patch.setattr(LocalRounds, "step", fail)
        with pytest.raises(p2pnode.P2PNodeError) as raised:
            wait_for(lambda: site.train(10), "the error")
    assert raised.value.code is p2pnode.ErrorCode.TRAINER_FAILED
    with site.join(math.inf) as again:
        assert again.steps == swarm.steps > 0
        torch.testing.assert_close(again.model.state_dict(), swarm.model.state_dict())


@pytest.mark.parametrize("updates", [1, INBOX_UPDATES_MAX + 2])
def test_an_idle_loop_saves_and_serves_its_peers_updates(
    updates: int, ann: Loop, bob: Loop, tmp_path: Path
) -> None:
    def receive() -> None:
        for _ in range(updates):
            bob.round()
            ann.trainer.answer(Apply((bob.entries[-1],)))

    receive()
    ann.trainer.answer(WriteCheckpoint(tmp_path / "checkpoint", {}))
    assert torch.equal(load_file(tmp_path / "checkpoint")["model.weight"], bob.shared)
    receive()
    assert ann.trainer.answer(save_sum(bob)).digest == bob.ask(save_sum(bob)).digest
    assert not ann.model.weight.any(), "only a step may change the model"
    ann.exchange()
    torch.testing.assert_close(ann.model.weight, bob.shared)


@pytest.mark.parametrize("earlier", [0, 2])
def test_a_fragment_that_crosses_save_sum_is_left_out_of_the_checkpoint_only(
    earlier: int, ann: Loop, bob: Loop
) -> None:
    bob.round(ann)
    ann.train_with(bob, rounds=earlier)
    request = save_sum(ann, bob)
    expected = bob.ask(request).digest
    ann.round(bob)
    local = ann.model.weight.clone()

    assert ann.ask(request).digest == expected
    assert torch.equal(ann.model.weight, local)
    ann.round(bob)
    assert ann.ask(Fingerprint()) == bob.ask(Fingerprint())


@pytest.mark.realtime
def test_steps_do_not_wait_while_the_sum_is_being_saved(ann: Loop) -> None:
    def train() -> None:
        for _ in range(ROUND_STEPS):
            ann.step()
            ann.exchange()

    ann.allow()
    with ann.session.reading():
        in_thread(train).result(COME_S)
    assert not ann.port.results
    ann.exchange()
    assert ann.port.results[0].codes


@pytest.mark.parametrize(
    ("costs_s", "step_s", "steps"),
    [
        pytest.param([10, 10, 10], 1, 100, id="always costly"),
        pytest.param([0, 0, 10], 1, ROUND_STEPS, id="costly once"),
        pytest.param([10, 10, 10], 5, ROUND_STEPS, id="waiting anyway"),
    ],
)
def test_only_exchanges_that_take_much_of_the_time_make_rounds_longer(
    ann: Loop, monkeypatch: pytest.MonkeyPatch, costs_s: list[int], step_s: int, steps: int
) -> None:
    readings = (reading for cost_s in [*costs_s, 0] for reading in (0, cost_s))
    clocks = SimpleNamespace(
        monotonic=lambda: step_s * ann.loop.steps, thread_time=partial(next, readings)
    )
    monkeypatch.setattr("p2pnode.loop.link.exchange.time", clocks)
    ann.session.exchange.share_max = 0.1
    *_, previous, last = [ann.round(peers=()) for _ in range(4)]
    assert last.codes
    assert last.steps - previous.steps == steps


@pytest.mark.slow
@pytest.mark.parametrize(
    "context", [torch.inference_mode, partial(torch.autocast, "cpu")], ids=["inference", "autocast"]
)
def test_torchs_contexts_around_step_change_no_update(
    context: Callable[[], AbstractContextManager[object]], tmp_path: Path, stack: ExitStack
) -> None:
    plain, inside = (Pair(tmp_path / name, stack, ADAM) for name in ("plain", "inside"))
    loop = inside.ann.loop
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(loop, "step", context()(loop.step))
        patch.setattr(loop, "exchange", context()(loop.exchange))
        inside.train_until_corrected()
    plain.train_until_corrected()
    for pair in (plain, inside):
        pair.train(2)  # An inference tensor could not be changed now.
    assert inside.ann.entries == plain.ann.entries


class PrivateLoop(Loop):
    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self.noise = 2.0
        self._counter = StepCounter(None, SimpleNamespace(history=[]), next_step=(2.0, 0.001))
        private = p2pnode.Private(8)
        super().__init__(1, 0.2, directory, stack, counter=self._counter, private=private)
        self.restore()

    def step(self) -> None:
        self._counter.count(noise=self.noise, rate=0.001)
        super().step()


def test_a_private_loop_saves_its_step_count_before_it_publishes(
    tmp_path: Path, stack: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    ann = PrivateLoop(tmp_path, stack)
    publish = ann.port.publish

    def checking(call: Publish) -> None:
        [path] = tmp_path.rglob(BUDGET_FILE)
        assert Budget(p2pnode.Private(8), path).history.total() == ann.loop.steps
        assert call.result.spent.steps == ann.loop.steps
        publish(call)

    monkeypatch.setattr(ann.port, "publish", checking)
    assert ann.round().codes
    ann.step()
    ann.ask(WriteCheckpoint(tmp_path / "checkpoint", {}))
    assert torch.equal(load_file(tmp_path / "checkpoint")["model.weight"], ann.shared)
    ann.step()
    ann.finish()
    assert len(ann.entries) > 1


@pytest.mark.parametrize("has_ended", [False, True])
def test_a_private_loop_publishes_no_step_beyond_its_budget(
    has_ended: bool, tmp_path: Path, stack: ExitStack
) -> None:
    ann = PrivateLoop(tmp_path, stack)
    ann.round()
    before = ann.shared
    ann.noise = 0.0
    ann.step()
    if has_ended:
        ann.loop.end()
    result = ann.part()
    assert (result.codes, result.is_last, result.spent.is_over) == (b"", True, True)
    assert torch.equal(ann.shared, before)
