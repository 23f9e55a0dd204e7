"""`sparse` mode for a training loop: publishing, applying peers' entries, and resuming."""

import weakref
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch.utils._python_dispatch import TorchDispatchMode

from p2pnode.ipc.messages import SaveModel, WriteCheckpoint
from p2pnode.learning.ledger import SEVERE_REGRESSION
from p2pnode.learning.scoring import scorer
from p2pnode.loop.outcome import Outcome, OutcomeReason
from p2pnode.protocols.api.jobs import Apply
from p2pnode.protocols.encoding.tensors import Model
from p2pnode.protocols.sparse.code import SLICE
from p2pnode.protocols.sparse.sync_interval import ROUND_STEPS
from p2pnode.protocols.wire.entries import EntryRange
from tests.support.sparse_loop import WEIGHTS, Loop, TableLoop


@pytest.fixture
def two(tmp_path: Path, stack: ExitStack) -> tuple[Loop, Loop]:
    """Two loops, with targets 2 and 3."""
    return Loop(1, 2.0, tmp_path, stack).restore(), Loop(2, 3.0, tmp_path, stack).restore()


class Elements(TorchDispatchMode):
    """Counts the elements that torch computes in this thread.

    `index_add_` returns all elements, but changes only a few.
    """

    count = 0

    def __torch_dispatch__(
        self, function: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        result = function(*args, **(kwargs or {}))
        if (
            isinstance(result, torch.Tensor)
            and not function.is_view
            and function is not torch.ops.aten.index_add_.default
        ):
            self.count += result.numel()
        return result


def test_round_cost_does_not_grow_with_the_number_of_entries(tmp_path: Path) -> None:
    """Regression test: T5-small, with 231 entries per round, published nothing for minutes."""
    costs = []
    for entries in (10, 40):
        with ExitStack() as stack:
            loop = Loop(entries, 1.0, tmp_path, stack, weights=entries * SLICE).restore()
            for _ in range(ROUND_STEPS):
                loop.step()
            loop.allow()
            with Elements() as computed:
                loop.exchange()
        assert len(loop.port.results[0].codes) == entries * loop.entry_bytes
        costs.append(computed.count / (entries * SLICE))
    assert costs[1] <= min(costs[0], 30)


def test_lone_node_saves_and_resumes_its_local_model(
    two: tuple[Loop, Loop], tmp_path: Path
) -> None:
    first, _ = two
    codes = first.round().codes
    assert first.trainer.session.merged_weights() is None, "the shared model has a small part of it"
    first.ask(SaveModel(tmp_path / "model.safetensors", {}))
    first.ask(WriteCheckpoint(tmp_path / "checkpoint", {}))
    learned = load_file(tmp_path / "model.safetensors")["weight"]
    assert learned.min() > 0.2
    with ExitStack() as stack:  # Its weights are reinitialized without a seed.
        again = Loop(1, 1.0, tmp_path, stack, initial=0.3, saved=tmp_path / "checkpoint").restore(
            EntryRange(first.log, 0, codes)
        )
        assert again.ready.schema_digest == first.ready.schema_digest
        assert torch.equal(again.shared, first.shared)
        assert torch.equal(again.model.weight, learned)


def test_a_loop_that_ends_with_a_broken_model_leaves_the_shared_model(
    two: tuple[Loop, Loop], tmp_path: Path
) -> None:
    first, _ = two
    first.round()
    broken = {"weight": torch.full((1, WEIGHTS), torch.nan)}
    first.trainer.finish(broken, Outcome(reason=OutcomeReason.INTERRUPTED))
    first.ask(SaveModel(tmp_path / "model.safetensors", {}))
    assert first.shared.any()
    assert torch.equal(load_file(tmp_path / "model.safetensors")["weight"], first.shared)


def test_saves_and_resumes_the_shared_model_once_peers_contributed(
    two: tuple[Loop, Loop], tmp_path: Path, stack: ExitStack
) -> None:
    first, second = two
    peer_entries = EntryRange(second.log, 0, second.round().codes)
    local_entries = EntryRange(first.log, 0, first.round().codes)
    first.ask(Apply((peer_entries,)))
    newest = first.trainer.session.merged_weights()
    assert newest is not None
    assert torch.equal(newest["weight"], first.shared)
    again = Loop(1, 1.0, tmp_path, stack, initial=0.3).restore(local_entries, peer_entries)
    assert torch.equal(again.model.weight, first.shared)


def test_a_run_keeps_its_initial_weights_whatever_a_later_start_brings(
    tmp_path: Path, stack: ExitStack
) -> None:
    Loop(1, 1.0, tmp_path, stack).restore()
    again = Loop(1, 1.0, tmp_path, stack, initial=0.25).restore()
    assert not again.shared.any()
    assert torch.equal(again.model.weight, again.shared)


@pytest.mark.parametrize("is_joining", [True, False])
def test_updates_replace_a_resumed_local_model_only_during_join(
    is_joining: bool, two: tuple[Loop, Loop], tmp_path: Path, stack: ExitStack
) -> None:
    first, second = two
    first.round(count=0)  # A starting node withholds its updates.
    first.ask(WriteCheckpoint(tmp_path / "checkpoint", {}))
    again = Loop(1, 1.0, tmp_path, stack, saved=tmp_path / "checkpoint").restore(
        begins=not is_joining
    )
    assert again.model.weight.all()
    kept = 0.0 if is_joining else again.model.weight.detach().clone()
    second.round(again)
    torch.testing.assert_close(again.model.weight, second.shared + kept)


def test_infinite_loss_does_not_discard_a_round(two: tuple[Loop, Loop]) -> None:
    """For example, in a step that a GradScaler skips."""
    first, _ = two
    first.loop.step(float("inf"))
    assert first.round().codes
    assert float(first.model.weight.detach().min()) > 0.2


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16], ids=str)
@pytest.mark.slow
def test_updates_below_the_last_bit_of_a_half_precision_loop_add_up(
    dtype: torch.dtype, tmp_path: Path, stack: ExitStack
) -> None:
    """The author trains in float32. The reader learns nothing, and must not undo any update."""
    last_bit = torch.finfo(dtype).eps
    author = Loop(1, 1.0, tmp_path, stack, initial=1.0).restore()
    reader = Loop(2, 1.0, tmp_path, stack, dtype, initial=1.0).restore()
    assert author.ready.schema_digest == reader.ready.schema_digest
    author.step = lambda: author.loop.step(1.0)  # type: ignore[method-assign]
    reader.step = lambda: reader.loop.step(1.0)  # type: ignore[method-assign]
    for _ in range(40):
        author.model.weight.data[:, :4] += last_bit / 10
        author.train_with(reader, rounds=1)
    assert float(reader.shared[0, :4].min()) > 1 + 1.5 * last_bit
    assert reader.model.weight.dtype == dtype
    assert torch.allclose(reader.model.weight.float(), reader.shared, rtol=0, atol=last_bit)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float64], ids=str)
def test_updates_do_not_depend_on_torchs_default_dtype(
    two: tuple[Loop, Loop], dtype: torch.dtype
) -> None:
    """With `precision="bf16-true"`, Lightning sets it for all threads in each forward pass."""
    first, second = two
    with ExitStack() as stack:
        stack.callback(torch.set_default_dtype, torch.get_default_dtype())
        torch.set_default_dtype(dtype)
        first.round(second)
    assert first.shared.any()
    assert torch.equal(first.shared, second.shared)


def regression_of(member: Loop, local: Model, shared: Model) -> float:
    model = member.learner.model
    validation = member.learner.host.validation
    assert validation is not None
    scores = validation.score([local, shared, model.split(model.base)])
    assert scores is not None
    assessment = scorer._assess_outputs(*scorer._outputs(scores))
    return float("inf") if assessment.absurdity else assessment.regression


class Logarithm(torch.nn.Linear):
    """Its first output is masked, and its second is NaN for negative weights."""

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return super().forward(inputs).log() + torch.tensor([-torch.inf, 0.0])


@pytest.mark.parametrize(("shared", "is_severe"), [(2.1, False), (1.0, True), (-1.0, True)])
def test_masked_or_undefined_outputs_do_not_hide_a_regression(
    shared: float, is_severe: bool, tmp_path: Path, stack: ExitStack
) -> None:
    model = Logarithm(4, 1, bias=False)
    torch.nn.init.ones_(model.weight)
    member = Loop(1, 1.0, tmp_path, stack, model=model).restore()
    for _ in range(2):
        model(torch.ones(3, 4))
        member.loop.step(1.0)
    ones = member.loop.end()["weight"]
    regression = regression_of(member, {"weight": 2 * ones}, {"weight": shared * ones})
    assert (regression > SEVERE_REGRESSION) == is_severe


@pytest.mark.slow
def test_a_healthy_swarm_makes_no_forward_pass_beside_the_loop(
    tmp_path: Path, stack: ExitStack
) -> None:
    calls = []
    ours = TableLoop(1, tmp_path, stack).restore()
    peer = TableLoop(2, tmp_path, stack).restore()
    # A copy of the model would call this hook too.
    ours.model.register_forward_hook(lambda *_: calls.append(None))
    ours.train_with(peer, rounds=30)
    assert len(calls) == ours.loop.steps > 0


@pytest.mark.parametrize("is_transposed", [False, True])
def test_a_comparison_of_outputs_keeps_one_set_of_logits_at_a_time(
    is_transposed: bool, tmp_path: Path, stack: ExitStack
) -> None:
    storages: list[weakref.ref[torch.UntypedStorage]] = []
    alive = []

    def watch(model: torch.nn.Module, inputs: object, logits: torch.Tensor) -> torch.Tensor:
        storages.append(weakref.ref(logits.untyped_storage()))
        alive.append(sum(storage() is not None for storage in storages))
        return logits.transpose(0, 1) if is_transposed else logits

    model = torch.nn.Embedding(2, 2000)
    model.register_forward_hook(watch)
    tokens = torch.zeros(8, 500, dtype=torch.long)
    member = Loop(1, 1.0, tmp_path, stack, model=model).restore()
    for _ in range(2):
        model(tokens)
        member.loop.step(1.0)
    weights = member.loop.end()["weight"]
    with Elements() as computed:
        regression = regression_of(member, {"weight": weights + 1}, {"weight": weights})
    assert regression > SEVERE_REGRESSION
    assert alive == [1] * 5
    assert computed.count < 4 * tokens.numel() * 2000, "three passes, and no copy of their logits"


@pytest.mark.slow
def test_a_loop_that_learns_nothing_itself_still_applies_its_peers_updates(
    tmp_path: Path, stack: ExitStack
) -> None:
    listener = TableLoop(1, tmp_path, stack, rate=lambda step: 0.0).restore()
    listener.train_with(TableLoop(2, tmp_path, stack).restore(), rounds=20)
    assert listener.shared_accuracy() > 0.5
