"""The end of a training loop: what it publishes, how long it waits, and which model it keeps."""

from __future__ import annotations

import math
import os
import signal
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.functional import cross_entropy

import p2pnode
from p2pnode import Outcome, OutcomeReason
from p2pnode.protocols.encoding.tensors import whole
from p2pnode.status.alerts import AlertCode
from tests.p2pnode.loop.test_scripts import end_well, invitation_of
from tests.p2pnode.loop.test_swarm import ALONE, INPUTS, LABELS, network
from tests.support.scripts import forked
from tests.support.sparse_loop import TableLoop, disable_stride_limit
from tests.support.waiting import wait_for

JOBS = ("ddp", "fsdp")  # Members that consist of two processes.


def network_with_unused_parameter() -> nn.Module:
    """Training leaves `unused` at 0, so any other value has come from a peer."""
    model = network()
    model.register_parameter("unused", nn.Parameter(torch.zeros(1)))
    return model


class Member:
    """A training loop with a real node."""

    def __init__(
        self,
        directory: Path,
        invitation: str | None = None,
        *,
        model: nn.Module | None = None,
        steps: float = math.inf,
        min_members: int = 1,
    ) -> None:
        self.model = model or network_with_unused_parameter()
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.05)
        self.swarm = p2pnode.join(
            self.model,
            steps=steps,
            min_members=min_members,
            invitation=invitation,
            data_dir=directory,
            config=ALONE,
        )

    def train(self, steps: int = 10) -> None:
        for _ in range(steps):
            batch = torch.randint(len(INPUTS), (16,))
            loss = cross_entropy(self.model(INPUTS[batch]), LABELS[batch])
            loss.backward()  # type: ignore[no-untyped-call]
            self.optimizer.step()
            self.optimizer.zero_grad()
            self.swarm.step(loss)

    def loss(self) -> float:
        with torch.no_grad():
            return float(cross_entropy(self.model(INPUTS), LABELS))

    @property
    def weights(self) -> Tensor:
        return nn.utils.parameters_to_vector(self.model.parameters()).detach()

    @property
    def ledger(self) -> Any:
        return self.swarm.status().ledger


def train_until(members: tuple[Member, ...], is_done: Callable[[], object], what: str) -> None:
    def train_and_check() -> object:
        for member in members:
            member.train(50)
        return is_done()

    wait_for(train_and_check, what)


def start_pair(directory: Path, stack: ExitStack) -> tuple[Member, Member]:
    ours = Member(directory / "ours")
    stack.callback(ours.swarm.close)
    peer = Member(directory / "peer", ours.swarm.invite())
    stack.callback(peer.swarm.close)
    return ours, peer


@pytest.fixture
def pair(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[Member, Member]]:
    """Two members that have both applied updates of the other."""
    disable_stride_limit(monkeypatch)
    with ExitStack() as stack:
        pair = start_pair(tmp_path, stack)
        train_until(pair, lambda: all(each.swarm.status().merges > 2 for each in pair), "merges")
        yield pair


# Members in processes of their own


def train_as_planned(
    number: int, count: int, kind: str, directory: Path, invitation: str | None
) -> None:
    torch.manual_seed(number)
    is_job = kind in JOBS
    model = network()
    if is_job:
        torch.distributed.init_process_group("gloo")
    if kind == "ddp":
        model = nn.parallel.DistributedDataParallel(model)
    elif kind == "fsdp":
        fully_shard(model, mesh=init_device_mesh("cpu", (2,)))
    rank = int(os.environ.get("RANK", "0"))
    plan = 205 + 100 * number  # A job checks for updates at every tenth step.
    member = Member(directory / str(number), invitation, model=model, steps=plan, min_members=count)
    torch.manual_seed(10 * number + rank)
    untrained_loss = member.loss()
    member.train(plan)
    if kind == "impatient":  # The others need its last updates after it has gone.
        member.swarm.close(wait=False)
        return
    outcome = member.swarm.close()
    assert outcome.is_shared
    assert outcome.is_final
    assert member.loss() < untrained_loss / 2
    weights = torch.cat([whole(value).flatten() for value in model.state_dict().values()])
    save_file({"weights": weights}, directory / f"{number}-{rank}.safetensors")
    if is_job:
        os._exit(0)  # Without destroying a process group that the model still uses.


@pytest.mark.long
@pytest.mark.parametrize(
    "kinds",
    [
        ("single",) * 2,
        ("impatient", "single", "single", "single"),
        ("ddp", "single"),
        ("single", "fsdp"),
    ],
    ids="-".join,
)
def test_processes_and_jobs_of_a_planned_run_leave_with_identical_weights(
    kinds: tuple[str, ...], tmp_path: Path
) -> None:
    ranks = [2 if kind in JOBS else 1 for kind in kinds]
    with ExitStack() as stack:
        processes = []
        invitation = None
        for number, count in enumerate(ranks):
            arguments = (number, len(kinds), kinds[number], tmp_path, invitation)
            output = tmp_path / f"{number}.out"
            processes += stack.enter_context(
                forked(train_as_planned, *arguments, output=output, count=count)
            )
            invitation = invitation or invitation_of(tmp_path / "0", processes)
        end_well(processes)

    first, *others = (load_file(path)["weights"] for path in tmp_path.glob("*.safetensors"))
    assert len(others) == sum(ranks) - kinds.count("impatient") - 1
    assert all(torch.equal(first, other) for other in others)


# Members in this process


@pytest.mark.long
def test_leaves_a_peer_that_trains_on_after_delivering_the_remainder(
    pair: tuple[Member, Member], capsys: pytest.CaptureFixture[str]
) -> None:
    ours, peer = pair
    with torch.no_grad():  # Progress that no round has seen.
        ours.model.get_parameter("unused").add_(0.25)
    ours.optimizer.step()  # Otherwise the change would count as loaded weights.
    outcome = ours.swarm.close()
    assert outcome.is_shared
    assert not outcome.is_final
    assert capsys.readouterr().err.count(str(outcome)) == 1
    assert ours.swarm.close() is outcome

    # One of two members publishes between an eighth and a half, depending on their agreement.
    received = peer.model.get_parameter("unused").detach()
    train_until((peer,), lambda: received > 0.25 / 10, "the remainder")


@pytest.mark.long
def test_finished_peer_causes_no_warning(
    pair: tuple[Member, Member], capsys: pytest.CaptureFixture[str]
) -> None:
    ours, peer = pair
    ours.swarm.close()
    stderr: list[str] = []

    def is_reported() -> bool:
        stderr.append(capsys.readouterr().err)
        return "continuing alone" in "".join(stderr)

    train_until((peer,), is_reported, "the line")
    assert f"[{AlertCode.NO_PEERS}]" not in stderr[-1]


@pytest.mark.long
def test_ctrl_c_leaves_the_model_as_it_is_and_a_diverged_loop_gets_the_shared_model(
    pair: tuple[Member, Member],
) -> None:
    ours, peer = pair
    local = ours.weights
    with pytest.raises(KeyboardInterrupt), ours.swarm:
        signal.raise_signal(signal.SIGINT)
    assert ours.swarm.outcome == Outcome(reason=OutcomeReason.INTERRUPTED)
    assert torch.equal(ours.weights, local)

    with torch.no_grad():
        next(peer.model.parameters()).fill_(math.nan)
    peer.optimizer.step()
    assert peer.swarm.close().is_shared
    assert peer.weights.isfinite().all()


# The last rounds, without a node


@pytest.mark.realtime
def test_evaluate_is_not_called_by_the_learners_thread_after_the_end(tmp_path: Path) -> None:
    with ExitStack() as stack:
        ours = TableLoop(1, tmp_path, stack, evaluates=True).restore()
        ours.round()
        ours.evaluations.clear()

        def serve_node() -> None:
            with ours.session.reading():
                ours.learner.scorer.score(ours.learner.shared_weights())

        weights = ours.loop.parameters.copy()
        ours.loop.end()
        with ThreadPoolExecutor(1) as beside:
            beside.submit(serve_node).result()
        assert not ours.evaluations
        torch.testing.assert_close(dict(ours.model.state_dict()), dict(weights), rtol=0, atol=0)


@pytest.mark.parametrize("is_final", [False, True])
@pytest.mark.parametrize("reason", OutcomeReason)
def test_each_outcome_is_one_line(reason: OutcomeReason, is_final: bool) -> None:
    outcome = Outcome(reason=reason, digest="0123abcd", is_final=is_final)
    [line] = str(outcome).splitlines()
    assert (outcome.digest in line) == (reason in (OutcomeReason.SHARED, OutcomeReason.LOADED))
