"""The training loop of `p2pnode train`. It uses a swarm as any script would.

After each round, all members evaluate the same shared model, and pool their losses. So they all
select the same best model. See docs/design/runs.md.
"""

import math
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING

import safetensors.torch
import torch
from torch import Tensor

from p2pnode.learning.files.packing import tensor_entries
from p2pnode.loop.swarm import Swarm
from p2pnode.recipes.examples import Examples
from p2pnode.recipes.optimization import TRAINING_ROUNDS, Optimization, filled_up, mean_loss
from p2pnode.storage.safetensors import SEAL, check_seal, write_tensors

if TYPE_CHECKING:  # It needs the extra `train`.
    from p2pnode.recipes.description import TableDescription

BEST_FILE = "best.safetensors"
# A later model replaces the best unless its loss exceeds the lowest by this much.
OVERFITTING_SHARE_MAX = 0.01
OVERFITTING_MAX = 0.001  # An untrained model's loss is about 1.
_SCORE_KEY = ".score"  # In `BEST_FILE`, beside the weights.


@dataclass(frozen=True, slots=True, kw_only=True)
class _Scored:
    """A shared model and its pooled loss. `roster` changes with the members behind that loss."""

    weights: dict[str, Tensor]
    loss: float
    roster: float


class SupervisedSession:
    """Trains a swarm's model on local examples.

    Args:
        swarm: The swarm handle. Its plan must be `TRAINING_ROUNDS * round_steps`.
        description: The swarm's description.
        training: The training examples, or None if this member only evaluates.
        validation: The held-out examples.
        round_steps: The steps of a round.
        seed: Determines the batches.
    """

    def __init__(
        self,
        swarm: Swarm,
        description: TableDescription,
        *,
        training: Examples | None,
        validation: Examples,
        round_steps: int,
        seed: int,
    ) -> None:
        self._swarm = swarm
        self._description = description
        self._validation = validation
        self._round_steps = round_steps
        self._optimization = None
        if training is not None:
            self._validation = filled_up(validation, training)
            seed += swarm.steps
            self._optimization = Optimization(description, swarm.model, training, seed=seed)
        self._tag = zlib.crc32(str(swarm.status().peer_id).encode())
        self._best_path = swarm.run.directory / BEST_FILE
        self._best = self._read_best()

    def train(self) -> Iterator[tuple[int, float]]:
        """Take the remaining rounds, and leave the best shared model in the swarm's model.

        Yields:
            The number of each round that has ended, and the pooled loss after it.

        Raises:
            ConfigError: Training has diverged.
        """
        swarm = self._swarm
        if swarm.steps % self._round_steps:  # The others make no collective call at this step.
            loss = self._best.loss if self._best else 1.0
        else:
            last = self._evaluate()
            loss = last.loss
        for index in range(swarm.steps // self._round_steps, TRAINING_ROUNDS):
            self._take_steps(index, loss=loss)
            last = self._evaluate()
            loss = last.loss
            yield index + 1, loss
        best = self._best or last
        is_overfitted = loss > (1 + OVERFITTING_SHARE_MAX) * best.loss + OVERFITTING_MAX
        is_overfitted &= not math.isnan(last.roster)  # Otherwise that loss is only local.
        swarm.model.load_state_dict((best if is_overfitted else last).weights)

    def _take_steps(self, index: int, *, loss: float) -> None:
        swarm = self._swarm
        steps = (index + 1) * self._round_steps - swarm.steps
        if self._optimization is None:
            for _ in range(steps):
                swarm.step()
        else:
            rate = 1 - index / TRAINING_ROUNDS
            self._optimization.run_round(steps, rate=rate, loss=loss, on_step=swarm.step)

    def _evaluate(self) -> _Scored:
        swarm = self._swarm
        with swarm.shared(wait=True):
            weights = {name: value.clone() for name, value in swarm.model.state_dict().items()}
            own_loss = mean_loss(self._description, swarm.model, self._validation)
        count = 0 if self._optimization is None else len(self._validation)
        loss, roster = swarm.mean([own_loss, self._tag], weight=count)
        if not 0 <= loss < math.inf:  # Another member has sent nonsense.
            loss = own_loss
        scored = _Scored(weights=weights, loss=loss, roster=roster)
        # Losses on other data can't be compared.
        best = self._best
        if best is not None and math.isnan(roster):  # The pooled loss is no longer known.
            return scored
        if best is None or roster != best.roster or scored.loss < best.loss:
            self._best = scored
            score = torch.tensor([scored.loss, roster], dtype=torch.float64)
            write_tensors(self._best_path, tensor_entries(weights | {_SCORE_KEY: score}), SEAL)
        return scored

    def _read_best(self) -> _Scored | None:
        try:
            check_seal(self._best_path)
            weights = safetensors.torch.load_file(self._best_path)
        except OSError, ValueError, safetensors.SafetensorError:
            return None
        loss, roster = weights.pop(_SCORE_KEY).tolist()
        return _Scored(weights=weights, loss=loss, roster=roster)
