"""Refits a finished model in one process, with the product's arithmetic."""

from collections.abc import Callable, Sequence

import numpy as np
import torch
from torch import Tensor, nn

from benchmarks.common.data import Pairs
from p2pnode.learning.refit.objective import Objective
from p2pnode.learning.refit.observing import on_each_call, to_array
from p2pnode.learning.refit.records import Records
from p2pnode.learning.refit.refitter import LAST_SAMPLES_MIN
from p2pnode.learning.refit.solver import Quorum, Solver
from p2pnode.learning.refit.totals import Totals
from p2pnode.protocols.refit.sums import Floats, Sums, unpack_coarse


def last_layer(model: nn.Module) -> nn.Linear:
    """The benchmarks' models declare it last."""
    return [layer for layer in model.modules() if isinstance(layer, nn.Linear)][-1]


@torch.no_grad()
def observe(model: nn.Module, inputs: Tensor) -> tuple[Floats, Floats]:
    """Return the features and the logits."""
    calls = []
    with on_each_call(last_layer(model), lambda *call: calls.append(call)):
        model.eval()(inputs)
    features, logits = calls[-1]
    return to_array(features), to_array(logits)


def make_records(model: nn.Module, data: Pairs) -> Records:
    """Return a site's records for plain cross-entropy."""
    inputs, labels = data
    order = torch.randperm(len(labels), generator=torch.Generator().manual_seed(0))
    rows = order[:LAST_SAMPLES_MIN]
    features, logits = observe(model, inputs[rows])
    objective = Objective(
        labels=labels[rows].numpy(),
        class_weights=np.ones(logits.shape[1]),
        smoothing=0.0,
        is_verified=True,
    )
    is_validation = np.zeros(len(rows), bool)
    return Records(features, logits, objective, is_validation=is_validation, samples=len(labels))


def solve(
    members: Sequence[Records], overhear: Callable[[list[Totals]], None] = lambda answers: None
) -> Floats | None:
    """Return the change of the layer if it is kept. `overhear` gets each exchange's answers."""
    own = members[0].fitted
    features = own.features.shape[1]
    classes = own.logits.shape[1]

    def exchange(change: Floats | None) -> Totals:
        answers = [member.measure(change) for member in members]
        overhear(answers)
        first, *others = (Sums.unpack(answer.pack()) for answer in answers)
        return Totals.unpack(sum(others, first).pack(), features=features, classes=classes)

    solver = Solver(own, exchange(None), Quorum(len(members)), has_bias=True)
    while question := solver.ask():
        solver.update(exchange(unpack_coarse(question).reshape(features + 1, classes)))
    return solver.conclude()[1]


def refit(model: nn.Module, sites: Sequence[Pairs]) -> None:
    """Refit the model's last layer in place."""
    change = solve([make_records(model, data) for data in sites])
    if change is not None:
        layer = last_layer(model)
        layer.weight.data += torch.from_numpy(change[:-1].T)
        layer.bias.data += torch.from_numpy(change[-1])
