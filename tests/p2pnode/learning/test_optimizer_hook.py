"""A correction cancels the drift that it states, with any optimizer and in any loop."""

import itertools
import math
import warnings
import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import torch
from torch import Tensor, nn
from torch.optim import LBFGS, SGD, Adam, AdamW, Muon, NAdam, Optimizer, RAdam, RMSprop
from torch.optim.lr_scheduler import LinearLR, OneCycleLR
from torch.testing import assert_close

from p2pnode.learning.hooks.games import GAME_TURNS, TURN_STEPS_MAX
from p2pnode.learning.hooks.optimizer_hook import UNSEEN_STEPS_MAX, Correction, OptimizerHook
from p2pnode.learning.hooks.scale_meter import STEPS_MIN
from p2pnode.learning.sharing import select_shared
from p2pnode.protocols.encoding.tensors import state_of
from tests.support.gpu import gpu_process, record_traffic
from tests.support.privacy import private_loop, steps_of, task_of
from tests.support.slope import RATE, SLOPE, Slope, half_correction, train

ADAPTIVE_REST = torch.zeros_like(SLOPE)
TURNS = 3 * GAME_TURNS

Watch = Callable[..., OptimizerHook]


class Subclass(SGD):
    def step(self, closure: Any = None) -> Any:
        return super().step(closure)


class Signs(Optimizer):
    """An optimizer that p2pnode can't know, with a state that only looks like Adam's."""

    def __init__(self, parameters: Any, lr: float | None) -> None:
        super().__init__(parameters, {"lr": lr, "eps": (1e-30, 1e-3)})

    def step(self, closure: Any = None) -> Any:
        [group] = self.param_groups
        for parameter in group["params"]:
            self.state[parameter]["exp_avg_sq"] = torch.ones(1)
            parameter.data.sub_(parameter.grad.sign(), alpha=group["lr"] or RATE)


@pytest.fixture
def watch() -> Iterator[Watch]:
    hooks = []
    with ExitStack() as stack:

        def install(model: nn.Module, share: list[str] | None = None) -> OptimizerHook:
            hooks.append(OptimizerHook(model, select_shared(model, share)))
            stack.enter_context(hooks[-1].install())
            return hooks[-1]

        yield install


@pytest.fixture
def model() -> Slope:
    return Slope()


@pytest.fixture
def hook(model: Slope, watch: Watch) -> OptimizerHook:
    hook = watch(model)
    hook.correct(half_correction())
    return hook


# Optimizers

OPTIMIZERS: dict[str, Callable[..., Optimizer]] = {
    "sgd": SGD,
    "sgd-foreach": partial(SGD, momentum=0.5, foreach=True),
    "sgd-fused": partial(SGD, momentum=0.5, fused=True),
    "sgd-nesterov": partial(SGD, momentum=0.5, nesterov=True),
    "sgd-dampening": partial(SGD, momentum=0.5, dampening=0.3),
    "sgd-maximize": partial(SGD, maximize=True),
    "rmsprop": partial(RMSprop, alpha=0.5),
    "rmsprop-momentum": partial(RMSprop, alpha=0.5, momentum=0.5),
    "adam": Adam,
    "adam-tensor-rate": lambda parameters, rate: Adam(parameters, torch.tensor(rate)),
    "adam-eps": partial(Adam, eps=1.0),
    "adam-amsgrad": partial(Adam, amsgrad=True),
    "adam-foreach": partial(Adam, foreach=True),
    "adam-maximize": partial(Adam, maximize=True),
    "adamw-fused": partial(AdamW, weight_decay=0.0, fused=True),
    "nadam": partial(NAdam, betas=(0.5, 0.999)),
    "radam": partial(RAdam, betas=(0.9, 0.75)),
}


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_a_measured_drift_cancels_the_gradient_that_caused_it(
    model: Slope, watch: Watch, name: str
) -> None:
    hook = watch(model)
    optimizer = OPTIMIZERS[name](model.parameters(), RATE)
    hook.correct(Correction({"weight": train(model, optimizer, steps=30)}))

    train(model, optimizer)

    assert hook.can_correct
    expected = 0 * SLOPE if isinstance(optimizer, SGD) else ADAPTIVE_REST
    assert_close(model.weight.grad, expected, atol=0.005, rtol=0)


@pytest.mark.parametrize(
    "kind",
    [
        Signs,
        torch.optim.Adamax,
        torch.optim.ASGD,
        partial(torch.optim.Adamax, maximize=True),
        partial(torch.optim.Rprop, step_sizes=(RATE / 2, RATE / 2)),
    ],
)
def test_the_scale_of_any_other_optimizer_is_measured(
    model: Slope, watch: Watch, kind: Callable[..., Optimizer]
) -> None:
    hook = watch(model)
    optimizer = kind(model.parameters(), RATE)
    hook.correct(Correction({"weight": train(model, optimizer, steps=30)}))

    train(model, optimizer, steps=STEPS_MIN + 1)

    assert hook.can_correct
    assert_close(model.weight.grad, 0 * SLOPE, atol=0.005, rtol=0)


@pytest.mark.usefixtures("hook")
def test_an_overflow_does_not_stay_in_a_measured_scale(model: Slope) -> None:
    optimizer = Signs(model.parameters(), RATE)
    model.weight.grad = torch.inf * SLOPE
    optimizer.step()

    train(model, optimizer, steps=STEPS_MIN)

    assert (model.weight.grad / SLOPE > 0).all()
    assert (model.weight.grad / SLOPE < 1).all()


@pytest.mark.parametrize("rule", ["original", "match_rms_adamw"])
@pytest.mark.parametrize("shape", [(8, 32), (32, 8)])
def test_a_measured_drift_cancels_most_of_muons_gradient(
    watch: Watch, rule: str, shape: tuple[int, int]
) -> None:
    slope = nn.init.orthogonal_(torch.empty(shape))
    model = nn.Linear(*reversed(shape), bias=False)
    model.forward = lambda: (model.weight * slope).sum()
    hook = watch(model)
    optimizer = Muon(model.parameters(), RATE, weight_decay=0.0, momentum=0.5, adjust_lr_fn=rule)
    hook.correct(Correction({"weight": train(model, optimizer, steps=30)}))

    train(model, optimizer, steps=STEPS_MIN + 1)

    assert hook.can_correct
    assert model.weight.grad.norm() < 0.1 * slope.norm()


@pytest.mark.parametrize(
    "schedule",
    [
        partial(LinearLR, start_factor=0.01),
        partial(OneCycleLR, max_lr=RATE, total_steps=20, cycle_momentum=False),
    ],
    ids=["linear", "one-cycle"],
)
@pytest.mark.usefixtures("hook")
def test_a_scheduler_does_not_change_the_corrected_gradient(
    model: Slope, schedule: Callable[[Optimizer], Any]
) -> None:
    optimizer = SGD(model.parameters(), RATE)
    scheduler = schedule(optimizer)
    for _ in range(15):
        train(model, optimizer)
        scheduler.step()
        assert_close(model.weight.grad, SLOPE / 2)


@pytest.mark.usefixtures("hook")
def test_a_manual_schedule_counts_with_its_highest_rate_so_far(model: Slope) -> None:
    optimizer = SGD(model.parameters(), RATE)
    for factor, remaining in [(0.0, 1.0), (0.5, 0.0), (1.0, 0.5), (0.1, 0.5), (0.0, 0.5)]:
        optimizer.param_groups[0]["lr"] = factor * RATE
        train(model, optimizer)
        assert_close(model.weight.grad, remaining * SLOPE)


@pytest.mark.parametrize(("has_own_rates", "remaining"), [(False, 0.5), (True, 0.0)])
def test_a_manual_schedule_that_resumes_after_its_peak_counts_with_the_optimizers_rate(
    model: Slope, hook: OptimizerHook, has_own_rates: bool, remaining: float
) -> None:
    optimizer = SGD(model.parameters(), RATE)
    optimizer.param_groups[0]["lr"] = RATE / 2
    if has_own_rates:
        optimizer.add_param_group({"params": [nn.Parameter(torch.zeros(1))], "lr": RATE})
    hook.begin_at(100)
    train(model, optimizer, steps=2)
    assert_close(model.weight.grad, remaining * SLOPE)


def test_a_new_adam_is_corrected_from_its_second_step(model: Slope, watch: Watch) -> None:
    hook = watch(model)
    hook.correct(Correction({"weight": train(model, Adam(model.parameters(), RATE))}))

    train(model, Adam(model.parameters(), RATE), steps=2)

    assert_close(model.weight.grad, ADAPTIVE_REST, atol=1e-4, rtol=0)


@pytest.mark.usefixtures("hook")
def test_an_overflow_in_adams_state_does_not_spread(model: Slope) -> None:
    optimizer = Adam(model.parameters(), RATE)
    optimizer.state[model.weight] = {
        "step": torch.tensor(1.0),
        "exp_avg": torch.zeros(4),
        "exp_avg_sq": torch.tensor([torch.inf, 1.0, 1.0, 1.0]),
    }

    assert train(model, optimizer).isfinite().all()


@pytest.mark.usefixtures("hook")
def test_a_step_that_raises_can_be_repeated(model: Slope) -> None:
    def fail(*_: object) -> None:
        raise MemoryError

    optimizer = SGD(model.parameters(), RATE)
    with optimizer.register_step_pre_hook(fail), pytest.raises(MemoryError):
        train(model, optimizer)

    optimizer.step()
    train(model, optimizer)

    assert_close(model.weight, -RATE * SLOPE)


@pytest.mark.parametrize("kind", [SGD, Subclass])
@pytest.mark.parametrize("closure", ["none", "positional", "keyword"])
@pytest.mark.usefixtures("hook")
def test_accumulated_gradients_are_corrected_once(model: Slope, kind: Any, closure: str) -> None:
    SGD(model.parameters())  # Only a class that has had an instance runs the hooks.
    optimizer = kind(model.parameters(), RATE)

    def accumulate() -> float:
        optimizer.zero_grad()
        for _ in range(4):
            (model() / 4).backward()
        return 7.0

    for _ in range(2):
        if closure == "positional":
            assert optimizer.step(accumulate) == 7.0
        elif closure == "keyword":
            assert optimizer.step(closure=accumulate) == 7.0
        else:
            accumulate()
            optimizer.step()

    assert_close(model.weight, -RATE * SLOPE)


@pytest.mark.parametrize("follows_sgd", [False, True])
def test_an_optimizer_without_a_rate_is_not_corrected(
    model: Slope, hook: OptimizerHook, follows_sgd: bool
) -> None:
    if follows_sgd:
        train(model, SGD(model.parameters(), RATE))

    train(model, Signs(model.parameters(), None), steps=2 * STEPS_MIN)

    assert_close(model.weight.grad, SLOPE)
    assert not hook.can_correct
    assert not hook.corrected


@pytest.mark.parametrize("kind", [SGD, partial(torch.optim.ASGD, lambd=0.0)])
def test_an_optimizer_inside_a_wrapper_is_corrected_once(
    model: Slope, hook: OptimizerHook, kind: Callable[..., Optimizer]
) -> None:
    inner = kind(model.parameters(), RATE)

    class Wrapper(Optimizer):
        def step(self, closure: Any = None) -> Any:
            return inner.step(closure)

    wrapper = Wrapper(model.parameters(), {"lr": RATE})
    assert_close(train(model, wrapper, steps=3 * STEPS_MIN), -RATE * SLOPE / 2)
    assert hook.can_correct


@pytest.mark.usefixtures("hook")
def test_a_wrapper_that_accumulates_is_corrected_once(model: Slope) -> None:
    inner = SGD(model.parameters(), RATE)
    wrapper_calls = itertools.count(1)

    class Wrapper(Optimizer):
        def step(self, closure: Any = None) -> Any:
            if next(wrapper_calls) % 4 == 0:
                inner.step()
                inner.zero_grad()

    wrapper = Wrapper(model.parameters(), {"lr": RATE})
    for _ in range(4 * 10):
        (model() / 4).backward()
        wrapper.step()
    assert_close(model.weight, -10 * RATE * SLOPE / 2)


def test_an_optimizer_that_delegates_some_parameters_is_corrected_once_in_all(watch: Watch) -> None:
    models = nn.ModuleList(Slope() for _ in range(3))
    own, *delegated = models.parameters()
    inners = [SGD([each], RATE) for each in delegated]

    class Hybrid(Optimizer):
        def step(self, closure: Any = None) -> Any:
            own.data.sub_(own.grad.sign(), alpha=RATE / 2)
            for inner in inners:
                inner.step()

    drift = half_correction().drift["weight"]
    watch(models).correct(Correction({f"{number}.weight": drift for number in range(3)}))
    optimizer = Hybrid(models.parameters(), {"lr": RATE})
    for _ in range(2 * STEPS_MIN):
        optimizer.zero_grad()
        sum(each() for each in models).backward()
        optimizer.step()
    for parameter in models.parameters():
        assert_close(parameter.grad, SLOPE / 2)


class Quantized(Tensor):
    def sqrt(self) -> Tensor:
        raise NotImplementedError


@pytest.mark.parametrize(
    "state", [torch.ones(4), {"exp_avg_sq": torch.ones(4).as_subclass(Quantized)}]
)
@pytest.mark.usefixtures("hook")
def test_the_state_of_another_optimizer_may_be_anything(model: Slope, state: object) -> None:
    class Plain(Optimizer):
        def step(self, closure: Any = None) -> Any:
            self.state[model.weight] = state
            model.weight.data.sub_(model.weight.grad, alpha=RATE)

    optimizer = Plain(model.parameters(), {"lr": RATE, "eps": 1e-8})
    assert_close(train(model, optimizer, steps=2 * STEPS_MIN), -RATE * SLOPE / 2)


@pytest.mark.quality
@pytest.mark.filterwarnings("ignore:`torch.jit.script_method`")
@pytest.mark.skipif(torch.__version__ < "2.10", reason="it can't compile on Python 3.14")
def test_a_compiled_step_is_not_corrected(model: Slope, hook: OptimizerHook) -> None:
    optimizer = SGD(model.parameters(), RATE)
    step = torch.compile(optimizer.step, backend="eager")
    for _ in range(2):
        optimizer.zero_grad()
        model().backward()
        step()

    assert_close(model.weight, -2 * RATE * SLOPE)
    assert not hook.can_correct


# Precision and devices


@pytest.mark.parametrize("is_fused", [False, True])
@pytest.mark.parametrize("unscales", [False, True])
@pytest.mark.usefixtures("hook")
def test_a_grad_scaler_changes_nothing(model: Slope, is_fused: bool, unscales: bool) -> None:
    optimizer = SGD(model.parameters(), RATE, fused=is_fused)
    scaler = torch.GradScaler("cpu", init_scale=1024.0)
    for factor in (torch.inf, 1.0, torch.inf, 1.0):
        optimizer.zero_grad()
        with torch.autocast("cpu", torch.float16):
            loss: Any = scaler.scale(factor * model())
        loss.backward()
        if unscales:
            scaler.unscale_(optimizer)
        scaler.step(optimizer)
        scaler.update()

    assert_close(model.weight, -RATE * SLOPE)


def test_fused_adam_recovers_from_a_skipped_first_step(model: Slope, hook: OptimizerHook) -> None:
    optimizer = Adam(model.parameters(), RATE, fused=True)
    scaler = torch.GradScaler("cpu")
    for factor in (torch.inf, 1.0, 1.0):
        hook.correct(Correction({"weight": -RATE * SLOPE.sign()}))
        optimizer.zero_grad()
        scaler.scale(factor * model()).backward()
        scaler.step(optimizer)
        scaler.update()

    assert_close(model.weight.grad, ADAPTIVE_REST, atol=1e-4, rtol=0)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16], ids=str)
def test_half_precision_gradients_are_corrected_at_a_tiny_rate(
    model: Slope, hook: OptimizerHook, dtype: torch.dtype
) -> None:
    model.to(dtype)
    hook.correct(Correction({"weight": -1e-8 * SLOPE / 2}))

    train(model, SGD(model.parameters(), 1e-8))

    assert_close(model.weight.grad, SLOPE.to(dtype) / 2)


def test_a_loop_whose_steps_are_replayed_is_not_corrected(
    model: Slope, hook: OptimizerHook
) -> None:
    optimizer = SGD(model.parameters(), RATE)
    for _ in range(2 * UNSEEN_STEPS_MAX):
        train(model, optimizer)
        hook.count_loop_step()
    assert hook.can_correct

    other = Slope()
    for _ in range(2 * UNSEEN_STEPS_MAX):  # Such as a phase in which only a local head is trained.
        train(other, SGD(other.parameters(), RATE))
        hook.count_loop_step()
    assert hook.can_correct

    for _ in range(UNSEEN_STEPS_MAX):
        hook.count_loop_step()
    train(model, optimizer)  # Such as a last batch of another size.
    assert not hook.can_correct
    assert not hook.corrected


def rest_of_gradient(*, is_capturing: bool) -> list[float]:
    model = Slope().cuda()
    optimizer = Adam(model.parameters(), torch.tensor(RATE, device="cuda"), capturable=True)
    hook = OptimizerHook(model, ["weight"])
    with hook.install():
        hook.correct(Correction({"weight": train(model, optimizer, steps=30)}))
        with patch("torch.cuda.is_current_stream_capturing", return_value=is_capturing):
            train(model, optimizer)
    return model.weight.grad.tolist()


@pytest.mark.quality
def test_a_capturable_optimizer_is_corrected_unless_a_graph_captures_it() -> None:
    with gpu_process(is_emulated=True) as gpu:
        gpu.run(warnings.filterwarnings, "ignore", "This instance was constructed with capturable")
        eager = gpu.run(rest_of_gradient, is_capturing=False)
        captured = gpu.run(rest_of_gradient, is_capturing=True)

    assert_close(torch.tensor(eager), ADAPTIVE_REST, atol=0.005, rtol=0)
    assert_close(torch.tensor(captured), SLOPE)


def waits_per_step(*, drift_on: str, rate_on: str) -> tuple[int, bool]:
    """Return how often the hook waits for the GPU, and whether it has changed the gradient."""
    model = Slope().cuda()
    optimizer = SGD(model.parameters(), torch.tensor(RATE, device=rate_on))
    hook = OptimizerHook(model, ["weight"])
    hook.correct(Correction({"weight": -RATE * SLOPE.to(drift_on)}))
    with record_traffic() as plain:
        train(model, optimizer)
    with hook.install():
        train(model, optimizer)
        with record_traffic() as hooked:
            moved = train(model, optimizer)
    assert hook.can_correct == (not moved.any())
    return hooked.waits.total() - plain.waits.total(), hook.can_correct


@pytest.mark.quality
def test_a_step_does_not_wait_for_the_gpu() -> None:
    with gpu_process(is_emulated=True, has_float64=False) as gpu:
        usual = gpu.run(waits_per_step, drift_on="cuda", rate_on="cpu")
        moved_after_join = gpu.run(waits_per_step, drift_on="cpu", rate_on="cpu")
        rate_on_gpu = gpu.run(waits_per_step, drift_on="cuda", rate_on="cuda")

    assert (usual, moved_after_join, rate_on_gpu) == ((0, True), (0, True), (0, True))


# Trainers


@pytest.mark.third_party
@pytest.mark.filterwarnings("ignore")
@pytest.mark.usefixtures("hook")
def test_lightning_is_corrected(model: Slope) -> None:
    lightning = pytest.importorskip("lightning")
    module = lightning.LightningModule()
    module.model = model
    module.training_step = lambda batch: model(batch)
    module.configure_optimizers = lambda: SGD(model.parameters(), RATE)
    trainer = lightning.Trainer(
        accelerator="cpu", max_epochs=1, accumulate_grad_batches=2, barebones=True
    )

    trainer.fit(module, iter([SLOPE] * 4))

    assert_close(model.weight, -RATE * SLOPE)


@pytest.mark.third_party
@pytest.mark.usefixtures("hook")
def test_the_transformers_trainer_is_corrected(model: Slope, tmp_path: Path) -> None:
    transformers = pytest.importorskip("transformers")
    model.register_forward_hook(lambda layer, inputs, loss: {"loss": loss})
    arguments = transformers.TrainingArguments(
        str(tmp_path),
        use_cpu=True,
        max_steps=2,
        gradient_accumulation_steps=2,
        optim="sgd",
        learning_rate=RATE,
        lr_scheduler_type="constant",
        save_strategy="no",
        report_to=[],
    )

    transformers.Trainer(model, arguments, train_dataset=[{"inputs": SLOPE}] * 32).train()

    assert_close(model.weight, -RATE * SLOPE)


# Privacy


@pytest.mark.third_party
@pytest.mark.filterwarnings("ignore:Secure RNG", "ignore:Full backward hook")
def test_opacus_is_corrected_after_its_clipping_and_noise(watch: Watch) -> None:
    def weight_after_step(drift: float) -> Tensor:
        _, model, optimizer, loader = private_loop()
        watch(model).correct(Correction({"weight": torch.full((2, 8), drift)}))
        inputs, labels = next(iter(loader))
        loss: Any = nn.functional.cross_entropy(model(inputs), labels)
        loss.backward()
        optimizer.step()
        weight: Tensor = next(model.parameters())
        return weight

    assert_close(weight_after_step(0.0) - weight_after_step(100.0), torch.full((2, 8), 100.0))


@pytest.mark.third_party
def test_a_private_task_does_not_reveal_which_layers_its_data_use(watch: Watch) -> None:
    class Model(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.used = nn.Linear(4, 3)
            self.unused = Slope()

        def forward(self, inputs: torch.Tensor) -> torch.Tensor:
            return self.used(inputs)

    model = Model()
    local = steps_of(task_of(model))
    hook = watch(model)
    hook.correct(Correction({"unused.weight": torch.full((4,), 100.0)}))

    local.advance(1, 0)

    assert hook.corrected == {"used.weight", "used.bias", "unused.weight"}
    assert_close(model.unused.weight, torch.full((4,), -100.0), atol=1.0, rtol=0)


# Models


def test_sparse_and_missing_gradients_are_left_alone(watch: Watch) -> None:
    model = nn.ModuleList([nn.Embedding(50, 4, sparse=True), Slope()])
    hook = watch(model)
    hook.correct(Correction({"0.weight": torch.ones(50, 4), "1.weight": SLOPE}))
    model[0](torch.tensor([3])).sum().backward()

    SGD(model.parameters(), RATE).step()

    assert model.get_parameter("1.weight").grad is None
    assert not hook.corrected
    assert not hook.can_correct


def test_tied_weights_are_corrected_once(model: Slope, watch: Watch) -> None:
    model.tied = model.weight
    hook = watch(model)
    hook.correct(Correction(dict.fromkeys(state_of(model), -RATE * SLOPE / 2)))

    assert_close(train(model, SGD(model.parameters(), RATE)), -RATE * SLOPE / 2)
    assert hook.can_correct


def test_local_layers_and_other_models_are_left_alone(model: Slope, watch: Watch) -> None:
    local = model.local = Slope()
    other = Slope()
    hook = watch(model, ["weight"])
    hook.correct(half_correction())
    optimizer = SGD([*model.parameters(), other.weight], RATE)

    assert_close(train(local, optimizer), -RATE * SLOPE)
    assert_close(train(other, optimizer), -RATE * SLOPE)
    assert_close(train(model, optimizer), -RATE * SLOPE / 2)
    assert hook.corrected == {"weight"}


def test_channels_last_gets_each_value_at_its_index(watch: Watch) -> None:
    model = nn.Conv2d(3, 4, 2, bias=False)
    model.to(memory_format=torch.channels_last)  # type: ignore[call-overload]
    drift = torch.randn(model.weight.shape)
    watch(model).correct(Correction({"weight": drift}))
    expected = model.weight.detach() - drift
    model(torch.zeros(1, 3, 2, 2)).sum().backward()

    SGD(model.parameters(), RATE).step()

    assert_close(model.weight, expected)


@pytest.mark.parametrize("is_training", [False, True])
@pytest.mark.parametrize("tracks", [False, True])
def test_only_frozen_batch_norm_can_be_corrected(
    model: Slope, watch: Watch, is_training: bool, tracks: bool
) -> None:
    model.norm = nn.BatchNorm1d(4, track_running_stats=tracks).train(is_training)
    hook = watch(model)

    train(model, SGD(model.parameters(), RATE))
    model.eval()  # The vote may be cast during an evaluation.

    assert hook.can_correct == (tracks and not is_training)


# Installation


@pytest.mark.usefixtures("hook")
def test_another_member_may_leave_during_a_step(model: Slope) -> None:
    other = OptimizerHook(Slope(), ["weight"])
    with other.install() as installed:

        class Rate(float):
            def __float__(self) -> float:
                installed.close()  # Stands for another thread that runs while the hook does.
                return RATE

        assert_close(train(model, SGD(model.parameters(), Rate(RATE))), -RATE * SLOPE / 2)


def test_an_installed_hook_does_not_keep_its_model_alive() -> None:
    model = Slope()
    reference = weakref.ref(model)
    with OptimizerHook(model, ["weight"]).install():
        del model
        assert reference() is None


# Games


class Pair(nn.Module):
    """Two layers in a row, each with its own optimizer."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 1))
        self.optimizers = [SGD(layer.parameters(), RATE) for layer in self.layers]

    def forward(self) -> Any:
        return self.layers(SLOPE).square().sum()


@pytest.mark.parametrize("critic_steps", [1, 5])
@pytest.mark.parametrize("toggles", [False, True])
def test_a_gan_is_a_game(watch: Watch, critic_steps: int, toggles: bool) -> None:
    model = Pair()
    hook = watch(model)
    generator, critic = model.layers
    for _ in range(TURNS):
        critic.requires_grad_(True)
        for _ in range(critic_steps):
            critic.zero_grad()
            critic(SLOPE).sum().backward()
            critic(generator(SLOPE).detach()).sum().neg().backward()
            model.optimizers[1].step()
        critic.requires_grad_(not toggles)
        train(model, model.optimizers[0])

    assert hook.is_game


@pytest.mark.parametrize("set_to_none", [False, True])
def test_optimizers_that_share_a_loss_are_no_game(watch: Watch, set_to_none: bool) -> None:
    model = Pair()
    hook = watch(model)
    for _ in range(TURNS):
        model().backward()
        for layer, optimizer in zip(model.layers, model.optimizers, strict=True):
            nn.utils.clip_grad_norm_(layer.parameters(), 0.01)
            optimizer.step()
            optimizer.zero_grad(set_to_none)

    assert not hook.is_game


def test_alternating_phases_are_no_game(watch: Watch) -> None:
    model = Pair()
    hook = watch(model)
    for phase in range(TURNS):
        train(model, model.optimizers[phase % 2], steps=TURN_STEPS_MAX + 1)

    assert not hook.is_game


def test_a_new_optimizer_for_each_step_is_no_game(model: Slope, hook: OptimizerHook) -> None:
    for _ in range(TURNS):
        train(model, SGD(model.parameters(), RATE))

    assert not hook.is_game


def test_steps_inside_the_backward_pass_are_no_game(watch: Watch) -> None:
    def step(parameter: Tensor) -> None:
        SGD([parameter], RATE).step()
        parameter.grad = None

    model = Pair()
    hook = watch(model)
    parameter: Any
    for parameter in model.parameters():
        parameter.register_post_accumulate_grad_hook(step)
    for _ in range(TURNS):
        model().backward()

    assert hook.can_correct
    assert not hook.is_game


@pytest.mark.parametrize(
    ("shift", "iterations", "restarts"), [(0.0, 5, False), (0.1, 5, True), (0.1, 1, False)]
)
def test_lbfgs_forgets_its_curvature_only_if_something_else_has_moved_the_weights(
    watch: Watch, shift: float, iterations: int, restarts: bool
) -> None:
    model = Slope()
    watch(model)
    optimizer = LBFGS(model.parameters(), max_iter=iterations)

    def closure() -> Tensor:
        optimizer.zero_grad()
        loss = (model.weight - torch.arange(4.0)).pow(4).sum()
        loss.backward()
        return loss

    optimizer.step(closure)
    model.weight.data.add_(shift)
    optimizer.step(closure)
    assert (optimizer.state[model.weight]["n_iter"] <= iterations) == restarts


def test_steadiness_is_the_fraction_of_steps_with_an_unscaled_gradient(watch: Watch) -> None:
    model = Slope()
    hook = watch(model)
    hook.correct(half_correction())
    optimizer = SGD(model.parameters(), RATE, fused=True)
    for size, scale in [(1, 1024.0), (1, 2.0), *[(0, 2.0)] * 6]:
        model.weight.grad = size * scale * SLOPE
        optimizer.grad_scale = torch.tensor(scale)
        optimizer.step()
    assert hook.take_steadiness() == pytest.approx(2 / 8)
    assert math.isnan(hook.take_steadiness())


@pytest.mark.parametrize("kind", [Adam, RMSprop])
@pytest.mark.parametrize("slope", [0.0, 1e-4])
def test_a_parameter_with_tiny_gradients_follows_its_drift_without_racing(
    model: Slope, watch: Watch, kind: type[Optimizer], slope: float
) -> None:
    """An adaptive optimizer would move it by the whole learning rate, however small its drift."""
    hook = watch(model)
    optimizer = kind(model.parameters(), RATE)
    inputs = torch.tensor([1.0, 1.0, 1.0, slope])
    drift = torch.tensor([0.0, 0.0, 0.0, RATE / 100])
    for step in range(200):
        if step == 100:
            hook.correct(Correction({"weight": drift}))
        before = model.weight.detach().clone()
        optimizer.zero_grad()
        model(inputs * (-1) ** step).backward()
        optimizer.step()
        if step == 197:
            start = before
    moved = float(start[-1] - before[-1]) / 2  # Its own gradients cancel in two steps.
    assert RATE / 100 < moved < RATE / 10
