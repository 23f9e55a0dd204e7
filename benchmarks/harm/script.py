"""A member's script: an ordinary training loop, in which an `Event` may happen."""

from __future__ import annotations

import json
import math
import time
from dataclasses import dataclass, replace
from functools import partial
from multiprocessing.synchronize import Barrier

from safetensors.torch import save_file
from torch import nn

import p2pnode
from benchmarks.common.data import CLASSES, Pairs
from benchmarks.epochs.member import Member
from benchmarks.epochs.workloads import Workload
from benchmarks.harm.situations import Event, Situation
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.protocols.encoding.tensors import State
from p2pnode.protocols.sparse import stride

MODEL_FILE = "model.safetensors"
FIGURES_FILE = "figures.json"
RATE_FACTOR = 30
NOISE_DEVIATION = 30.0
RAW_MEAN = 70.0
RAW_DEVIATION = 80.0
OLD_WEIGHTS_STEP = 10
SETTLE_S = 2.0  # For the last updates of an open-ended run to arrive.


@dataclass(frozen=True, slots=True, kw_only=True)
class Script:
    """Trains, and leaves `FIGURES_FILE` and `MODEL_FILE`. A refused member leaves neither.

    Attributes:
        event: What happens at this member.
        barrier: Of all members. Only open-ended runs use it.
    """

    situation: Situation
    event: Event | None
    has_rules: bool
    barrier: Barrier

    def __call__(self, model: nn.Module, member: Member) -> None:
        if not self.has_rules or self.event is Event.NEGATED_GRADIENTS:  # As an attacker would.
            stride.STRIDE_FACTOR = math.inf
        is_planned = self.situation.is_planned
        plan = member.workload.plan(member.training) if is_planned else math.inf
        try:
            with p2pnode.join(model, steps=plan, **member.arguments) as swarm:
                self._train(swarm, member)
                if not is_planned:
                    self._save_when_idle(swarm, member)
                figures = {"dropped_rounds": swarm.status().strides.dropped_rounds}
        except ConfigError as error:
            if error.code is not ErrorCode.SETUP_MISMATCH:
                raise
            print(error)
            return
        if is_planned:
            save_file(model.state_dict(), member.directory / MODEL_FILE)
        (member.directory / FIGURES_FILE).write_text(json.dumps(figures), "utf-8")

    def _train(self, swarm: p2pnode.Swarm, member: Member) -> None:
        model = swarm.model
        workload = self._configure(member.workload, model)
        steps = workload.plan(member.training)
        event_step = round(self.situation.at * steps)
        losses = workload.steps(model, member.training)
        old_weights: State = {}
        for step in range(event_step if self.event is Event.LATE_START else 0, steps):
            if step == OLD_WEIGHTS_STEP:
                # `state_dict` would warn of local weights. These models have no buffers.
                old_weights = {
                    name: each.detach().clone() for name, each in model.named_parameters()
                }
            if step == event_step:
                if self.situation.event is Event.LATE_START:
                    self.barrier.wait()
                self._apply_event(model, member.training, old_weights)
            swarm.step(next(losses))

    def _configure(self, workload: Workload, model: nn.Module) -> Workload:
        optimizer = workload.optimizer
        if self.event is Event.HIGH_RATE:
            rate = optimizer(model.parameters()).defaults["lr"]
            optimizer = partial(optimizer, lr=RATE_FACTOR * rate)
        elif self.event is Event.NEGATED_GRADIENTS:
            optimizer = partial(optimizer, maximize=True)
        return replace(workload, optimizer=optimizer)

    def _apply_event(self, model: nn.Module, data: Pairs, old_weights: State) -> None:
        """Change the data or the weights in place. A fork has its own copy of both."""
        inputs, labels = data
        if self.event is Event.INVERTED_IMAGES:
            inputs.neg_()
        elif self.event is Event.UNSCALED_INPUTS:
            inputs.mul_(RAW_DEVIATION).add_(RAW_MEAN)
        elif self.event is Event.LOUD_NOISE:
            inputs.normal_(std=NOISE_DEVIATION)
        elif self.event is Event.WRONG_LABELS:
            labels.add_(1).remainder_(CLASSES)
        elif self.event is Event.NEW_WEIGHTS:
            model.load_state_dict(self.situation.workload.model().state_dict())
        elif self.event is Event.OLD_WEIGHTS:
            model.load_state_dict(old_weights)

    def _save_when_idle(self, swarm: p2pnode.Swarm, member: Member) -> None:
        """An open-ended run has no final model: each member that leaves publishes once more."""
        self.barrier.wait()
        time.sleep(SETTLE_S)
        with swarm.shared():
            save_file(swarm.model.state_dict(), member.directory / MODEL_FILE)
        self.barrier.wait()
