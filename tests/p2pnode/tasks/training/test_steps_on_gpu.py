"""On a GPU, no fault goes unnoticed, moving layers stay in the swarm, and a step waits once."""

import math
import warnings
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional

from p2pnode import BalancedCrossEntropy, Private, ScalarsConfig, Task
from p2pnode.learning.forward import evaluating, holding
from p2pnode.learning.sparse.learner import SparseLearner
from p2pnode.loop.host.model import LoopModel
from p2pnode.protocols.api.jobs import Apply, Fingerprint
from tests.support.device_sessions import (
    CLASSES,
    FEATURES,
    SAMPLES,
    Session,
    exchange,
    table,
    table_task,
    without_heartbeat,
)
from tests.support.gpu import GpuProcess, gpu_process, record_traffic

pytestmark = pytest.mark.long

CUDA = torch.device("cuda")
SCALARS_CONFIG = ScalarsConfig(0.01, 0.01, 2.0)
FAULTY = 77  # The index of a sample that the checks at the start do not read.


@pytest.fixture(scope="module")
def gpu() -> Iterator[GpuProcess]:
    with gpu_process(has_float64=False) as process:
        yield process


@pytest.fixture(scope="module")
def emulated_gpu(gpu: GpuProcess) -> Iterator[GpuProcess]:
    if not torch.cuda.is_available():
        yield gpu
        return
    with gpu_process(is_emulated=True) as process:
        yield process


def weights_of(model: nn.Module) -> Tensor:
    return torch.cat([value.detach().cpu().flatten() for value in model.parameters()])


# Faulty samples and weights


def task_with_fault(fault: str) -> Task:
    inputs, labels = table()
    model: nn.Module = nn.Linear(FEATURES, CLASSES)
    if fault == "token":
        inputs = labels[:, None].clone()
        inputs[FAULTY] = CLASSES
        model = nn.Sequential(nn.Embedding(CLASSES, FEATURES), nn.Flatten(), model)
    else:
        labels[FAULTY] = {"low": -1, "high": CLASSES}[fault]
    samples = list(zip(inputs, labels, strict=True))
    return table_task(model, train_data=samples, test_data=samples, scalars=SCALARS_CONFIG)


def train_with_fault(directory: Path, fault: str, kind: str) -> None:
    private = Private(8, steps=50, batch_size=SAMPLES) if kind == "private" else None
    mode = "sparse" if private else kind
    make_task = partial(task_with_fault, fault)
    session = Session(directory, make_task, device="cpu", mode=mode, private=private)
    session.data.train.keep_all()  # The validation data may have revealed the sample.
    before = weights_of(session.local.model)

    if mode == "scalars":
        assert sum(len(session.publish(2).codes) for _ in range(4)) < 8
    else:
        assert math.isfinite(session.local.learn(4, 0))
        assert session.local.trouble

    after = weights_of(session.local.model)
    assert after.isfinite().all()
    assert not after.equal(before)
    evaluation = session.evaluate()
    assert math.isfinite(evaluation.test_loss)
    assert evaluation.samples == SAMPLES - 1


@pytest.mark.parametrize("kind", ["models", "sparse", "scalars", "private"])
@pytest.mark.parametrize("fault", ["low", "high", "token"])
def test_faulty_sample_does_not_crash_training_on_a_cpu(
    tmp_path: Path, fault: str, kind: str
) -> None:
    train_with_fault(tmp_path, fault, kind)


def train_until_assert(directory: Path) -> None:
    with pytest.raises(RuntimeError, match="device-side assert"):
        Session(directory, partial(task_with_fault, "high")).local.learn(4, 0)


def test_a_device_side_assert_is_not_skipped_like_a_batch(
    emulated_gpu: GpuProcess, tmp_path: Path
) -> None:
    """The exception ends the training process, which the node reports and replaces."""
    emulated_gpu.run(train_until_assert, tmp_path)


def logits() -> nn.Module:
    layers = [nn.Linear(FEATURES, 8), nn.Linear(8, 8), nn.Linear(8, 1)]
    return nn.Sequential(*layers, nn.Flatten(0))


def binary_task() -> Task:
    inputs, labels = table()
    data = (inputs, (labels % 2).float())
    return table_task(logits(), loss=nn.BCEWithLogitsLoss(), train_data=data, test_data=data)


def merge_huge_weights(directory: Path) -> None:
    session = Session(directory, binary_task, merge="Mean")
    attacker = Session(directory, binary_task, author=2, device="cpu")
    offered = attacker.offered
    offered.write({name: 1e25 * value for name, value in offered.reader()().items()})
    before = weights_of(session.local.model)

    session.merge(attacker)

    assert weights_of(session.local.model).equal(before)
    assert math.isfinite(session.local.learn(1, 0))


def validate_huge_weights(directory: Path) -> None:
    session = Session(directory, binary_task, mode="sparse")
    learner = session.learner
    assert isinstance(learner, SparseLearner)

    scores = learner.scorer.score(learner.model.split(1e25 * learner.model.base))

    assert scores is not None
    huge, untrained = scores
    assert huge.capped(untrained).loss > untrained.loss
    assert session.publish().codes


@pytest.mark.parametrize("work", [merge_huge_weights, validate_huge_weights])
def test_huge_peer_weights_do_not_crash_training(
    gpu: GpuProcess, tmp_path: Path, work: Callable[[Path], None]
) -> None:
    gpu.run(work, tmp_path)


# Layers that move their weights


class Moving(nn.Linear):
    """Moves its weights on a GPU, as `flatten_parameters()` does with cuDNN."""

    def forward(self, inputs: Tensor) -> Tensor:
        with torch.no_grad():
            for value in self.parameters() if inputs.is_cuda else ():
                value.set_(value.clone())  # type: ignore[call-overload]
        return super().forward(inputs.to(self.weight.dtype)).float()


class Recurrent(nn.Module):
    def __init__(self, layer: type[nn.RNN | nn.LSTM | nn.GRU] = nn.RNN) -> None:
        super().__init__()
        self.rnn = layer(FEATURES, FEATURES)
        self.head = Moving(FEATURES, CLASSES)

    def forward(self, inputs: Tensor) -> Tensor:
        self.rnn.flatten_parameters()
        outputs: Tensor = self.head(self.rnn(inputs[None])[0][0])
        return outputs


def exchange_gated_layer(directory: Path, layer: type[nn.LSTM | nn.GRU]) -> None:
    def make_task() -> Task:
        return table_task(Recurrent(layer))

    warnings.filterwarnings("ignore", ".*RNN module weights")
    model = Recurrent(layer)
    inputs, _ = table()
    expected = model(inputs)
    assert torch.allclose(model.to(CUDA)(inputs.to(CUDA)).cpu(), expected, atol=1e-3)

    on_gpu = Session(directory, make_task, mode="sparse")
    on_cpu = Session(directory, make_task, mode="sparse", author=2, device="cpu")
    exchange([on_gpu, on_cpu], rounds=2)
    assert on_gpu.exported().equal(on_cpu.exported())


@pytest.mark.parametrize("layer", [nn.LSTM, nn.GRU])
def test_gated_layers_are_exported_equally(
    gpu: GpuProcess, tmp_path: Path, layer: type[nn.LSTM | nn.GRU]
) -> None:
    gpu.run(exchange_gated_layer, tmp_path, layer)


def exchange_moving_weights(directory: Path, mode: str, dtype: torch.dtype) -> None:
    def make_task() -> Task:
        model = Recurrent() if dtype == torch.float32 else Moving(FEATURES, CLASSES, dtype=dtype)
        return table_task(model, scalars=SCALARS_CONFIG)

    warnings.filterwarnings("ignore", ".*RNN module weights")
    on_gpu = Session(directory, make_task, mode=mode)
    on_cpu = Session(directory, make_task, mode=mode, author=2, device="cpu")
    untrained_loss = on_cpu.evaluate().test_loss
    count = 1 if mode == "sparse" else 10

    for _ in range(3):  # Only the member on the GPU learns.
        on_cpu.answer(Apply((on_gpu.publish(count),)))
    assert on_cpu.evaluate().test_loss < untrained_loss
    exchange([on_gpu, on_cpu], rounds=1, count=count)
    on_gpu.evaluate()

    assert on_gpu.answer(Fingerprint()) == on_cpu.answer(Fingerprint())
    assert on_gpu.exported().equal(on_cpu.exported())


@pytest.mark.parametrize(
    ("mode", "dtype"),
    [("sparse", torch.float32), ("sparse", torch.bfloat16), ("scalars", torch.float32)],
)
def test_moving_weights_are_learned_and_exported_equally(
    gpu: GpuProcess, tmp_path: Path, mode: str, dtype: torch.dtype
) -> None:
    gpu.run(exchange_moving_weights, tmp_path, mode, dtype)


def try_other_weights(directory: Path) -> None:
    session = Session(directory, lambda: table_task(Moving(FEATURES, CLASSES)), merge="Mean")
    attacker = Session(directory, author=2, device="cpu")
    offered = attacker.offered
    other = {name: 1000 * value for name, value in offered.reader()().items()}
    offered.write(other)
    model = session.local.model
    inputs = table()[0].to(CUDA)
    before = weights_of(model)

    assert not session.merge(attacker).kept
    assert weights_of(model).equal(before)
    with evaluating(model), holding(model, other):
        model(inputs)
    assert weights_of(model).equal(before)
    with LoopModel(model, frozenset(other)).holding(other):
        model(inputs)
    assert weights_of(model).equal(before)


def test_moving_weights_are_restored_after_others_were_tried(
    gpu: GpuProcess, tmp_path: Path
) -> None:
    gpu.run(try_other_weights, tmp_path)


# Traffic

STEP_VARIANTS: dict[str, Callable[[], dict[str, Any]]] = {
    "plain": dict,
    "clipped and accumulated": lambda: {"clip_norm": 0.1, "accumulate": 3},
    "dataset": lambda: {"train_data": list(zip(*table(), strict=True))},
    "balanced": lambda: {"loss": BalancedCrossEntropy(table()[1])},
}


def count_waits(directory: Path, variant: str) -> Counter[str]:
    """Return the waits of five steps, whose result must be that of a CPU."""
    on_gpu, on_cpu = (
        Session(directory, lambda: table_task(**STEP_VARIANTS[variant]()), device=device).local
        for device in ("cuda", "cpu")
    )
    on_gpu.learn(1, 0)
    on_cpu.learn(1, 0)
    with record_traffic() as traffic:
        loss = on_gpu.learn(5, 1)
    assert loss == pytest.approx(on_cpu.learn(5, 1))
    torch.testing.assert_close(weights_of(on_gpu.model), weights_of(on_cpu.model))
    return without_heartbeat(traffic.waits)


@pytest.mark.parametrize("variant", STEP_VARIANTS)
def test_a_step_waits_once(emulated_gpu: GpuProcess, tmp_path: Path, variant: str) -> None:
    waits = emulated_gpu.run(count_waits, tmp_path, variant)

    assert waits.total() == 5, waits


def train_with_nan(directory: Path, precision: str | None) -> None:
    def make_task() -> Task:
        model = nn.Sequential(nn.BatchNorm1d(FEATURES), nn.Linear(FEATURES, CLASSES))
        return table_task(model, accumulate=2, clip_norm=1.0, precision=precision)

    session = Session(directory, make_task)
    session.data.train._data[0][FAULTY] = math.nan

    assert math.isfinite(session.local.learn(4, 0))

    assert session.local.steps == 4
    assert set(session.data.train.left_out) == {FAULTY}
    assert session.exported().isfinite().all()


def test_a_step_is_repeated_without_a_nan_sample(tmp_path: Path) -> None:
    with gpu_process() as process:  # torch's `GradScaler` needs float64.
        for precision in (None, "fp16"):
            process.run(train_with_nan, tmp_path, precision)


def wide_task() -> Task:
    model = nn.Sequential(nn.Linear(FEATURES, 2048), nn.ReLU(), nn.Linear(2048, CLASSES))
    return table_task(model, scalars=SCALARS_CONFIG)


def models_copied(directory: Path, kind: str) -> float:
    """Return what one gradient or one private step copies, in sizes of the model."""
    if kind == "scalars":
        session = Session(directory, wide_task, mode="scalars")
        work: Callable[[], object] = session.publish
    else:
        session = Session(directory, wide_task, mode="sparse", private=Private(8, steps=50))
        work = partial(session.local.learn, 1, 0)
    with record_traffic() as traffic:
        work()
    return (traffic.up.total() + traffic.down.total()) / weights_of(session.local.model).nbytes


@pytest.mark.parametrize(
    ("kind", "limit"),
    [("scalars", 0.15), pytest.param("private", 0.01, marks=pytest.mark.third_party)],
)
def test_no_model_is_copied_per_gradient(
    emulated_gpu: GpuProcess, tmp_path: Path, kind: str, limit: float
) -> None:
    assert 0 < emulated_gpu.run(models_copied, tmp_path, kind) < limit


# The noise of private training


def compare_private_steps(directory: Path) -> None:
    def movement(device: str) -> Tensor:
        torch.manual_seed(0)
        private = Private(0.5, steps=50)
        local = Session(directory, wide_task, mode="sparse", device=device, private=private).local
        before = weights_of(local.model)
        torch.manual_seed(0)
        local.learn(1, 0)
        return weights_of(local.model) - before

    first, restarted, on_cpu = map(movement, ("cuda", "cuda", "cpu"))

    assert float(first.std()) == pytest.approx(float(on_cpu.std()), rel=0.04)
    assert abs(functional.cosine_similarity(first, restarted, dim=0)) < 0.04


@pytest.mark.third_party
def test_a_private_step_has_the_noise_of_a_cpu_and_no_seed_replays_it(
    gpu: GpuProcess, tmp_path: Path
) -> None:
    gpu.run(compare_private_steps, tmp_path)
