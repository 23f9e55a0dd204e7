"""The residual and rounding errors belong to the local model, but not to the host's parameters."""

from __future__ import annotations

import itertools

import pytest
import torch
from torch import Tensor
from torch.testing import assert_close

from p2pnode.learning.changes import Change, combine
from p2pnode.learning.windowed_model import WindowedModel
from p2pnode.loop.host.changes import add_in_place
from p2pnode.protocols.sparse import model as sparse_model
from tests.support.core import log_of

SIZE = 900
FIRST = 101
LAST = 705


class Hosted:
    """A model with the parameters of its host, after two restarts of overlapping ranges.

    Attributes:
        start: What the host should have, once it has taken its changes.
        residual: What the local model should have beyond that.
    """

    def __init__(self, dtype: torch.dtype) -> None:
        torch.manual_seed(0)
        initial = {"first": torch.randn(20, 20), "second": torch.randn(SIZE - 400)}
        self.model = WindowedModel.starting_from(initial, torch.device("cpu"), log_of(0))
        self.parameters = {name: value.to(dtype) for name, value in initial.items()}
        self.model.attach({} if dtype is torch.float32 else dict.fromkeys(initial, dtype))
        self.model.fetch = self.fetch
        self.start = self.model.base.clone()
        self.residual = torch.zeros(SIZE)
        self._dtype = dtype
        self.restart(0, 500)
        self.restart(FIRST, LAST)

    @property
    def local(self) -> Tensor:
        return self.start + self.residual

    def fetch(self, first: int, last: int) -> None:
        self.model.window = self.model.copy_window(self.parameters, first, last)

    def restart(self, first: int, last: int) -> None:
        self.start[first:last] = torch.randn(last - first)
        residual = torch.randn(last - first)
        self.residual[first:last] = residual.to(self.model.short_lived_dtype)
        self.model.restart_at(first, self.start[first:last].clone(), residual)

    def take_changes(self) -> None:
        self.model.round_queued(self.parameters, {})
        while self.model.queued:
            name, changes = self.model.queued.popitem()
            combine(changes).add_to(self.parameters[name].view(-1))

    def check_host(self, expected: Tensor) -> None:
        self.take_changes()
        actual = self.model.flatten(self.parameters)
        assert_close(actual, expected, atol=1e-5, rtol=torch.finfo(self._dtype).eps)

    def check_local(self) -> None:
        self._check_window()
        self.fetch(0, SIZE)
        self._check_window()

    def _check_window(self) -> None:
        window = self.model.window
        assert_close(window.values, self.local[window.first : window.last])
        assert_close(window.probes, self.local[self.model.probes])


@pytest.fixture(params=[False, True], ids=["small", "large"])
def is_large(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> bool:
    monkeypatch.setattr(sparse_model, "PROBES_MAX", SIZE // 7)
    if request.param:
        monkeypatch.setattr(sparse_model, "SMALL_PARAMETERS_MAX", 0)
    return bool(request.param)


@pytest.fixture(params=[torch.float32, torch.bfloat16, torch.float16], ids=str)
def hosted(request: pytest.FixtureRequest, is_large: bool) -> Hosted:
    hosted = Hosted(request.param)
    assert bool(hosted.model.resident) != is_large
    return hosted


def test_the_host_restarts_without_the_residual(hosted: Hosted) -> None:
    hosted.check_local()
    hosted.check_host(hosted.start)
    hosted.check_local()


def test_a_released_residual_reaches_the_host_once(hosted: Hosted) -> None:
    hosted.model.release_residual()
    hosted.model.release_residual()

    hosted.check_local()
    hosted.check_host(hosted.local)
    hosted.check_local()


def test_a_queued_residual_does_not_round_later_changes(hosted: Hosted) -> None:
    hosted.take_changes()
    hosted.model.release_residual()

    hosted.restart(0, SIZE)

    hosted.check_host(hosted.start)
    hosted.check_local()


def test_releasing_the_residual_allocates_no_memory(hosted: Hosted) -> None:
    hosted.take_changes()

    with torch.autograd.profiler.profile(profile_memory=True) as profile:
        hosted.model.release_residual()

    assert not any(event.cpu_memory_usage > 0 for event in profile.function_events)


def test_the_remainder_includes_the_residual_once(hosted: Hosted) -> None:
    hosted.model.keep_remainder(hosted.parameters)
    hosted.model.detach()
    hosted.model.release_residual()

    assert_close(hosted.model.local_parameters(), hosted.local, atol=0.1, rtol=0)


def test_a_reset_discards_the_residual(hosted: Hosted) -> None:
    model = hosted.model
    model.materialize()
    model.attach({})

    assert torch.equal(model.copy_window(model.split(model.base), 0, SIZE).values, model.base)


def test_only_a_small_models_checkpoint_has_the_residual(hosted: Hosted, is_large: bool) -> None:
    hosted.take_changes()

    saved = hosted.model.unrounded(hosted.parameters)

    assert_close(hosted.model.flatten(saved), hosted.start if is_large else hosted.local)
    if is_large and hosted.parameters["first"].dtype is torch.float32:
        assert saved["first"] is hosted.parameters["first"]


def with_overlapping_changes(dtype: torch.dtype) -> tuple[WindowedModel, dict[str, Tensor]]:
    """Return a model with queued sparse changes of very different sizes, and its host's weights."""
    torch.manual_seed(0)
    initial = torch.randn(SIZE)
    model = WindowedModel.starting_from({"weight": initial}, torch.device("cpu"), log_of(0))
    model.attach({"weight": dtype})
    model.queued["weight"] = []
    for stride, scale in [(2, 1e-3), (3, 10.0), (5, 0.1)]:
        indices = torch.arange(FIRST, LAST, stride)
        values = scale * torch.randn(len(indices))
        model.queued["weight"].append(
            Change(values=values, first=FIRST, last=LAST, indices=indices)
        )
    return model, {"weight": initial.to(dtype)}


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16], ids=str)
def test_overlapping_changes_are_rounded_once_and_stay_sparse(dtype: torch.dtype) -> None:
    model, parameters = with_overlapping_changes(dtype)
    local = model.unrounded(parameters)["weight"]

    model.round_queued(parameters, {})
    assert all(change.indices is not None for change in model.queued["weight"])
    add_in_place(parameters["weight"], model.queued["weight"], master=None)

    assert torch.equal(parameters["weight"], local.to(dtype))
    assert torch.equal(model.unrounded(parameters)["weight"], local)


@pytest.mark.parametrize("successes", range(6))
def test_rounding_can_be_repeated_after_running_out_of_memory(
    successes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    model, parameters = with_overlapping_changes(torch.bfloat16)
    local = model.unrounded(parameters)["weight"]
    calls = itertools.count()
    read_from = Change.read_from

    def fail_once(change: Change, flat: Tensor) -> Tensor:
        if next(calls) == successes:
            raise MemoryError
        return read_from(change, flat)

    monkeypatch.setattr(Change, "read_from", fail_once)
    with pytest.raises(MemoryError):
        model.round_queued(parameters, {})
    model.round_queued(parameters, {})
    add_in_place(parameters["weight"], model.queued["weight"], master=None)

    assert torch.equal(model.unrounded(parameters)["weight"], local)
