"""The host that is a user's training loop."""

import math
from collections.abc import Mapping

import torch

from p2pnode.ipc.disclosure import disclosed_samples
from p2pnode.learning.changes import Changes
from p2pnode.learning.files.stash import stash
from p2pnode.learning.hooks.optimizer_hook import Correction
from p2pnode.learning.host import Host
from p2pnode.learning.label_meter import LabelMeter
from p2pnode.learning.privacy.loop_budget import LoopBudget
from p2pnode.loop.host.model import LoopModel
from p2pnode.loop.host.validation import Evaluate, LoopValidation
from p2pnode.notices import notify
from p2pnode.protocols.encoding.tensors import Model, State


class LoopHost(Host):
    """Implements `Host` on a `LoopModel`.

    Args:
        loop: The loop's model.
        budget: Decides whether a copy may be published, and what may depend on local data.
        evaluate: Returns the held-out loss of the loop's model.
        samples: Number of local training samples, or 0 if it is unknown.

    Attributes:
        unshared: The loop's unshared tensors at the end of the last round.
    """

    validation: LoopValidation | None

    def __init__(
        self,
        loop: LoopModel,
        budget: LoopBudget,
        *,
        evaluate: Evaluate | None = None,
        samples: int = 0,
    ) -> None:
        self.names = loop.names
        self.optimizers = loop.optimizers
        self.statistics = loop.statistics
        self.averages = loop.averages
        self.labels = LabelMeter(None if budget.is_private else loop.last_layer)
        self.refit_source = None if budget.is_private else loop.refit_source
        self.validation = None if budget.is_private else LoopValidation(loop, evaluate)
        self.adds_at_once = loop.ranks is None
        self.has_local_layers = bool(loop.unshared.local_names)
        self.unshared = loop.unshared.copy()
        self._loop = loop
        self._budget = budget
        self._samples = disclosed_samples(samples, is_private=budget.is_private)
        self._round_loss = 0.0

    @property
    def steps(self) -> int:
        return self._loop.steps

    @property
    def samples(self) -> int:
        return self._samples

    @property
    def device(self) -> torch.device:
        return self._loop.parameters.device

    @property
    def half_dtypes(self) -> Mapping[str, torch.dtype]:
        return self._loop.parameters.half_dtypes

    def keep_unshared(self, unshared: State) -> None:
        """Keep tensors that peers never receive, for a checkpoint before the next round ends."""
        self.unshared = self.unshared | unshared

    def may_publish(self) -> bool:
        return self._budget.allows()

    def correct(self, correction: Correction) -> None:
        self._loop.correct(correction)

    def give_up_round(self) -> None:
        """Forget the losses. The loop keeps its optimizer's state and its buffers."""
        self._forget_losses()
        self._loop.on_given_up()

    def on_replaced(self) -> None:
        self._forget_losses()

    def notify(self, message: str) -> None:
        notify(message)

    def parameters(self) -> State:
        return self._loop.parameters.read()

    def add(self, changes: Changes) -> None:
        self._loop.add_changes(changes)

    def load(self, weights: Model) -> None:
        # Other ranks receive the weights after the exchange.
        self._loop.replace(weights if self._loop.ranks is None else stash(weights, None))
        self._forget_losses()

    def end_round(self) -> float:
        """See `Host`. A loop may skip bad batches, so only its weights show a divergence."""
        loop = self._loop
        self.unshared = loop.unshared.copy()
        if loop.losses:
            loss = loop.losses.mean()
            self._round_loss = loss if math.isfinite(loss) else 0.0
            if self.validation is not None:
                self.validation.record_training_loss(loss)
        return self._round_loss

    def _forget_losses(self) -> None:
        self._loop.losses.clear()
        if self.validation is not None:
            self.validation.forget_training_loss()
