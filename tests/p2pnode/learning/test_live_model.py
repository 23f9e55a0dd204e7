"""The residual and rounding errors belong to the local model, but not to the host's parameters."""

import pytest
import torch
from torch import Tensor, nn
from torch.testing import assert_close

from p2pnode.protocols.sparse import model as sparse_model
from tests.support.core import log_of
from tests.support.device_sessions import table_task
from tests.support.inline_learners import loop_learner
from tests.support.learners import flat_parameters, flatten, synchronize

SIZE = 900


class Hosted:
    """A loop's model after restarts of overlapping ranges, the first of them in place.

    Attributes:
        start: What the host should have, once it has taken its changes.
        residual: What the local model should have beyond that.
    """

    def __init__(self, dtype: torch.dtype) -> None:
        torch.manual_seed(0)
        module = nn.ParameterList([torch.randn(20, 20), torch.randn(SIZE - 400)]).to(dtype)
        self.learner = loop_learner(table_task(module), log_of(0), seed=0)
        self.model = self.learner.model
        self.start = self.model.base.clone()
        self.residual = torch.zeros(SIZE)
        self.dtype = dtype
        with self.model.between_steps():
            self.restart(0, 500)
        self.restart(101, 705)

    @property
    def local(self) -> Tensor:
        return self.start + self.residual

    def restart(self, first: int, last: int) -> None:
        lead, residual = torch.randn(2, last - first)
        self.start[first:last] = self.model.base[first:last] + lead
        self.residual[first:last] = residual.to(self.model.short_lived_dtype)
        self.model.restart_at(first, self.model.local_progress(first, last), lead, residual)

    def check(self, *, host: Tensor) -> None:
        self._check_local()
        assert_close(
            flat_parameters(self.learner), host, atol=1e-5, rtol=torch.finfo(self.dtype).eps
        )
        self.model.measure()
        self._check_local()

    def _check_local(self) -> None:
        model = self.model
        assert_close(model.local_parameters(), self.local)
        assert_close(model.probed_progress(), (self.local - model.base)[:: model.probe_stride])


@pytest.fixture(params=[False, True], ids=["small", "large"])
def is_large(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> bool:
    monkeypatch.setattr(sparse_model, "PROBES_MAX", SIZE // 7)
    if request.param:
        monkeypatch.setattr(sparse_model, "SMALL_PARAMETERS_MAX", 0)
    return bool(request.param)


@pytest.fixture(params=[torch.float32, torch.bfloat16, torch.float16], ids=str)
def hosted(request: pytest.FixtureRequest, is_large: bool) -> Hosted:
    return Hosted(request.param)


def test_the_host_restarts_without_the_residual(hosted: Hosted) -> None:
    hosted.check(host=hosted.start)


def test_a_released_residual_reaches_the_host_once(hosted: Hosted) -> None:
    hosted.model.release_residual()
    hosted.model.release_residual()
    hosted.check(host=hosted.local)


def test_the_host_changes_only_between_steps(hosted: Hosted) -> None:
    before = flat_parameters(hosted.learner)
    hosted.model.release_residual()
    hosted.restart(0, SIZE)
    assert torch.equal(flatten(hosted.learner.host.parameters()).float(), before)
    hosted.check(host=hosted.start)


def test_a_reset_discards_the_residual(hosted: Hosted) -> None:
    hosted.model.materialize()
    assert torch.equal(flat_parameters(hosted.learner), hosted.model.base)
    assert not hosted.model.local_progress().any()


def test_only_a_small_models_checkpoint_has_the_residual(hosted: Hosted, is_large: bool) -> None:
    synchronize(hosted.learner)
    saved = hosted.model.unrounded()
    assert_close(flatten(saved), hosted.start if is_large else hosted.local)
    if is_large and hosted.dtype is torch.float32:
        assert saved["0"].is_set_to(hosted.learner.host.parameters()["0"])
