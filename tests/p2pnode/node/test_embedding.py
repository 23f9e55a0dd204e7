"""A program that embeds a node adds samples, gets weights, and lets the node idle."""

import asyncio
import math
import os
import runpy
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from p2pnode import (
    AlertCode,
    BackgroundNode,
    Config,
    ConfigError,
    ErrorCode,
    Node,
    NotRunning,
    Private,
    SampleBuffer,
    Shard,
    Task,
    TrainerError,
)
from p2pnode.config.config import PRESETS
from p2pnode.monitoring.client import ask_async
from p2pnode.node.first_model import UNTRAINED
from p2pnode.protocols.resting.plateau import PLATEAU_STEPS_MIN
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.status.node import TrainerState
from p2pnode.storage.history import NEWEST
from tests.support import sensors
from tests.support.errors import raises
from tests.support.nodes import make as make
from tests.support.nodes import network as network
from tests.support.nodes import short_grace as short_grace
from tests.support.processes import environment
from tests.support.runs import run_directory
from tests.support.sensors import accuracy, feed, gated_task, readings, sensor_task
from tests.support.waiting import COME_S, until, wait_for

pytestmark = [pytest.mark.realtime, pytest.mark.usefixtures("short_grace")]

Make = Callable[..., Node]
MODES = pytest.mark.parametrize("mode", ["sparse", "models"])
EXAMPLE = Path(__file__).parents[3] / "examples" / "devices" / "sensor.py"
LOOPBACK: dict[str, Any] = {
    "listen": ("/ip4/127.0.0.1/tcp/0",),
    "mdns": False,
    "upnp": False,
    "threads": 1,
    "evaluate_every_s": 0.5,
}
SAMPLES = list(zip(*readings(40, seed=0), strict=True))


def list_task(shard: Shard) -> Task:
    data: Any = SAMPLES
    return Task(torch.nn.Linear(4, 2), data, data, torch.nn.CrossEntropyLoss(), torch.optim.Adam)


def batch_norm_task(shard: Shard) -> Task:
    samples = SampleBuffer(torch.zeros(4), 0, capacity=200)
    model = torch.nn.Sequential(torch.nn.BatchNorm1d(4), torch.nn.Linear(4, 2))
    optimizer = partial(torch.optim.Adam, lr=0.05)  # The default needs 5,000 steps for a plateau.
    return Task(model, samples.train, samples.test, torch.nn.CrossEntropyLoss(), optimizer)


async def until_state(node: Node, state: TrainerState) -> None:
    await until(lambda: node.status().trainer.state is state, f"the state {state}")


async def until_accurate(node: Node, *, is_flipped: bool = False) -> None:
    async with asyncio.timeout(COME_S):
        async for weights in node.weight_updates():
            if accuracy(weights, is_flipped=is_flipped) > 0.9:
                return
    pytest.fail("the node has stopped")


def alerts(node: Node) -> set[AlertCode]:
    return {alert.code for alert in node.status().alerts} - {AlertCode.NO_PEERS}


@pytest.mark.quality
@MODES
async def test_starts_empty_learns_idles_and_follows_drift(make: Make, mode: str) -> None:
    async with make("a", sensor_task, mode=mode) as node:
        assert accuracy(await node.weights()) < 0.9
        assert node.status().trainer.state is TrainerState.NO_SAMPLES
        assert node.status().steps == 0

        feed(node, 300)
        await until_state(node, TrainerState.IDLE)
        assert accuracy(await node.weights()) > 0.9
        await node.checkpoint()  # It follows the last round.
        idle = node.status()
        assert (idle.buffered_samples, idle.samples, idle.paused) == (200, 160, False)
        node.pause(True)
        node.pause(False)  # This doesn't end idling.
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(1):  # Twenty cycles.
                await node.weights(newer_than=node.weights_version)
        assert node.status().steps == idle.steps
        assert not alerts(node)

        feed(node, 200, seed=1, is_flipped=True)
        await until_accurate(node, is_flipped=True)
        await until(lambda: (node.report().test_metric or 0) > 0.85, "a test on the new data")
        assert not alerts(node)


@pytest.mark.quality
@MODES
async def test_idle_node_follows_its_peer_and_a_late_node_catches_up(make: Make, mode: str) -> None:
    async with make("a", sensor_task, mode=mode) as a, make("b", sensor_task, mode=mode) as b:
        await b.join(a.addresses[0])
        feed(b, 200)
        await until_state(b, TrainerState.IDLE)
        await until_accurate(a)
        async with make("c", sensor_task, mode=mode) as late:  # Nobody trains any more.
            await late.join(a.addresses[0])
            await until_accurate(late)
            assert not alerts(late)

        steps = b.status().steps
        version = b.weights_version
        feed(a, 200, seed=1)
        await until_state(a, TrainerState.IDLE)
        assert a.status().steps > 0
        assert accuracy(await b.weights(newer_than=version)) > 0.9
        assert b.status().steps > steps
        assert not alerts(a) | alerts(b)


@pytest.mark.quality
@MODES
async def test_a_device_that_reboots_alone_trains_only_for_news_or_with_a_peer(
    make: Make, mode: str
) -> None:
    async with make("a", sensor_task, mode=mode) as a, make("b", sensor_task, mode=mode) as b:
        await b.join(a.addresses[0])
        for seed, node in enumerate((a, b)):
            feed(node, 200, seed=seed)
        for node in (a, b):
            await until(lambda node=node: node.status().steps >= PLATEAU_STEPS_MIN, "a burst")
            await until_state(node, TrainerState.IDLE)

    async def read_samples(node: Node, count: int, seed: int) -> None:
        feed(node, count, seed=seed)
        intake = node._parts.intake
        await until(lambda: intake._evaluated == (intake.writer.added, steps), "an evaluation")

    async with make("a", sensor_task, mode=mode) as a:
        steps = a.status().steps
        for seed in range(2, 5):
            await read_samples(a, 100, seed)
            assert (a.status().trainer.state, a.status().steps) == (TrainerState.IDLE, steps)
        assert accuracy(await a.weights()) > 0.9

        async with make("b", sensor_task, mode=mode) as b:
            await b.join(a.addresses[0])
            await until(lambda: min(a.status().steps, b.status().steps) > steps + 50, "a burst")
        await until(lambda: a._parts.intake._isolation.holds, "the end of the training")
        feed(a, 200, seed=5, is_flipped=True)
        await until_accurate(a, is_flipped=True)


def quadrant_task(shard: Shard) -> Task:
    samples = SampleBuffer(torch.zeros(4), 0, capacity=200)
    model = torch.nn.Sequential(torch.nn.Linear(4, 16), torch.nn.ReLU(), torch.nn.Linear(16, 4))
    optimizer = partial(torch.optim.Adam, lr=0.02)
    return Task(model, samples.train, samples.test, torch.nn.CrossEntropyLoss(), optimizer)


@pytest.mark.long
@MODES
async def test_a_device_that_is_alone_learns_no_news_at_the_price_of_the_others_classes(
    make: Make, mode: str
) -> None:
    inputs, _ = readings(400, seed=0)
    labels = 2 * (inputs[:, 0] > 0) + (inputs[:, 1] > 0)
    async with make("a", quadrant_task, mode=mode) as a, make("b", quadrant_task, mode=mode) as b:
        await b.join(a.addresses[0])
        for sample, label in zip(inputs, labels, strict=True):
            (a if label < 2 else b).add_sample(sample, label)
        for node in (a, b):
            await until(lambda node=node: node.status().steps >= PLATEAU_STEPS_MIN, "a burst")
            await until_state(node, TrainerState.IDLE)

    async with make("a", quadrant_task, mode=mode) as a:
        intake = a._parts.intake
        await until(lambda: intake._evaluated, "an evaluation")
        steps = a.status().steps
        before = await a.predict(inputs)
        for sample, label in zip(inputs, labels, strict=True):
            if label < 2:
                a.add_sample(-sample, label)  # Like the inputs of the other device's classes.
        await until(lambda: intake._evaluated[0] == intake.writer.added, "an evaluation")
        assert not intake._isolation._is_released
        assert (a.status().trainer.state, a.status().steps) == (TrainerState.IDLE, steps)
        np.testing.assert_array_equal(await a.predict(inputs), before)


@pytest.mark.quality
async def test_samples_and_weights_survive_a_crash_of_the_training_process(make: Make) -> None:
    async with make("a", sensor_task, process=True) as node:
        feed(node, 200)
        await until_state(node, TrainerState.IDLE)
        node.pause(True)
        await node.checkpoint()  # It follows the last round.
        pid = node.status().trainer.pid
        assert pid is not None
        os.kill(pid, signal.SIGKILL)
        feed(node, 100, seed=1, is_flipped=True)
        assert accuracy(await node.weights()) > 0.9
        await until(lambda: node.status().trainer.restarts, "the restart")
        feed(node, 100, seed=2, is_flipped=True)
        node.pause(False)
        await until_accurate(node, is_flipped=True)


@MODES
async def test_predicts_with_the_shared_weights_while_it_trains(make: Make, mode: str) -> None:
    inputs, labels = readings(100, seed=5)
    model = sensors.network()
    async with make("a", sensor_task, mode=mode, open=False) as node:
        model.load_state_dict((await node.weights()).to_torch())
        expected = model(inputs).detach().numpy()
        np.testing.assert_allclose(await node.predict(inputs), expected, atol=1e-6)
        np.testing.assert_allclose(await node.predict(inputs[3].tolist()), expected[3], atol=1e-6)
        reversed_rows = await node.predict(inputs.numpy()[::-1])
        np.testing.assert_allclose(reversed_rows, expected[::-1], atol=1e-6)

        feed(node, 200)
        async with asyncio.timeout(COME_S):
            while ((await node.predict(inputs)).argmax(1) == labels.numpy()).mean() < 0.9:
                pass


@pytest.mark.long
async def test_predicts_in_the_middle_of_a_round(make: Make, tmp_path: Path) -> None:
    async with make("a", partial(gated_task, gate=tmp_path), process=True, mode="sparse") as node:
        await node.weights()
        (tmp_path / "armed").touch()
        feed(node, 200)
        await until((tmp_path / "waiting").exists, "the first step")
        prediction = asyncio.create_task(node.predict([0.0] * 4))
        await asyncio.sleep(0)
        (tmp_path / "open").touch()
        async with asyncio.timeout(COME_S):
            assert (await prediction).shape == (2,)
        (tmp_path / "armed").unlink()
        await until_accurate(node)


async def test_rejects_bad_inputs_of_a_prediction(make: Make) -> None:
    shapes = [(), (5,), (2, 5), (0, 4), (2, 3, 4)]
    values = [[1, 2, 3, math.nan], [1e300] * 4, ["a"] * 4, [[1], [2, 3]], [1j] * 4, None, {}]
    bad: list[Any] = [*map(np.ones, shapes), *values]
    async with make("a", sensor_task) as node:
        for inputs in bad:
            with raises(ErrorCode.INVALID_SAMPLE, subject="inputs"):
                await node.predict(inputs)
        assert (await node.predict([1, 2, 3, 4])).shape == (2,)
    with pytest.raises(NotRunning):
        await node.predict([1, 2, 3, 4])


async def test_reports_the_error_of_a_model_without_a_buffer(make: Make) -> None:
    async with make("a", list_task) as node:
        with raises(ErrorCode.INVALID_SAMPLE, subject="inputs"):
            await node.predict(np.ones(5))
        assert (await node.predict(np.ones((3, 4)))).shape == (3, 2)


@pytest.mark.long
async def test_prediction_fails_during_a_restart_and_no_sample_is_lost(make: Make) -> None:
    async with make("a", partial(sensor_task, capacity=10_000), process=True) as node:
        await node.predict(np.ones(4))
        pid = node.status().trainer.pid
        assert pid is not None
        os.kill(pid, signal.SIGKILL)
        codes = []
        async with asyncio.timeout(COME_S):
            while True:
                try:
                    await node.predict(np.ones(4))
                    break
                except TrainerError as error:
                    codes.append(error.code)
                    feed(node, 1, seed=len(codes))
                    await asyncio.sleep(0.05)
        assert set(codes) == {ErrorCode.TRAINER_RESTARTING}
        await until(lambda: node.status().buffered_samples == len(codes), "all samples")
        assert node.status().trainer.restarts == 1


@pytest.mark.long
def test_application_never_imports_torch(tmp_path: Path) -> None:
    script = f"""
import sys
sys.path.insert(0, {str(EXAMPLE.parent)!r})
from sensor import *

with BackgroundNode(Config(data_dir="a", **{LOOPBACK!r}), partial(make_task, capacity=50)) as node:
    monitor(node, ticks=50)
    assert node.weights(newer_than=1)["weight"].shape == (2, 2)
    node.status()
    node.call(lambda node: node.export("model.safetensors"))
assert "torch" not in sys.modules
"""
    command = [sys.executable, "-c", script]
    subprocess.run(command, cwd=tmp_path, env=environment(), check=True, timeout=COME_S)


async def test_rejects_bad_samples_and_keeps_good_ones_over_a_restart(make: Make) -> None:
    good = torch.ones(4)
    bad: list[tuple[Any, Any, str]] = [
        (torch.ones(5), 0, "inputs"),
        (torch.ones(1, 4), 0, "inputs"),
        ([1, 2, 3, math.nan], 0, "inputs"),
        (np.full(4, 1e300), 0, "inputs"),
        (["a"] * 4, 0, "inputs"),
        ([[1], [2, 3]], 0, "inputs"),
        (None, 0, "inputs"),
        (good, 0.5, "target"),
        (good, [0], "target"),
        (good, 2, "target"),
        (good, -1, "target"),
        (good, -100, "target"),
    ]
    async with make("a", sensor_task) as node:
        for inputs, target, subject in bad:
            with raises(ErrorCode.INVALID_SAMPLE, subject=subject):
                node.add_sample(inputs, target)
        node.add_sample([1, 2, 3, 4], True)
        node.add_sample(torch.ones(4, requires_grad=True), np.uint8(1))
        feed(node, 48)
    with pytest.raises(NotRunning):
        node.add_sample(good, 0)
    async with make("a", sensor_task) as node:
        assert node.status().buffered_samples == 50
    async with make("a", partial(sensor_task, capacity=20)) as node:
        assert node.status().buffered_samples == 20


@pytest.mark.parametrize(
    ("settings", "code"),
    [
        ({"mode": "modest"}, ErrorCode.UNSUITABLE_MODE),
        ({"mode": "scalars"}, ErrorCode.UNSUITABLE_MODE),
        ({"private": Private(epsilon=8, steps=100)}, ErrorCode.PRIVACY_UNSUPPORTED),
    ],
)
async def test_refuses_a_buffer_where_it_is_unsupported(
    make: Make, settings: dict[str, Any], code: ErrorCode
) -> None:
    with raises(code):
        await make("a", sensor_task, **settings).start()


async def test_answers_commands_but_leaves_stopping_to_its_program(make: Make) -> None:
    async with make("a", sensor_task, open=False) as node:
        directory = node.config.data_dir
        assert (await ask_async(directory, {"do": "status"}))["trainer"]["state"] == "no-samples"
        assert "p2pnode1" in str(await ask_async(directory, {"do": "invite"}))
        with raises(ErrorCode.INVALID_REQUEST):
            await ask_async(directory, {"do": "stop"})


async def test_creator_of_a_new_swarm_waits_for_no_peer(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(PRESETS, "laptop", replace(LAPTOP, startup_grace_s=100 * COME_S))
    async with make("a", sensor_task, mode="sparse", open=False, limits="laptop") as node:
        feed(node, 200)
        await until_accurate(node)


async def test_a_node_without_samples_receives_running_statistics(make: Make) -> None:
    settings = {"mode": "sparse", "task": batch_norm_task}
    async with make("a", **settings) as sensor, make("b", **settings) as display:
        await display.join(sensor.addresses[0])
        feed(sensor, 200)
        async with asyncio.timeout(COME_S):
            async for weights in display.weight_updates():
                if weights["0.running_mean"].any():
                    break


async def test_a_restarted_node_serves_the_pooled_statistics_at_once(make: Make) -> None:
    settings = {"mode": "sparse", "task": batch_norm_task}
    async with make("a", **settings) as first, make("b", **settings) as second:
        await second.join(first.addresses[0])
        for node in (first, second):
            feed(node, 200)
        for node in (first, second):
            await until_state(node, TrainerState.IDLE)
        await second.stop()
        async with asyncio.timeout(COME_S):  # Only pooled statistics count no batches.
            async for weights in first.weight_updates():
                if not weights["0.num_batches_tracked"]:
                    break
    async with make("a", **settings) as restarted:
        assert (await restarted.weights())["0.num_batches_tracked"] == 0


async def test_idle_node_rewrites_neither_contacts_nor_history(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pnode.node.node.SAVE_CONTACTS_S", 0.01)
    monkeypatch.setattr("p2pnode.node.persistence.history_writer.EXCHANGE_S", 0.01)
    monkeypatch.setattr("p2pnode.node.persistence.history_writer.PAUSE_S", 0.01)
    async with make("a", sensor_task, mode="sparse") as node:
        assert node._parts is not None
        disk = node._parts.disk
        database = disk.store._db
        await until(lambda: disk._saved_contacts, "the first save of the contacts")
        changes = database.total_changes
        await asyncio.sleep(0.3)  # Thirty intervals.
        assert database.total_changes == changes
    assert '"exchange"' not in (run_directory(node.config.data_dir) / NEWEST).read_text()


def test_explains_a_task_that_was_called(tmp_path: Path) -> None:
    task: Any = list_task(Shard())
    with pytest.raises(ConfigError, match=r"not a Task\n.*without calling it"):
        BackgroundNode(Config(data_dir=tmp_path), task)


async def test_add_sample_needs_a_buffer(make: Make) -> None:
    async with make("a", list_task) as node:
        with raises(ErrorCode.INVALID_TASK):
            node.add_sample(*SAMPLES[0])


@pytest.mark.long
async def test_real_node_without_samples_ends_up_predicting_well(tmp_path: Path) -> None:
    """Both nodes have a training process, and connect through libp2p with an invitation."""
    async with Node(
        Config(data_dir=tmp_path / "a", mode="sparse", **LOOPBACK), sensor_task
    ) as sensor:
        config = Config(data_dir=tmp_path / "b", join=(sensor.admission.invite(),), **LOOPBACK)
        async with Node(config, sensor_task) as display:
            assert accuracy(await display.weights()) < 0.9
            feed(sensor, 200)
            await until_accurate(display)
            status = display.status()
            assert (status.steps, status.trainer.state) == (0, TrainerState.NO_SAMPLES)
            assert not alerts(display)


@pytest.mark.quality
def test_sensor_example_follows_its_drift_from_synchronous_code(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    monitor = runpy.run_path(str(EXAMPLE))["monitor"]
    config = Config(data_dir=tmp_path, limits="edge", **LOOPBACK)
    with ThreadPoolExecutor(1) as pool:
        with BackgroundNode(config, f"{EXAMPLE}:make_task(capacity=200)") as node:
            monitor(node, ticks=500)
            assert capsys.readouterr().out.count("correct") == 10
            model = torch.nn.Linear(2, 2)
            states = torch.randn(1000, 2)

            def idles_with_a_good_model() -> bool:
                """The last samples may have to wait for the end of a rest."""
                model.load_state_dict(node.weights().to_torch())
                predictions = model(states + 2.4).argmax(1)  # The mean drift in the buffer.
                is_good = float((predictions == (states.sum(1) > 0)).float().mean()) > 0.85
                return is_good and node.status().trainer.state is TrainerState.IDLE

            wait_for(idles_with_a_good_model, "idling with a good model")

            node.call(Node.checkpoint)
            with pytest.raises(TimeoutError):
                node.weights(newer_than=node.weights_version, timeout_s=0.1)
            waiting = pool.submit(node.weights, newer_than=node.weights_version + 10)
        with pytest.raises(NotRunning):
            waiting.result(COME_S)
    assert "p2pnode" not in {thread.name for thread in threading.enumerate()}


@pytest.mark.long
def test_background_node_survives_misuse_from_threads(tmp_path: Path) -> None:
    node = BackgroundNode(Config(data_dir=tmp_path, swarm="misuse", **LOOPBACK), sensor_task)

    def add_until_stopped() -> None:
        while True:
            node.add_sample(np.ones(4), 1)
            node.status()

    with ThreadPoolExecutor(3) as pool, node:
        callers = [pool.submit(add_until_stopped) for _ in range(2)]
        callers.append(pool.submit(lambda: node.weights(newer_than=10**9)))  # type: ignore[arg-type]
        with pytest.raises(TimeoutError):
            node.weights(newer_than=10**9, timeout_s=0)
        for blocking in (node.status, node.stop):
            with raises(ErrorCode.INVALID_REQUEST):
                node.call(lambda _, blocking=blocking: blocking())  # type: ignore[misc]
        assert node.call(lambda inner: asyncio.ensure_future(inner.weights())).version
    assert all(isinstance(caller.exception(), NotRunning) for caller in callers)


@pytest.mark.long
@MODES
async def test_a_newcomers_first_answer_comes_from_the_swarms_model(
    tmp_path: Path, mode: str, caplog: pytest.LogCaptureFixture
) -> None:
    def guest(name: str) -> Node:
        return Node(Config(data_dir=tmp_path / name, join=(invitation,), **LOOPBACK), sensor_task)

    async with Node(Config(data_dir=tmp_path / "a", mode=mode, **LOOPBACK), sensor_task) as sensor:
        invitation = sensor.admission.invite()
        feed(sensor, 200)
        await until_state(sensor, TrainerState.IDLE)
        async with guest("b") as newcomer:
            assert accuracy(await newcomer.weights()) > 0.9
    assert UNTRAINED not in caplog.messages


async def test_warns_once_of_answers_from_untrained_weights(
    make: Make, caplog: pytest.LogCaptureFixture
) -> None:
    async with make("a", sensor_task, mode="sparse", open=False) as creator:
        await creator.predict(torch.ones(4))
        invitation = creator.admission.invite()
    assert UNTRAINED not in caplog.messages
    async with make("b", sensor_task, mode="auto", open=False, join=(invitation,)) as guest:
        for _ in range(2):
            await guest.predict(torch.ones(4))
    assert caplog.messages.count(UNTRAINED) == 1


async def test_a_restart_cannot_change_the_mode_of_a_swarm(make: Make) -> None:
    async with make("a", sensor_task, mode="sparse", open=False):
        pass
    with raises(ErrorCode.CONFLICTING_SETTINGS, "mode"):
        await make("a", sensor_task, mode="models", open=False).start()


def test_a_forked_process_gets_errors_and_leaves_the_node_running(tmp_path: Path) -> None:
    script = f"""
import os, sys
from p2pnode import BackgroundNode, Config, ConfigError
with BackgroundNode(Config(data_dir="a", **{LOOPBACK!r}), "{sensors.__file__}:sensor_task") as node:
    if not (child := os.fork()):
        errors = 0
        x = [0] * 4
        for call in (lambda: node.add_sample(x, 0), lambda: node.predict(x), node.status):
            try:
                call()
            except ConfigError:
                errors += 1
        node.stop()
        os._exit(errors)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 3
    node.predict([0] * 4)
"""
    command = [sys.executable, "-c", script]
    subprocess.run(command, cwd=tmp_path, env=environment(), check=True, timeout=COME_S)
