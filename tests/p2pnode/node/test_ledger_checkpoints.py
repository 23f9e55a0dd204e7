"""Nodes save their sum, restart from it, and adopt each other's: real models, disks and kills."""

import os
import shutil
import signal
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from p2pnode import Node
from p2pnode.config.config import PRESETS
from p2pnode.learning.files.checkpoint_file import LEDGER_STATE_KEY, CheckpointFile
from p2pnode.learning.files.sum_store import NEW_FILE
from p2pnode.node.persistence import ledger_writer
from p2pnode.node.report_log import log_report
from p2pnode.protocols.api.effects import Report, ReportKind
from p2pnode.protocols.api.jobs import Adopted, Applied, Inspected, StepsTaken, TakeSteps, Verdict
from p2pnode.protocols.rounds.status import LedgerStatus
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.status.node import StoragePart
from tests.support.nodes_with_ledger import make as make
from tests.support.nodes_with_ledger import settle, together
from tests.support.runs import run_directory
from tests.support.threaded_trainer import ThreadedTrainer
from tests.support.waiting import NEVER_S, until

pytestmark = pytest.mark.realtime

Make = Callable[..., Node]

# Without periodic checkpoints, only the code under test saves the sum.
SPARSE: dict[str, Any] = {"mode": "sparse", "cycle_s": 0.02, "checkpoint_every_s": NEVER_S}
ALONE = SPARSE | {"shard_count": 1}  # With several shards, a node has only one of the two classes.
LEARNED = 0.9  # Accuracy.


@pytest.fixture(autouse=True)
def small_ledger(monkeypatch: pytest.MonkeyPatch) -> None:
    """Compact every few rounds, and store no batches, as with a large model."""
    limits = replace(
        LAPTOP, ledger_bytes_max=10_000, summary_s=1.0, checkpoint_wait_s=0.3, startup_grace_s=0.1
    )
    monkeypatch.setitem(PRESETS, "laptop", limits)
    monkeypatch.setattr(ledger_writer, "BATCH_BURST_BYTES", 0)


def ledger_of(node: Node) -> LedgerStatus:
    ledger = node.status().ledger
    assert ledger is not None
    return ledger


async def until_compacted(*nodes: Node, times: int = 2) -> None:
    """Wait until each node has compacted `times` more times."""
    targets = {node: ledger_of(node).compactions + times for node in nodes}
    await until(lambda: all(ledger_of(node).compactions >= targets[node] for node in nodes))


def sum_of_last_checkpoint(directory: Path) -> str:
    """Return the digest of the sum that the newest training checkpoint belongs to."""
    newest = max((run_directory(directory) / "checkpoints").glob("*.safetensors"))
    state: Any = CheckpointFile(newest).state[LEDGER_STATE_KEY]
    return str(state["sum"])


def forbid_steps(node: Any) -> None:
    """Pause a node that has just started, and skip the round that it has already queued."""
    node.pause(True)
    jobs = node._parts.jobs
    run = jobs._run

    async def run_unless_training(job: object) -> None:
        if isinstance(job, TakeSteps):
            jobs.ledger_jobs.skip_round(job)
        else:
            await run(job)

    jobs._run = run_unless_training


@pytest.mark.quality
async def test_lone_node_keeps_improving_and_restarts_without_loss(make: Make) -> None:
    async with make("a", process=True, **ALONE) as node:
        await until_compacted(node, times=1)
        await until(lambda: node.status().test_loss)
        early_loss = node.status().test_loss
        await until_compacted(node, times=10)
        await until(lambda: node.status().test_loss < early_loss)
    before = node.status()  # It was training until the stop.
    saved_sum = sum_of_last_checkpoint(node.config.data_dir)
    assert before.errors == 0

    async with make("a", **ALONE) as node:
        forbid_steps(node)
        after = node.status()
        assert (after.ledger_entries, after.steps) == (before.ledger_entries, before.steps)
        assert after.ledger_digest == before.ledger_digest
        await node.checkpoint()
        assert sum_of_last_checkpoint(node.config.data_dir) == saved_sum
        await until(lambda: node.status().test_accuracy)
        assert node.status().test_accuracy > LEARNED


@pytest.mark.parametrize("state", ["training", "paused"])
async def test_checkpoint_belongs_to_the_saved_sum(make: Make, state: str) -> None:
    async with make("a", **SPARSE) as node:
        directory = node.config.data_dir
        await until(lambda: ledger_of(node).own_steps > 3)
        node.pause(state == "paused")
        await node.checkpoint()
        # As a power cut would leave it.
        shutil.copytree(
            directory, directory.with_name("copy"), ignore=shutil.ignore_patterns("*.sock")
        )
        node.pause(False)
        published = ledger_of(node).own_steps
        await until(lambda: ledger_of(node).own_steps > published)

    copy = make("copy", **SPARSE)
    saved_sum = sum_of_last_checkpoint(copy.config.data_dir)
    async with copy:
        forbid_steps(copy)
        assert copy.status().ledger_entries > 3
        await copy.checkpoint()
        assert sum_of_last_checkpoint(copy.config.data_dir) == saved_sum


@pytest.mark.long
async def test_periodic_checkpoints_save_the_sum_and_report_a_failing_disk(make: Make) -> None:
    async with make("a", **SPARSE | {"checkpoint_every_s": 0.1}) as node:
        directory = run_directory(node.config.data_dir)
        await until(lambda: node.status().checkpoint.number)
        assert list(directory.glob("ledger-checkpoint-*"))
        await until(lambda: _block(directory / NEW_FILE))
        await until(lambda: StoragePart.MODEL in node.status().storage_failures)
        failed = node.status()
        await until(lambda: ledger_of(node).own_steps > failed.ledger.own_steps + 2)
        assert node.status().checkpoint.number == failed.checkpoint.number
        (directory / NEW_FILE).rmdir()
        await until(lambda: node.status().checkpoint.number > failed.checkpoint.number)
        assert node.status().storage_failures == {}


def _block(path: Path) -> bool:
    """Put a directory in the way of a file. Return False if the file exists at the moment."""
    try:
        path.mkdir()
    except FileExistsError:
        return False
    return True


@pytest.mark.quality
async def test_groups_that_ran_at_different_times_end_with_one_model(
    make: Make, reported: list[ReportKind]
) -> None:
    def group(names: str, *, process: bool = False) -> list[Node]:
        return [
            make(name, shard_index="abcd".index(name), process=process and name == "c", **SPARSE)
            for name in names
        ]

    for names in ("ab", "cd"):
        async with together(*(nodes := group(names))):
            await until(lambda: all(ledger_of(node).authors == 2 for node in nodes))
            await until_compacted(*nodes, times=4)
    async with together(*(nodes := group("abcd", process=True))):
        await until(lambda: sum(ledger_of(node).adoptions > 0 for node in nodes) >= 2)
        await until(lambda: all(ledger_of(node).participants == 4 for node in nodes))
        await until(lambda: all(node.status().test_accuracy > LEARNED for node in nodes))
        await settle(nodes)
    assert reported.count(ReportKind.CHECKPOINT_ADOPTED) >= 2


@pytest.mark.long
@pytest.mark.parametrize("mode", ["sparse", pytest.param("scalars", marks=pytest.mark.quality)])
async def test_trainer_that_is_killed_after_compaction_recovers(
    make: Make, reported: list[ReportKind], mode: str
) -> None:
    settings = SPARSE if mode == "sparse" else {"checkpoint_every_s": NEVER_S, "local_steps": 64}
    victim = make("a", process=True, **settings)
    peer = make("b", shard_index=1, **settings)
    async with together(victim, peer):
        await until(lambda: ledger_of(victim).participants == 2)
        await victim.checkpoint()
        await until_compacted(victim, peer, times=4)
        os.kill(victim.status().trainer.pid, signal.SIGKILL)
        await until(lambda: ReportKind.ROLLED_BACK in reported)
        await until_compacted(victim, peer)
        # A probation cannot end during a pause, and until it does the node serves no checkpoint.
        await until(lambda: not any(ledger_of(node).on_probation for node in (victim, peer)))
        await settle([victim, peer])
        assert victim.status().trainer.restarts == 1


@pytest.mark.long
async def test_probation_saves_nothing_and_ends_in_a_rollback(
    make: Make, reported: list[ReportKind], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The verdicts are forced, because this is about what the node does with them."""
    verdict = Verdict.SUSPECT
    ask = ThreadedTrainer.ask

    async def ask_with_verdicts(self: ThreadedTrainer, request: Any) -> Any:
        match await ask(self, request):
            case Inspected() as result:
                return replace(result, verdict=Verdict.SUSPECT)
            case Adopted() | Applied() | StepsTaken() as result:
                return replace(result, verdict=verdict)
            case result:
                return result

    monkeypatch.setattr(ThreadedTrainer, "ask", ask_with_verdicts)
    async with make("b", **ALONE) as peer:
        await until_compacted(peer, times=6)
        async with make("a", **ALONE) as node:
            await until(lambda: ledger_of(node).own_steps)
            await node.join(peer.addresses[0])
            await until(lambda: ledger_of(node).on_probation == (peer.peer_id,))
            assert node._parts is not None
            await node.checkpoint()
            saved = node._parts.jobs.ledger_jobs.ledger_checkpoint
            adopted_entries = node.status().ledger_entries
            await until_compacted(node, times=1)
            await node.checkpoint()
            assert node._parts.jobs.ledger_jobs.ledger_checkpoint == saved

            verdict = Verdict.BAD
            await until(lambda: ReportKind.ROLLED_BACK in reported)
            status = node.status()
            assert status.ledger_entries < adopted_entries
            assert (ledger_of(node).distrusted, status.errors) == ((peer.peer_id,), 0)
            await until(lambda: node.status().ledger_entries > status.ledger_entries)


@pytest.fixture
def reported(monkeypatch: pytest.MonkeyPatch) -> list[ReportKind]:
    """The kinds of reports that the nodes have logged."""
    kinds: list[ReportKind] = []

    def record(report: Report, address: str, *more: Any) -> None:
        kinds.append(report.kind)
        log_report(report, address, *more)

    monkeypatch.setattr("p2pnode.node.driver.log_report", record)
    return kinds


@pytest.mark.long
async def test_damaged_ledger_checkpoint_is_reported_and_fetched_again(
    make: Make, caplog: pytest.LogCaptureFixture
) -> None:
    async with make("b", shard_index=1, **SPARSE) as peer:
        async with make("a", **SPARSE) as node:
            await node.join(peer.addresses[0])
            await until(lambda: ledger_of(node).participants == 2)
            await until_compacted(node, peer, times=4)
        [path] = run_directory(node.config.data_dir).glob("ledger-checkpoint-*")
        path.write_bytes(path.read_bytes()[:-1])
        async with make("a", **SPARSE) as node:
            assert path.name in caplog.text
            await node.join(peer.addresses[0])
            await until(lambda: ledger_of(node).adoptions)
            await settle([node, peer])
