"""Calls in the wrong order raise documented errors, and leave a running node intact."""

from collections.abc import Callable
from pathlib import Path

import pytest

from p2pnode import BackgroundNode, Config, ErrorCode, Node, NodeState, NotRunning
from tests.support.errors import raises
from tests.support.nodes import make as make
from tests.support.nodes import network as network

pytestmark = pytest.mark.realtime


async def assert_refuses_calls(node: Node, directory: Path) -> None:
    calls: list[Callable[[], object]] = [
        lambda: node.peer_id,
        lambda: node.admission,
        lambda: node.pause(True),
        lambda: node.add_sample([0.0], 0),
        node.report,
    ]
    for call in calls:
        with pytest.raises(NotRunning):
            call()
    for awaitable in (
        node.weights(),
        anext(node.weight_updates()),
        node.checkpoint(),
        node.export(directory / "model.safetensors"),
    ):
        with pytest.raises(NotRunning):
            await awaitable


async def test_node_works_only_between_one_start_and_stop(
    make: Callable[..., Node], tmp_path: Path
) -> None:
    node = make("a")
    await assert_refuses_calls(node, tmp_path)
    async with node:
        admission = node.admission
        address = node.addresses[0]
        with raises(ErrorCode.MISPLACED_CALL):
            await node.start()
        assert node.state is NodeState.RUNNING
    await assert_refuses_calls(node, tmp_path)
    with pytest.raises(NotRunning):
        admission.invite()
    with pytest.raises(NotRunning):
        await node.join(address)
    with raises(ErrorCode.MISPLACED_CALL):
        await node.start()


def test_background_node_cannot_be_started_again_after_a_failure(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    node = BackgroundNode(Config(data_dir=tmp_path / "file" / "node"))
    with pytest.raises(NotRunning):
        node.status()
    with raises(ErrorCode.UNUSABLE_DATA_DIR):
        node.start()
    with raises(ErrorCode.MISPLACED_CALL):
        node.start()
