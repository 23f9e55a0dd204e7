"""The privacy budget: exhaustion in each mode, and persistence across kills."""

import shutil
import signal
from collections.abc import Callable
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from p2pnode import Config, ConfigError, Node, Private, Shard, Task
from p2pnode.cli.node.status_view import status_lines
from p2pnode.config.loading import assignments, load
from p2pnode.config.template import render_config_file
from p2pnode.errors import ErrorCode
from p2pnode.learning.privacy.budget import Budget
from p2pnode.monitoring.dashboard.frames import build_frame
from p2pnode.protocols.records.presence import PRESENCE
from p2pnode.protocols.records.setup_mode import SETUP
from p2pnode.protocols.records.store import RecordType
from p2pnode.protocols.wire.codec import decode
from p2pnode.protocols.wire.identity import peer_text
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.messages import Hello, Records, SignedOffer
from p2pnode.status.alerts import AlertCode
from p2pnode.status.node import NodeState, NodeStatus
from p2pnode.status.serialization import from_json
from p2pnode.storage.directory import BUDGET_FILE
from p2pnode.tasks.digits import digits
from tests.support.daemons import Daemon
from tests.support.forked_daemons import ForkedDaemon
from tests.support.memory_transport import MemoryTransport
from tests.support.nodes import make as make
from tests.support.nodes import network as network
from tests.support.privacy import by_accountant
from tests.support.waiting import until


def named_digits(shard: Shard) -> Task:
    return replace(digits(shard), classes=list("0123456789"))


def private_digits(shard: Shard) -> Task:
    return replace(named_digits(shard), private={"epsilon": 8, "steps": 60})


def few_digits(shard: Shard) -> Task:
    task = digits(shard)
    return replace(task, train_data=tuple(part[:31] for part in task.train_data))


def until_status(daemon: Daemon, condition: Callable[[NodeStatus], bool]) -> NodeStatus:
    answer = daemon.until(lambda answer: condition(from_json(NodeStatus, answer)))
    return from_json(NodeStatus, answer)


def records_of(author: str, record_type: RecordType[Any], messages: list[Any]) -> list[Any]:
    records = (
        record_type.decoder.unpack(signed.body, LAPTOP)
        for message in messages
        if isinstance(message, Records) and message.kind is record_type.kind
        for signed in message.records
    )
    return [record for record in records if peer_text(record.author) == author]


def count_steps(status: NodeStatus) -> int:
    return sum(entry.steps for entry in status.privacy.history)


@pytest.mark.long
@pytest.mark.parametrize(
    "mode",
    [
        "sparse",
        *(pytest.param(mode, marks=pytest.mark.third_party) for mode in ("models", "modest")),
    ],
)
async def test_only_receives_after_privacy_budget_is_spent(
    mode: str,
    make: Callable[..., Node],
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    clinic_node = make("clinic", private_digits, mode=mode)
    lab_node = make("lab", named_digits, mode=mode, shard_index=1)
    sent = list[Any]()
    send = MemoryTransport.send

    def recording_send(transport: MemoryTransport, peer: Any, data: bytes, **how: bool) -> Any:
        if transport.addresses == clinic_node.addresses:
            sent.append(decode(data, LAPTOP))
        return send(transport, peer, data, **how)

    def updates() -> int:
        offers = {message.offer.sequence for message in sent if isinstance(message, SignedOffer)}
        return clinic_node.status().ledger.own_steps if mode == "sparse" else len(offers)

    monkeypatch.setattr(MemoryTransport, "send", recording_send)
    async with clinic_node, lab_node:
        await lab_node.join(clinic_node.addresses[0])
        for more in (0, 3, 3):  # the last round may end with an aggregate
            merges = clinic_node.status().merges + more
            before = updates()
            await until(
                lambda at=merges: (
                    clinic_node.status().privacy.state == "spent"
                    and clinic_node.status().merges >= at
                )
            )
        assert updates() == before > 0
        await until(
            lambda: clinic_node.status().test_accuracy > 0.9 and len(lab_node.status().members) == 2
        )
        status = clinic_node.status()
        [_, member] = lab_node.status().members
    assert status.steps == count_steps(status) == 60
    assert (
        status.errors,
        status.faults,
        lab_node.status().faults,
        status.trainer.state,
    ) == (0, {}, {}, "working")
    text = "epsilon 8 of 8 for each sample, delta 0.00001"
    assert any(f"{text}; 60 of 60 steps" in line for line in status_lines(status, Path()))
    frame = build_frame({Path(): replace(status, state=NodeState.RUNNING)})
    assert frame["nodes"][0]["privacy"] == text
    assert sum(AlertCode.PRIVACY_BUDGET_SPENT in line for line in caplog.messages) == 1
    assert (member.value, member.test_loss, member.train_loss) == (None, None, None)
    presences = records_of(status.peer_id, PRESENCE, sent)
    assert {(each.value, each.test_loss, each.train_loss) for each in presences} == {(b"",) * 3}
    scales = {each.setup.input_scale for each in records_of(status.peer_id, SETUP, sent)}
    assert scales == ({0.0} if mode == "sparse" else set())
    assert {message.classes for message in sent if isinstance(message, Hello)} == {b""}
    assert {message.offer.samples for message in sent if isinstance(message, SignedOffer)} <= {512}


@pytest.mark.third_party
def test_the_budget_survives_a_kill_and_is_restored_with_a_backup(tmp_path: Path) -> None:
    with ExitStack() as stack:

        def start(name: str, **settings: Any) -> Daemon:
            daemon = stack.enter_context(
                closing(ForkedDaemon(tmp_path / name, task="digits", mode="sparse", **settings))
            )
            daemon.invitation = daemon.wait_ready()
            return daemon

        def clinic_until(steps: int, end: int) -> NodeStatus:
            clinic = start(
                "clinic", join=[lab.invitation], private={"epsilon": 3, "steps": 600}, cycle_s=0.3
            )
            status = until_status(clinic, lambda status: count_steps(status) >= steps)
            clinic.end(end)
            assert status.privacy.epsilon == pytest.approx(by_accountant(status.privacy.history))
            return status

        lab = start("lab", shard_index=1, cycle_s=0.3)
        clinic_until(50, signal.SIGTERM)
        shutil.copytree(tmp_path / "clinic", tmp_path / "backup")
        killed = clinic_until(250, signal.SIGKILL)
        on_disk = Budget(Private(3), tmp_path / "clinic" / BUDGET_FILE).history.total()
        assert on_disk >= count_steps(killed)
        last = clinic_until(600, signal.SIGTERM)
        assert (last.privacy.state, count_steps(last)) == ("spent", 600)
        assert last.steps <= 600, "steps that the kill has lost aren't taken again"
        assert 2.9 < last.privacy.epsilon <= 3

        shutil.rmtree(tmp_path / "clinic")
        (tmp_path / "backup").rename(tmp_path / "clinic")
        assert count_steps(clinic_until(0, signal.SIGTERM)) < 600


@pytest.mark.realtime
async def test_warns_about_few_samples(
    make: Callable[..., Node], caplog: pytest.LogCaptureFixture
) -> None:
    async with make("farm", few_digits):
        assert "only 31 samples" in caplog.text


def test_file_variable_and_flags_give_the_same_budget(tmp_path: Path) -> None:
    wanted = Private(8, 20_000, 1e-6)
    here = {"data_dir": tmp_path}
    sets = assignments(["private.epsilon=8", "private.steps=20000", "private.delta=1e-6"])
    assert load(here | sets, {}).private == wanted
    assert load(here, {"P2PNODE_PRIVATE": "epsilon=8, steps=20000, delta=1e-6"}).private == wanted
    for text in (
        "private = {epsilon = 8, steps = 20000, delta = 1e-6}",
        render_config_file(Config(private=wanted)),
    ):
        (tmp_path / "config.toml").write_text(text)
        assert load(here, {}).private == wanted


@pytest.mark.parametrize(
    "given",
    [
        True,
        8,
        "8",
        {"steps": 5},
        {"epsilon": 0},
        {"epsilon": float("nan")},
        {"epsilon": 8, "step": 5},
        {"epsilon": 8, "steps": 1.5},
    ],
)
def test_rejects_invalid_privacy_budget(given: Any) -> None:
    with pytest.raises(ConfigError) as caught:
        Config(private=given)
    assert caught.value.code in (ErrorCode.INVALID_VALUE, ErrorCode.UNKNOWN_NAME)
    assert (caught.value.subject or "").partition(".")[0] == "private"
