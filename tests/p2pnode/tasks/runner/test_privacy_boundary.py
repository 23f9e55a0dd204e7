"""A private learner has no way to obtain a signal that depends on local data."""

import inspect
import math
import threading
from collections.abc import Iterator
from contextlib import nullcontext
from dataclasses import fields, replace
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from p2pnode import Private, Shard, Task
from p2pnode.config.privacy import coarse
from p2pnode.errors import ErrorCode
from p2pnode.ipc.disclosure import disclosed_round
from p2pnode.ipc.messages import TrainerSettings
from p2pnode.protocols.api.jobs import ModelTrained, StepsTaken, TakeSteps, TrainModel
from p2pnode.protocols.sparse.code import UpdateHeader
from p2pnode.tasks.runner.evaluator import ModelEvaluator
from p2pnode.tasks.runner.session import TaskSession
from p2pnode.tasks.samples import Batch, Samples
from p2pnode.tasks.training.dp_sgd import DpSgdSteps
from p2pnode.tasks.training.local_data import UnrestrictedData
from p2pnode.tasks.training.local_steps import LocalSteps
from p2pnode.tasks.training.signals import DataSignals, RawSignals
from p2pnode.tasks.training.steps import Steps
from p2pnode.tasks.training.validation import TaskValidation
from tests.support.errors import raises

DATA_TYPES = (
    Task,
    Samples,
    Batch,
    UnrestrictedData,
    LocalSteps,
    TaskValidation,
    RawSignals,
    ModelEvaluator,
)
# The search stops at these. The budget covers the model and the optimizer's state.
OPAQUE_TYPES = (nn.Module, torch.Tensor, torch.optim.Optimizer, type, Path, threading.Event)


def small_task(shard: Shard) -> Task:
    data = (torch.randn(40, 4), torch.arange(40) % 2)
    return Task(nn.Linear(4, 2), data, data, nn.functional.cross_entropy, torch.optim.Adam)


def make_session(directory: Path, mode: str, private: Private | None) -> TaskSession:
    (directory / "blobs").mkdir()
    settings = TrainerSettings(
        f"{__name__}:small_task", mode=mode, swarm=bytes(16), author=bytes(32), private=private
    )
    return TaskSession(settings, directory / "blobs")


def public_names(kind: type) -> set[str]:
    return {name for name in dir(kind) if not name.startswith("_")}


def reachable(root: object) -> Iterator[object]:
    """Yield what `root` holds in attributes, containers and closures, also in private ones.

    `DpSgdSteps` has to hold the data. A learner knows it as `Steps`, so only that interface counts.
    """
    seen: dict[int, object] = {}
    pending: list[Any] = [root]
    while pending:
        value = pending.pop()
        if id(value) in seen or isinstance(value, OPAQUE_TYPES) or inspect.ismodule(value):
            continue
        seen[id(value)] = value
        if isinstance(value, DpSgdSteps):
            pending += [getattr(value, name) for name in public_names(Steps)]
            continue
        yield value
        if isinstance(value, dict):
            pending += value.values()
        elif isinstance(value, list | tuple | set | frozenset):
            pending += value
        elif inspect.ismethod(value):
            pending.append(value.__self__)
        elif inspect.isfunction(value):
            pending += inspect.getclosurevars(value).nonlocals.values()
        else:
            slots = [
                name for kind in type(value).__mro__ for name in vars(kind).get("__slots__", ())
            ]
            pending += [getattr(value, name, None) for name in slots]
            pending += getattr(value, "__dict__", {}).values()


@pytest.mark.parametrize("mode", ["models", "sparse"])
@pytest.mark.parametrize("private", [Private(8, 10), None], ids=["private", "control"])
def test_learner_reaches_data_and_losses_only_without_privacy(
    tmp_path: Path, mode: str, private: Private | None
) -> None:
    session = make_session(tmp_path, mode, private)
    result = session.learner.answer(TrainModel(2) if mode == "models" else TakeSteps(0, 1))
    leaks = [value for value in reachable(session.learner) if isinstance(value, DATA_TYPES)]
    assert bool(leaks) == (private is None), leaks
    assert (result.loss == 0) == (private is not None)


@pytest.mark.parametrize("private", [None, Private(8, 10)], ids=["open", "private"])
def test_a_private_update_states_only_a_coarse_number_of_samples(
    tmp_path: Path, private: Private | None
) -> None:
    session = make_session(tmp_path, "sparse", private)
    result = session.train_locally(TakeSteps(0, 1))
    stated = UpdateHeader.unpack(result.codes).samples
    assert stated == pytest.approx(coarse(result.samples) if private else result.samples, rel=0.07)


def test_owner_of_a_private_node_still_sees_the_training_loss(tmp_path: Path) -> None:
    assert make_session(tmp_path, "models", Private(8, 10)).train(2).loss > 0


def test_steps_expose_nothing_new() -> None:
    """Before extending this set, check that the addition does not depend on local data."""
    names = {"model", "is_interrupted", "is_exhausted", "advance", "end_round", "give_up_round"}
    assert public_names(Steps) == names | {"skip_to"}
    assert Steps.__annotations__.keys() == {"steps"}


def test_every_raw_signal_has_a_data_free_default() -> None:
    assert public_names(RawSignals) == public_names(DataSignals)
    assert not hasattr(DataSignals(), "__dict__")
    assert DataSignals.__slots__ == ()


def test_private_signals_are_constants() -> None:
    signals = DataSignals()
    assert not signals.can_validate()
    assert math.isnan(signals.validation_loss())
    assert signals.class_names() == ()
    assert signals.input_scale(()) == 0
    assert signals.make_validation(lambda weights: nullcontext()) is None
    with raises(ErrorCode.PRIVACY_UNSUPPORTED):
        signals.raw_data()


@pytest.mark.parametrize(
    "result",
    [ModelTrained(bytes(32), 4, 5, 0.7), StepsTaken(0, b"", 0.7)],
    ids=["models", "ledger"],
)
def test_protocols_get_no_loss_or_exact_count_from_a_private_round(result: Any) -> None:
    result = replace(result, samples=1437, trouble="sample 7 is damaged")
    disclosed = disclosed_round(result, is_private=True)
    assert disclosed == replace(result, loss=0, samples=1024, trouble="")
    assert disclosed_round(result, is_private=False) == result


@pytest.mark.parametrize("private", [Private(8, 10), None], ids=["private", "control"])
def test_a_private_node_states_its_rate_and_stride_but_no_loss_or_input_scale(
    tmp_path: Path, private: Private | None
) -> None:
    is_private = private is not None
    session = make_session(tmp_path, "sparse", private)
    setup = session.ready().setup
    result = disclosed_round(session.train_locally(TakeSteps(0, 1)), is_private=is_private)
    assert setup.rate == 0.001
    assert result.strides.latest > 0
    assert (setup.input_scale == 0) == is_private
    assert (result.loss == 0) == is_private


def test_disclosure_knows_every_field_of_a_round() -> None:
    """Before extending this set, filter the new field in `disclosed_round` if it needs that."""
    names = {field.name for kind in (ModelTrained, StepsTaken) for field in fields(kind)}
    filtered = {"loss", "samples", "trouble", "statistics", "class_means", "refit_obstacle"}
    filtered |= {"has_averages"}
    update = {"digest", "size", "leaves", "first", "codes", "steps", "spent"}
    update |= {"verdict"}  # A private node's scorer uses no data.
    update |= {"strides"}  # They follow from noisy steps, and from the peers' headers.
    update |= {"drift"}  # It follows from noisy steps.
    update |= {"may_freeze"}  # It follows from the settings and the optimizers.
    update |= {"is_partial", "is_waiting", "is_last"}  # They follow from the terms and noisy steps.
    update |= {"poll", "has_new_variate"}  # They follow from the terms and noisy steps.
    update |= {"prefers_kept"}  # Without validation data, it follows from the terms and the drift.
    update |= {"may_compare"}  # It is False without validation data.
    update |= {"published_steps"}  # Its updates state them.
    assert names == filtered | update | {"seconds", "learning_s", "write_error"}
