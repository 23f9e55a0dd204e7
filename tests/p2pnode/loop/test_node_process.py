"""The process of a loop's node, and the channel to it: settings, calls, and a killed end."""

import math
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import psutil
import pytest

import p2pnode
from p2pnode.errors import ErrorCode, NotRunning, P2PNodeError
from p2pnode.ipc.calls import CALLS, CreateInvitation, ReadStatus, SaveCheckpoint, StartNode
from p2pnode.ipc.codec import LENGTH_BYTES, decode_frame, decode_named, encode_frame
from p2pnode.loop.link.node_process import NodeProcess, load_settings
from p2pnode.monitoring.client import ask
from p2pnode.storage.directory import LOG_FILE
from p2pnode.storage.last_start import read_last_start
from p2pnode.storage.lock import lock_holder
from tests.p2pnode.loop.joining import replace_node_program, spawn
from tests.support.errors import raises
from tests.support.processes import environment
from tests.support.sites import ALONE, Site, network, real_nodes
from tests.support.waiting import COME_S, wait_for

KILLED_WITH_WORKER = f"""
import os, sys, torch, p2pnode
model = torch.nn.Linear(4, 2)
swarm = p2pnode.join(model, steps=float("inf"), data_dir=sys.argv[1], config={ALONE})
while swarm.status().steps < 50:
    for _ in range(50):
        swarm.step(1.0)
if os.fork() == 0:
    sys.stdin.read()
    os._exit(0)
os.kill(os.getpid(), 9)
"""


@pytest.fixture
def node(tmp_path: Path) -> Iterator[NodeProcess]:
    """A running node without a model."""
    node = spawn(tmp_path, name=" Ann, Bob = us")
    node.start(StartNode(config=node.settings, has_model=False))
    yield node
    node.stop()


def process_of(node: NodeProcess) -> psutil.Process:
    return psutil.Process(node.call(ReadStatus(), COME_S).pid)


# Settings


@pytest.mark.parametrize(
    ("key", "value", "expected"),
    [
        ("name", None, ""),
        ("private", None, None),
        ("metrics", ["tensorboard:runs/a,b"], ("tensorboard:runs/a,b",)),
        ("private", {"epsilon": 8, "delta": 1e-7}, p2pnode.Private(8, delta=1e-7)),
        ("private", p2pnode.Private(1 / 3), p2pnode.Private(1 / 3)),
        ("cycle_s", np.float32(0.5), 0.5),
        ("cycle_s", np.int64(7), 7.0),
    ],
)
def test_config_values_cross_the_channel_intact(
    key: str, value: object, expected: object, tmp_path: Path
) -> None:
    settings = load_settings(tmp_path, "greenhouse", None, {key: value})
    sent = StartNode(config=settings, has_model=True, timeout_s=np.inf)
    [fields] = decode_frame(encode_frame([sent])[LENGTH_BYTES:])
    assert decode_named("StartNode", fields, CALLS) == sent
    assert getattr(settings, key) == expected


@pytest.mark.long
def test_the_node_gets_its_settings_but_not_as_arguments(node: NodeProcess) -> None:
    assert node.call(ReadStatus(), COME_S).name == " Ann, Bob = us"
    assert "mdns = false" in read_last_start(node.settings.data_dir)
    assert "Bob" not in str(process_of(node).cmdline())


# Startup


@pytest.mark.realtime
@pytest.mark.parametrize("sent", [b"", b"\0\0", b"\0\0\0\x09\x93"], ids=["none", "length", "body"])
def test_a_node_that_crashes_at_startup_is_reported_with_its_log(
    sent: bytes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It may have sent a part of a frame."""
    source = f"import os, sys; os.write(int(sys.argv[1]), {sent!r}); raise KeyError(42)"
    replace_node_program(source, tmp_path, monkeypatch)
    node = spawn(tmp_path)
    with raises(ErrorCode.NODE_START_FAILED) as caught:
        node.start(StartNode(config=node.settings))
    assert str(tmp_path / LOG_FILE) in str(caught.value)
    assert "KeyError: 42" in (tmp_path / LOG_FILE).read_text()


@pytest.mark.long
def test_a_startup_error_keeps_its_code_and_subject_whatever_the_log_holds(tmp_path: Path) -> None:
    (tmp_path / LOG_FILE).write_text("p2pnode: what was wrong yesterday [unknown-peer]\n")
    with raises(ErrorCode.UNKNOWN_NAME, "metrics") as caught:
        p2pnode.join(
            network(), steps=math.inf, data_dir=tmp_path, config=ALONE | {"metrics": ["one,two"]}
        )
    assert "one,two" in str(caught.value)
    assert lock_holder(tmp_path) is None


@pytest.mark.long
def test_starts_a_node_without_standard_streams(tmp_path: Path) -> None:
    """The socket to the node must not get descriptor 0, 1 or 2, which the child overwrites."""
    copies = {descriptor: os.dup(descriptor) for descriptor in (0, 1)}
    os.closerange(0, 2)
    try:
        node = spawn(tmp_path)
    finally:
        for descriptor, copy in copies.items():
            os.dup2(copy, descriptor)
            os.close(copy)
    node.start(StartNode(config=node.settings, has_model=False))
    assert node.call(ReadStatus()).pid
    node.stop()


# Calls


@pytest.mark.long
def test_each_call_gets_its_own_reply_after_a_timeout_and_a_failure(node: NodeProcess) -> None:
    process = process_of(node)
    process.suspend()
    try:
        with pytest.raises(TimeoutError):
            node.call(ReadStatus(), 0.05)
    finally:
        process.resume()
    with pytest.raises(NotRunning):  # There is no model to save.
        node.call(SaveCheckpoint(), COME_S)

    def call_twice(_: int) -> str:
        assert node.call(ReadStatus(), COME_S).pid == process.pid
        return node.call(CreateInvitation(), COME_S)

    with ThreadPoolExecutor(4) as pool:
        assert len(set(pool.map(call_twice, range(8)))) == 8


# A killed end


@pytest.mark.long
def test_a_killed_node_fails_pending_and_later_calls(node: NodeProcess) -> None:
    process = process_of(node)
    process.suspend()
    pending = node.submit(ReadStatus())
    process.kill()
    assert isinstance(pending.exception(COME_S), NotRunning)
    assert isinstance(node.submit(ReadStatus()).exception(0), NotRunning)


@real_nodes
@pytest.mark.long
def test_the_step_after_the_death_of_the_node_raises_and_names_its_log(ann: Site) -> None:
    swarm = ann.join(math.inf)
    ann.train(50)
    process = psutil.Process(swarm.status().pid)
    process.kill()
    with pytest.raises(NotRunning):
        swarm.status()
    with pytest.raises(NotRunning) as raised, swarm:
        ann.train(1)
    assert str(ann.directory / LOG_FILE) in str(raised.value)
    assert not process.is_running()


@pytest.mark.long
def test_the_node_of_a_killed_script_exits_although_a_forked_worker_lives(tmp_path: Path) -> None:
    command = [sys.executable, "-c", KILLED_WITH_WORKER, str(tmp_path)]
    with subprocess.Popen(command, env=environment(), stdin=subprocess.PIPE) as script:
        assert script.wait(COME_S) == -signal.SIGKILL
        wait_for(lambda: not lock_holder(tmp_path), "the node's end")
    log = (tmp_path / LOG_FILE).read_text()
    assert "the training loop has ended" in log
    assert "ERROR" not in log
    assert "Traceback" not in log


@real_nodes
@pytest.mark.long
def test_a_loop_closes_while_the_stop_command_ends_its_node(ann: Site) -> None:
    with ann.join(math.inf) as swarm:
        ann.train(50)
        ask(ann.directory, {"do": "stop"})
        try:
            outcome = swarm.close()
        except P2PNodeError as error:  # The node was faster.
            assert error.code is ErrorCode.NO_FINAL_MODEL  # noqa: PT017 - either may win
        else:
            assert not outcome.is_shared
    assert lock_holder(ann.directory) is None
    assert "Traceback" not in (ann.directory / LOG_FILE).read_text()
