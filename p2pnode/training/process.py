"""Training process: `python -m p2pnode.training.process`, started by `p2pnode.training.supervisor`
only.

Owns which method of the learner answers which request. The learning itself is in `learner.py`, the
conversation in `service.py`.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from p2pnode.training.messages import (
    AccountPrivacy,
    EvaluateModel,
    Merge,
    Request,
    SaveModel,
    Start,
    Train,
    TrainLocally,
    WriteCheckpoint,
)
from p2pnode.training.service import Answer, Connection, serve

if TYPE_CHECKING:
    from p2pnode.training.learner import Learner


def _begin(start: Start, connection: Connection) -> Answer:
    # With torch, which takes seconds: the parent's end is noticed meanwhile.
    from p2pnode.training.learner import Learner

    return partial(
        _answer,
        Learner(
            start.settings, start.blobs, start.last, connection.interrupt, connection.heartbeat
        ),
    )


def _answer(learner: Learner, request: Request[Any]) -> Any:
    from p2pnode.training.merging import resolve_inputs

    match request:
        case Start():
            return learner.ready()
        case Train(steps, age):
            return learner.train(steps, age)
        case Merge(own_weight, inputs, judged):
            return learner.merge(own_weight, resolve_inputs(inputs, learner.blobs), judged=judged)
        case EvaluateModel():
            return learner.evaluate()
        case WriteCheckpoint(path, metadata):
            return learner.checkpoint(path, metadata)
        case SaveModel(path, metadata, for_me):
            return learner.save(path, metadata, for_me=for_me)
        case TrainLocally():
            return learner.probe(request)
        case AccountPrivacy():
            return learner.spent(request)
    ledger = learner.ledger
    assert ledger is not None, "the node knows what it has started"
    return ledger.answer(request)


if __name__ == "__main__":
    serve(_begin)
