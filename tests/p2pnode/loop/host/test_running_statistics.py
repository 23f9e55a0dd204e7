"""A loop's running statistics are recomputed for other weights, and nothing else changes."""

from __future__ import annotations

import copy
import pickle
import random
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor, nn

from p2pnode.ipc.messages import Apply, RestoreSum, SaveModel, WriteCheckpoint
from p2pnode.loop.distributed.ranks import Ranks
from p2pnode.loop.host import recent_inputs
from p2pnode.loop.host.model import LoopModel
from p2pnode.protocols.encoding import tensors
from p2pnode.protocols.wire.entries import EntryRange
from tests.support.scripts import forked
from tests.support.sparse_loop import InlineLoop
from tests.support.waiting import COME_S

INPUTS = 3 + torch.randn(16, 4, generator=torch.Generator().manual_seed(0))
SHIFT = 5.0  # Of the first bias, by the weights that are loaded.


class Net(nn.Module):
    """Takes positional, named and nested inputs, changes one in place, and draws random numbers."""

    def __init__(self, norm: type[nn.Module] = nn.BatchNorm1d) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.body = nn.Sequential(nn.Linear(4, 3), nn.Dropout(0.5), norm(3))
        self.last = nn.BatchNorm1d(3)

    def forward(self, inputs: Tensor, *, extra: dict[str, Tensor] | None = None) -> Tensor:
        torch.rand(1)
        if extra is not None:
            inputs = inputs + extra["offset"].sub_(1)
        outputs: Tensor = self.last(self.body(inputs))
        return outputs


def looped(model: nn.Module, forward: Callable[[], object], steps: int = 3) -> LoopModel:
    loop = LoopModel(model, frozenset(tensors.parameters_of(model)), Ranks.detect(model))
    for _ in range(steps):
        forward()
        loop.step(1.0)
    return loop


def hand_over(loop: LoopModel) -> None:
    """Load other weights, as `Swarm.shared` does."""
    weights = loop.copy()
    weights["body.0.bias"] += SHIFT
    assert loop.load(weights)
    loop.recompute_statistics()


def fits(net: Net, inputs: Tensor = INPUTS, tolerance: float = 1e-4) -> bool:
    """Return True if the first layer's statistics are those of the weights for `inputs`."""
    linear, _, norm = net.body
    hidden = linear(inputs).detach().float()
    return all(
        torch.allclose(found.float(), expected, atol=tolerance)
        for found, expected in (
            (norm.running_mean, hidden.mean(0)),
            (norm.running_var, hidden.var(0)),
        )
    )


def num_notices(capsys: pytest.CaptureFixture[str]) -> int:
    return capsys.readouterr().err.count("p2pnode:")


def test_only_the_statistics_of_trained_layers_change(capsys: pytest.CaptureFixture[str]) -> None:
    net = Net()
    net.last.eval()
    handle = net.register_forward_pre_hook(lambda module, inputs: random.shuffle([1, 2]))
    loop = looped(net, lambda: net(INPUTS, extra={"offset": torch.ones(16, 4)}))
    flags = [module.training for module in net.modules()]
    torch_state = torch.get_rng_state()
    python_state = random.getstate()
    for _ in range(2):
        hand_over(loop)
        assert fits(net)
    assert not net.last.running_mean.any()
    assert [module.training for module in net.modules()] == flags
    assert (net.body[2].momentum, net.body[2].num_batches_tracked) == (0.1, 3)
    assert torch.equal(torch.get_rng_state(), torch_state)
    assert random.getstate() == python_state
    loop.end()
    assert list(net._forward_pre_hooks) == [handle.id]
    assert num_notices(capsys) == 0


@pytest.mark.parametrize("frozen", ["last", ""], ids=["one layer", "all layers"])
def test_layers_that_are_frozen_during_training_keep_their_statistics(
    frozen: str, capsys: pytest.CaptureFixture[str]
) -> None:
    net = Net()
    loop = looped(net, lambda: net(INPUTS))
    net.get_submodule(frozen).eval()
    for _ in range(10):
        net(INPUTS)
        loop.step(1.0)
    own = net.last.running_var.clone()
    hand_over(loop)
    assert torch.equal(net.last.running_var, own)
    assert fits(net) == bool(frozen)
    assert num_notices(capsys) == 0


def test_an_evaluation_before_each_step_does_not_freeze_the_statistics() -> None:
    net = Net()
    loop = looped(net, lambda: (net.train()(INPUTS), net.eval()), steps=10)
    hand_over(loop)
    assert fits(net)


def test_evaluations_broken_batches_and_reused_buffers_do_not_count() -> None:
    net = Net()
    buffer = torch.empty_like(INPUTS)

    def forward() -> None:
        net.train()(buffer.copy_(INPUTS))
        net(buffer.fill_(torch.nan))
        with torch.no_grad():
            net(buffer.fill_(100))
        net.eval()(buffer)
        net.train()

    hand_over(looped(net, forward))
    assert fits(net)


def test_statistics_follow_recent_inputs() -> None:
    net = Net()
    batch = INPUTS.repeat(recent_inputs.MAX_SAMPLES // 2 // len(INPUTS), 1)
    loop = looped(net, lambda: net(batch), steps=10)
    for _ in range(3 * recent_inputs.REFRESH_INTERVAL):
        net(-batch)
        loop.step(1.0)
    hand_over(loop)
    assert fits(net, -batch)


def test_a_batch_above_the_memory_limit_is_cut(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recent_inputs, "MAX_BYTES", INPUTS[:6].nbytes)
    net = Net()
    hand_over(looped(net, lambda: net(INPUTS)))
    assert fits(net, INPUTS[:6])


def test_copies_and_pickles_of_the_model_hold_no_inputs() -> None:
    net = Net()
    size = len(pickle.dumps(net))
    batch = INPUTS.repeat(8, 1)
    loop = looped(net, lambda: net(batch))
    assert len(pickle.dumps(net)) < size + batch.nbytes
    copy.deepcopy(net)(-batch)
    hand_over(loop)
    assert fits(net, batch)


def test_autocast_is_repeated() -> None:
    """Without autocast, these inputs do not fit the weights."""
    net = Net()

    def forward() -> None:
        with torch.autocast("cpu", torch.bfloat16):
            net(INPUTS.bfloat16())

    hand_over(looped(net, forward))
    assert fits(net, tolerance=0.05)


def test_half_precision_statistics_are_recomputed() -> None:
    net = Net().bfloat16()
    hand_over(looped(net, lambda: net(INPUTS.bfloat16())))
    assert fits(net, INPUTS.bfloat16(), tolerance=0.05)


def test_instance_norm_is_recomputed() -> None:
    norm = nn.InstanceNorm1d(1, track_running_stats=True)
    model = nn.ModuleDict({"body": nn.Sequential(nn.Linear(4, 3), norm)})
    hand_over(looped(model, lambda: model["body"](INPUTS[:, None]), steps=10))
    assert torch.allclose(norm.running_mean, model["body"][0](INPUTS).mean())


def test_loop_that_calls_only_the_parts_of_its_model(capsys: pytest.CaptureFixture[str]) -> None:
    """As a `LightningModule` does. The second part gets activations, which cannot be reused."""
    net = Net()
    loop = looped(net, lambda: net.last(net.body(INPUTS)), steps=10)
    own = net.last.running_var.clone()
    hand_over(loop)
    assert fits(net)
    assert torch.equal(net.last.running_var, own)
    assert num_notices(capsys) == 1


@pytest.mark.parametrize("cause", ["no inputs", "error", "frozen"])
def test_statistics_that_cannot_be_recomputed_stay(
    cause: str, capsys: pytest.CaptureFixture[str]
) -> None:
    net = Net().train(cause != "frozen")
    loop = looped(net, lambda: net.forward(INPUTS) if cause == "no inputs" else net(INPUTS))
    if cause == "error":
        net.last.register_forward_hook(lambda *_: 1 / 0)
    own = net.body[2].running_mean.clone()
    for _ in range(2):
        hand_over(loop)
    assert torch.equal(net.body[2].running_mean, own)
    assert net.training == (cause != "frozen")
    assert num_notices(capsys) == (0 if cause == "frozen" else 1)


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_scripted_model_is_reported(capsys: pytest.CaptureFixture[str]) -> None:
    model = torch.jit.script(nn.Sequential(nn.BatchNorm1d(4)))
    looped(model, lambda: model(INPUTS)).recompute_statistics()
    assert num_notices(capsys) == 1


def test_a_model_without_statistics_gets_no_hook() -> None:
    model = nn.Linear(4, 3)
    loop = looped(model, lambda: model(INPUTS))
    assert not model._forward_pre_hooks
    assert not loop.can_measure_statistics


def test_outputs_of_other_weights_are_compared_with_their_own_statistics() -> None:
    """A bias before BatchNorm has no effect, so a model that differs only there is no outlier."""
    net = Net()
    loop = looped(net, lambda: net(INPUTS))
    forward: Any = loop.copy_forward()
    weights = loop.copy()
    shifted = weights | {"body.0.bias": weights["body.0.bias"] + SHIFT}
    assert torch.allclose(forward(weights), forward(shifted), atol=1e-3)


@pytest.mark.long
@pytest.mark.parametrize("when", ["before join", "after join", "one layer"])
def test_compiled_model_is_not_compiled_again(when: str) -> None:
    graphs = []

    def backend(graph: Any, inputs: Any) -> Any:
        graphs.append(graph)
        return graph.forward

    torch.compiler.reset()
    net = Net()
    model: Any = net
    if when == "one layer":
        net.body[0] = torch.compile(net.body[0], backend=backend)  # type: ignore[assignment]
    else:
        model = torch.compile(net, backend=backend, fullgraph=True)
    model(INPUTS)
    num_graphs = len(graphs)
    loop = looped(net if when == "after join" else model, lambda: model(INPUTS), steps=10)
    hand_over(loop)
    assert fits(net)
    model(INPUTS)
    assert len(graphs) == num_graphs > 0


class NetLoop(InlineLoop):
    """Pulls the first bias toward its target, which only the running statistics notice."""

    def step(self) -> None:
        self.model(INPUTS)
        bias = self.model.body[0].bias.data
        bias += 0.05 * (self._target - bias)
        self.loop.step(1.0)


@pytest.mark.parametrize("steps_since_round", [0, 100])
def test_exports_and_checkpoints_have_the_statistics_of_the_shared_model(
    steps_since_round: int, tmp_path: Path
) -> None:
    with ExitStack() as stack:
        first = NetLoop(1, SHIFT, tmp_path, stack, model=Net()).restore()
        second = NetLoop(2, -SHIFT, tmp_path, stack, model=Net()).restore()
        entries = [EntryRange(loop.log, 0, loop.publish(0)) for loop in (first, second)]
        first.ask(Apply((entries[1],)))
        for _ in range(steps_since_round):
            first.step()
        local = copy.deepcopy(first.model.state_dict())
        first.ask(SaveModel(tmp_path / "model.safetensors", {}))
        first.ask(WriteCheckpoint(tmp_path / "checkpoint", {}))
        torch.testing.assert_close(first.model.state_dict(), local, rtol=0, atol=0)

        exported = Net()
        exported.load_state_dict(load_file(tmp_path / "model.safetensors"))
        assert not torch.equal(exported.body[0].bias, local["body.0.bias"])
        assert torch.equal(exported.body[0].bias, first.session.shared_weights()["body.0.bias"])
        assert fits(exported)
        resumed = NetLoop(1, SHIFT, tmp_path, stack, model=Net(), saved=tmp_path / "checkpoint")
        assert fits(resumed.restore(*entries).model)


def test_statistics_follow_when_the_sum_is_replaced(tmp_path: Path) -> None:
    with ExitStack() as stack:
        loop = NetLoop(1, SHIFT, tmp_path, stack, model=Net()).restore()
        loop.publish(0)
        assert not fits(loop.model)
        loop.ask(RestoreSum(None, (), discard_progress=True))
        torch.testing.assert_close(loop.model.body[0].bias, Net().body[0].bias)
        assert fits(loop.model)


def take_part(kind: str) -> None:
    """Run one process of a job whose ranks have different data."""
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    rank = torch.distributed.get_rank()
    net = Net()
    model: nn.Module = net
    if kind == "fsdp":
        fully_shard(net, mesh=init_device_mesh("cpu", (2,)))
    else:
        model = nn.parallel.DistributedDataParallel(net)
    loop = looped(model, lambda: model(INPUTS + rank).sum().backward())
    if kind == "synchronized":  # It trains only on a GPU, and would refuse to here.
        net.body[2].__class__ = nn.SyncBatchNorm
    if kind == "gathering":
        net.register_forward_hook(lambda _, __, outputs: torch.distributed.all_reduce(outputs))
    own = net.body[2].running_mean.clone()
    hand_over(loop)
    if kind in ("ddp", "synchronized"):
        assert fits(net), "on the data of rank 0"
    elif rank == 0:
        assert torch.equal(net.body[2].running_mean, own)


def in_a_job() -> None:
    torch.distributed.init_process_group("gloo")
    for kind in ("ddp", "synchronized", "gathering", "fsdp"):
        take_part(kind)
    torch.distributed.destroy_process_group()


@pytest.mark.long
def test_ranks_get_the_statistics_of_rank_zero_without_hanging(tmp_path: Path) -> None:
    with forked(in_a_job, output=tmp_path / "output", count=2) as processes:
        for process in processes:
            process.join(COME_S)
            assert process.exitcode == 0
