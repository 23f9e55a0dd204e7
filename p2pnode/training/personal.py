"""Fine-tuning of the shared model on a node's own data, which may be unlike those of others:
`p2pnode export --for-me`.

The shared model treats all classes alike, so a member with skewed data would do better with a model
trained alone. Fifty steps of plain fine-tuning from the shared model do better than both (measured:
docs/figures/sparse-updates.md).

Owns these steps, and the choice among the shared model, the node's own local model and the
fine-tuned one. The caller puts the trained model back.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Mapping
from dataclasses import replace

import numpy as np
import torch
from torch import nn
from torch.nn.functional import cross_entropy

from p2pnode.protocols.encoding.tensors import State
from p2pnode.tasks.balanced import BalancedCrossEntropy
from p2pnode.tasks.evaluation import evaluate_module, metric_of
from p2pnode.tasks.samples import Samples
from p2pnode.tasks.task import Metric, Task
from p2pnode.training.local_steps import LocalSteps
from p2pnode.training.model_files import copy_state, load_state
from p2pnode.training.watchdog import Heartbeat

STEPS = 50
RATE = 0.1  # of the learning rate of training

COMMON = "the common one"
OWN = "the own one"
TUNED = "the common one, fine-tuned"


def personalize(
    task: Task,
    model: nn.Module,
    own: State,
    samples: Samples,
    test: Samples,
    rng: np.random.Generator,
    age: int,
    heartbeat: Heartbeat,
) -> tuple[str, float, float | None]:
    """Make `model`, until now the common one, the best of three on `test`: by accuracy if known,
    else by loss.

    Of models whose accuracies differ by chance alone, the one with the lowest loss is taken. `own`:
    the node's local model. `age`: for the learning-rate schedule. Returns the name, loss and metric
    of the best.
    """
    candidates = {COMMON: copy_state(model)}
    scores = {COMMON: evaluate_module(task, model, test, heartbeat.beat)}
    if task.reward:  # without an optimizer there is no other model
        return COMMON, *scores[COMMON]
    rate: Callable[[int], float] = task.schedule or (lambda age: 1.0)
    plain = cross_entropy if isinstance(task.loss, BalancedCrossEntropy) else task.loss
    tuning = replace(task, model=model, loss=plain, schedule=lambda step: RATE * rate(age))
    with torch.random.fork_rng(devices=[samples.device] if samples.device.type == "cuda" else []):
        LocalSteps(tuning, model, samples, rng, threading.Event(), heartbeat).learn(STEPS, age)
    for name, state in ((TUNED, None), (OWN, own)):
        if state is not None:
            load_state(model, state)
        candidates[name] = copy_state(model)
        scores[name] = evaluate_module(task, model, test, heartbeat.beat)
    best = _best(scores, metric_of(task), len(test))
    load_state(model, candidates[best])
    return best, *scores[best]


def _best(scores: Mapping[str, tuple[float, float | None]], metric: Metric, samples: int) -> str:
    left = {name: loss for name, (loss, _) in scores.items() if math.isfinite(loss)} or {
        COMMON: math.inf
    }
    shares = {
        name: share for name, (_, share) in scores.items() if name in left and share is not None
    }
    if metric.percent and not metric.lower_is_better and len(shares) == len(left):
        most = max(shares.values())
        least = most - math.sqrt(max(0.0, most * (1 - most)) / max(1, samples))  # standard error
        left = {name: loss for name, loss in left.items() if shares[name] >= least}
    return min(left, key=left.__getitem__)
