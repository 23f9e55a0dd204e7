"""Changes to a model persist wherever its optimizer keeps copies of the weights.

Nothing else in the optimizer changes.
"""

import copy
import gc
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch import Tensor, nn
from torch.optim import SGD, Adagrad, Optimizer

from p2pnode.loop.host.master_weights import MAX_UNDONE_CHANGES
from p2pnode.loop.host.model import LoopModel
from p2pnode.protocols.encoding import tensors
from tests.support.sparse_loop import dense_changes

Step = Callable[[], None]


class InState(Optimizer):
    """Like apex and torchao, creates masters at the first step, next to moments of equal dtype."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__(model.parameters(), {})

    def step(self) -> None:  # type: ignore[override]
        for value in self.param_groups[0]["params"]:
            state = self.state[value]
            state.setdefault("exp_avg", torch.zeros(value.shape))
            value.data.copy_(state.setdefault("master", value.detach().float().clone()))


def separate(model: nn.Module) -> Step:
    """Like Megatron, use a plain optimizer that knows only the masters."""
    optimizer = SGD([nn.Parameter(value.detach().float()) for value in model.parameters()], 0.0)

    def step() -> None:
        for value, master in zip(
            model.parameters(), optimizer.param_groups[0]["params"], strict=True
        ):
            value.data.copy_(master.detach())

    return step


def flat(model: nn.Module) -> Step:
    """Like DeepSpeed and fairseq, keep all masters in one tensor."""
    optimizer = SGD([nn.utils.parameters_to_vector(model.parameters()).detach().float()], 0.0)

    def step() -> None:
        parts = optimizer.param_groups[0]["params"][0].split(
            [value.numel() for value in model.parameters()]
        )
        for value, master in zip(model.parameters(), parts, strict=True):
            value.data.copy_(master.view(value.shape))

    return step


def looped(dtype: torch.dtype) -> tuple[nn.Module, LoopModel]:
    gc.collect()  # the optimizers of other tests
    # Equal tensors of ones and of zeros.
    model = nn.Sequential(nn.Linear(6, 5), nn.LayerNorm(5), nn.LayerNorm(5)).to(dtype)
    return model, LoopModel(model, frozenset(tensors.parameters_of(model)))


def random_weights(model: nn.Module) -> dict[str, Tensor]:
    """Return float32 values that the model's dtype holds exactly."""
    return {name: torch.randn_like(value).float() for name, value in model.state_dict().items()}


def changes(loop: LoopModel) -> dict[str, Tensor]:
    return {
        name: torch.full_like(value, 1.0 + number)
        for number, (name, value) in enumerate(loop.parameters.copy().items())
    }


def same(left: dict[str, Tensor], right: dict[str, Tensor]) -> bool:
    return all(torch.equal(left[name], right[name]) for name in left)


@pytest.mark.parametrize(
    ("optimizer", "dtype"),
    [
        (lambda model: InState(model).step, torch.float16),
        (lambda model: InState(model).step, torch.float32),
        (separate, torch.bfloat16),
        (flat, torch.float16),
    ],
    ids=["state", "float32", "separate", "flat"],
)
def test_load_and_add_survive_an_optimizer_step(
    optimizer: Callable[[nn.Module], Step], dtype: torch.dtype
) -> None:
    model, loop = looped(dtype)
    step = optimizer(model)
    resumed = random_weights(model)
    loop.parameters.load(resumed)
    step()
    assert same(loop.parameters.copy(), resumed)
    loop.add_changes(dense_changes(changes(loop)))
    shared = loop.parameters.copy()
    step()
    assert same(loop.parameters.copy(), shared)
    assert not same(shared, resumed)


def test_moments_and_optimizer_of_an_equal_model_are_unchanged() -> None:
    model, loop = looped(torch.float32)
    ours = Adagrad(model.parameters())
    twin = copy.deepcopy(model)
    twin_optimizer = InState(twin)
    before = loop.parameters.copy()
    twin_optimizer.step()
    loop.add_changes(dense_changes(changes(loop)))
    twin_optimizer.step()
    assert not any(state["sum"].any() for state in ours.state.values()), "zeros, as the biases were"
    assert same(dict(twin.state_dict()), before)


def test_reports_master_weights_that_cannot_be_found(capsys: pytest.CaptureFixture[str]) -> None:
    model, loop = looped(torch.float16)
    hidden = loop.parameters.copy()
    for _ in range(MAX_UNDONE_CHANGES):
        loop.add_changes(dense_changes(changes(loop)))
        loop.step(1.0)
    assert not capsys.readouterr().err
    for _ in range(2 * MAX_UNDONE_CHANGES):
        model.load_state_dict(hidden)
        loop.add_changes(dense_changes(changes(loop)))
        model.load_state_dict(hidden)
        loop.step(1.0)
    assert capsys.readouterr().err.count("p2pnode: each step undoes") == 1


def test_merge_is_applied_once_to_masters_in_two_places() -> None:
    model, loop = looped(torch.float16)
    optimizer = SGD([value.detach().float() for value in model.parameters()])
    vars(optimizer)["masters"] = optimizer.param_groups[0]["params"]
    before = loop.parameters.copy()
    change = changes(loop)
    loop.add_changes(dense_changes(change))
    expected = {name: (before[name] + change[name]).half().float() for name in before}
    assert same(loop.parameters.copy(), expected)


def test_equal_model_in_the_same_optimizer_is_unchanged() -> None:
    model, loop = looped(torch.float32)
    twin = copy.deepcopy(model)
    before = loop.parameters.copy()
    _optimizer = SGD([*model.parameters(), *twin.parameters()])
    loop.add_changes(dense_changes(changes(loop)))
    assert same(dict(twin.state_dict()), before)


def test_slow_weights_that_agree_in_their_first_values_undo_no_training() -> None:
    model = nn.Embedding(3, 4, padding_idx=0)
    loop = LoopModel(model, frozenset({"weight"}))
    optimizer = SGD(model.parameters())
    optimizer.state[model.weight]["slow"] = model.weight.detach().clone()
    for _ in range(2):
        loop.add_changes(dense_changes(changes(loop)))
    learned = model.weight.data[1:].add_(5).clone()
    loop.add_changes(dense_changes(changes(loop)))
    assert torch.equal(model.weight[1:], learned + 1)


def test_equal_layers_get_their_own_masters_in_any_order() -> None:
    model, loop = looped(torch.float16)
    optimizer = InState(model)
    resumed = random_weights(model)
    optimizer.param_groups[0]["params"].reverse()
    optimizer.step()
    loop.parameters.load(resumed)
    optimizer.step()
    assert same(loop.parameters.copy(), resumed)


@pytest.mark.realtime
def test_search_for_masters_does_not_affect_other_threads() -> None:
    (_, loop) = looped(torch.float32)
    done = threading.Event()

    def build() -> None:
        while not done.is_set():
            tuple(number for number in range(1000))

    with ThreadPoolExecutor(1) as beside:
        building = beside.submit(build)
        try:
            for _ in range(2):
                loop.add_changes(dense_changes(changes(loop)))
        finally:
            done.set()
        building.result()
