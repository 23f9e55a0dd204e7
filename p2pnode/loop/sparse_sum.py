"""Sparse updates beside a training loop: entries of its own work, and entries of others.

Owns a second copy of the trained parameters, with the sum of all entries. The loop's model is
copied between two steps, and changes by entries are added to it between two later steps, so the
work in between stays. The shared model is base plus sum, as everywhere; it is tested and saved.
Must never hold the lock while it waits for the loop.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, TypeVar

import torch
from torch import Tensor, nn
from torch.optim.optimizer import register_optimizer_step_post_hook

from p2pnode.errors import ConfigError
from p2pnode.loop.model import LoopModel
from p2pnode.loop.notices import notify
from p2pnode.protocols.encoding import tensors
from p2pnode.protocols.encoding.tensors import Schema, State
from p2pnode.protocols.sparse.model import SECOND_MOMENTS, OptimizerState, SparseModel, is_adapter
from p2pnode.protocols.sparse.outliers import ModelComparison
from p2pnode.protocols.wire.identity import PeerId, author_of, log_id
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.training.messages import EntryRequest, Fingerprint, TrainerSettings, TrainLocally
from p2pnode.training.sparse_rounds import SparseRounds
from p2pnode.training.sum_file import compatibility_digest, ledger_scope
from p2pnode.training.sum_store import SparseSumStore

# Of the squared distances between outputs: 0.75 of what was learned is half of it by losses
# (measured).
HALF = 2 / 3

Answer = TypeVar("Answer")

log = logging.getLogger(__name__)


class LoopSum:
    """Sum of entries for a loop.

    `first`: the trained parameters that all nodes begin with; `base`: the digest of their blob.

    `loss`: returns the mean of the loop's last losses, between two steps. `restored`: the sum has
    all entries of the node's ledger. `allows`: of a private loop; tells whether its last copy is
    within the budget.
    """

    def __init__(
        self,
        loop: LoopModel,
        schema: Schema,
        first: State,
        base: Digest,
        settings: TrainerSettings,
        blobs: Path,
        loss: Callable[[], float],
        beat: Callable[[], None],
        allows: Callable[[], bool] | None = None,
    ) -> None:
        """Set up the sum. Raises ConfigError."""
        try:
            self._model = SparseModel(
                _module_of(first),
                log_id(PeerId(settings.author), 0),
                settings.byzantine_max,
                adapter=is_adapter(loop.model),
            )
        except ValueError as error:
            raise ConfigError(f"your model can't learn by sparse updates: {error}.") from None
        self.code = self._model.code.name
        self.agreed = compatibility_digest(schema, self.code.encode(), self._model.live, base)
        self.restored = False
        # Of the sum: the loop may ask for the shared model at any time.
        self._lock = threading.Lock()
        self._steps = _LoopSteps(loop, self._model, loss, self._lock, allows)
        scope = ledger_scope(settings.swarm, self.agreed)
        self._rounds = SparseRounds(self._model, self._steps, compare=self._steps.compare)
        self._store = SparseSumStore(self._rounds, scope=scope, blobs=blobs, beat=beat)

    def answer(self, request: EntryRequest) -> Any:
        """Return the result that `request` declares. Raises ConfigError, DiskError."""
        with self._lock:
            if isinstance(request, TrainLocally):
                result: Any = self._rounds.train(request, self._steps.loop.hurry)
            else:
                result = self._store.answer(request)
            if self.restored:
                self._give()
            elif isinstance(request, Fingerprint):  # the node's request after the last entry
                self.restored = True
                self._steps.has_seen()
        return result

    def _give(self) -> None:
        try:
            self._steps.give()
        except RuntimeError as error:
            if not self._steps.loop.ended:
                notify(
                    f"updates of peers couldn't be added to your model ({error}); it is tried again"
                )

    @property
    def alone(self) -> bool:
        """Return True if all entries are this node's."""
        return {*map(author_of, self._model.counts)} <= {author_of(self._model.log)}

    @property
    def home(self) -> State:
        """Buffers of the loop when its model was copied last."""
        return self._steps.home

    def common(self) -> State:
        """Return copies of the shared model's parameters."""
        with self._lock:
            return _parts(self._model, self._model.shared_parameters())

    def newest(self, fresh_s: float = 0.0) -> State | None:
        """Return the shared model; None if the loop's own is better: no other node has entries, or
        much was learned since.
        """
        return None if self.alone or self._steps.is_old(fresh_s) else self.common()

    def best(self) -> State:
        """Return the shared model, or else the loop's own when it was copied last."""
        newest = self.newest()
        if newest is not None:
            return newest
        with self._lock:
            return _parts(self._model, self._model.local)

    def close(self) -> None:
        """Stop watching optimizers, after the loop's end.

        Must not be called during an optimizer step.
        """
        self._steps.optimizer.close()

    def checkpoint(self) -> None:
        """Save the sum. Raises DiskError."""
        with self._lock:
            self._store.write_cache()


class _FoundOptimizer:
    """Optimizer of the loop's model, found at its first step: second moments, as Adam's, tell how
    much a change matters.
    """

    def __init__(self, loop: LoopModel, model: SparseModel) -> None:
        self._parameters = tensors.parameters_of(loop.model)
        self._live = model.live
        # to read the moments of a sharded parameter would need all processes
        is_sharded = loop.ranks is not None and loop.ranks.sharded
        self._ours = set() if is_sharded else {id(value) for value in self._parameters.values()}
        self._found: torch.optim.Optimizer | None = None
        self._hook = register_optimizer_step_post_hook(self._look)

    def _look(self, optimizer: torch.optim.Optimizer, args: object, kwargs: object) -> None:
        if optimizer is self._found:
            return
        if any(
            id(value) in self._ours for group in optimizer.param_groups for value in group["params"]
        ):
            self._found = optimizer

    @property
    def state(self) -> OptimizerState:
        """Second moments of the optimizer, by our own copies of the parameters."""
        known = {} if self._found is None else self._found.state
        kept = {name: known.get(self._parameters[name], {}) for name in self._live}
        return {
            self._live[name]: {
                key: value.detach().cpu() for key, value in moments.items() if key in SECOND_MOMENTS
            }
            for name, moments in kept.items()
        }

    def close(self) -> None:
        """Stop looking for an optimizer."""
        self._hook.remove()
        self._found = None


class _LoopSteps:
    """Adapter of the loop for `SparseRounds`: it makes the local steps of the sum's local
    model.
    """

    def __init__(
        self,
        loop: LoopModel,
        model: SparseModel,
        loss: Callable[[], float],
        lock: threading.Lock,
        allows: Callable[[], bool] | None,
    ) -> None:
        self.loop = loop
        self.steps = loop.steps
        self.model = model.model
        self.optimizer = _FoundOptimizer(loop, model)
        self.home = loop.home()
        self._sparse = model
        self._loss = loss
        self._lock = lock
        self._allows = allows
        if allows is not None:  # the moments may have steps beyond the budget
            self.optimizer.close()
        self._seen = model.local.clone()  # the part of the local model that the loop has
        self._round = 0  # steps between the last two copies
        self._copied_at = -math.inf
        self._diverged = False

    def is_old(self, fresh_s: float) -> bool:
        """Return True if the loop has gone on for more than two rounds, and for `fresh_s`, since
        its model was copied.
        """
        return (
            self.loop.steps - self.steps > 2 * self._round
            and time.monotonic() - self._copied_at >= fresh_s
        )

    def learn(self, steps: int, age: int) -> float:
        """Wait until the loop has made so many steps from now on, and copy its model.

        Return their mean loss; 0 if the loop reports none, NaN when it has ended.
        """
        due = self.loop.steps + steps
        self.give()
        if self.loop.ended:
            return math.nan
        state, self.home, made, loss = self._between_steps(
            lambda: (self.loop.copy(), self.loop.home(), self.loop.steps, self._loss()), due
        )
        if self._allows is not None and not self._allows():
            return loss if math.isfinite(loss) else 0.0
        self._round = made - self.steps
        self.steps = made
        self._copied_at = time.monotonic()
        rest = self._sparse.local - self._seen if self.loop.halves else 0.0
        self._seen = torch.cat([state[name].reshape(-1) for name in self._sparse.live])
        torch.add(self._seen, rest, out=self._sparse.local)
        return loss if math.isfinite(loss) else 0.0  # the model is checked for NaN anyway

    def give_up_round(self) -> None:
        """Have the loop get the shared model: its own isn't finite."""
        self._diverged = not self.loop.ended  # a loop's end also ends a round without a loss

    def compare(self, common: Tensor) -> ModelComparison:
        """Compare the local model with `common` by their outputs for some inputs: the loop's loss
        function isn't known.
        """
        if self._allows is not None:  # peers would notice what the inputs have decided
            return ModelComparison(0.0)
        states = [
            _parts(self._sparse, values)
            for values in (self._sparse.base, self._sparse.local, common)
        ]
        self._lock.release()
        try:
            twin = self.loop.between_steps(self.loop.twin)
            if twin is None:
                return ModelComparison(0.0)
            untrained, own, other = (_flat(twin(state)) for state in states)
        except Exception:  # a copy of a user's model may not work by itself
            log.debug("the shared model can't be compared with the loop's", exc_info=True)
            return ModelComparison(0.0)
        finally:
            self._lock.acquire()
        return ModelComparison(
            HALF * float((other - own).norm() / (untrained - own).norm().clamp(min=1e-9)) ** 2
        )

    def has_seen(self) -> None:
        """Note that the loop has the local model."""
        self._seen = self._as_the_loop_holds_it()

    def _as_the_loop_holds_it(self) -> Tensor:
        """Copy the local model, rounded to the loop's precision.

        The rest stays in the local model until it adds up.
        """
        halves = self.loop.halves
        return torch.cat(
            [
                value.to(halves.get(name)).float().reshape(-1)
                for name, value in self._sparse.live.items()
            ]
        )

    def give(self) -> None:
        """Add the changes by entries since the last copy to the loop's model."""
        local = self._as_the_loop_holds_it()
        if self._diverged and not self.loop.ended:  # the loop's end gives up a round, too
            whole = _parts(self._sparse, local)
            self._between_steps(lambda: self.loop.replace(whole))
            notify("your model isn't finite any more; it continues from the swarm's shared model")
        elif not torch.equal(local, self._seen):
            change = _parts(self._sparse, local - self._seen)
            self._between_steps(lambda: self.loop.add(change, {}))
            self.loop.keep()
        else:
            return
        self._diverged = False
        self.has_seen()

    def _between_steps(self, work: Callable[[], Answer], at: float = 0) -> Answer:
        """Have the loop do `work`, without the lock. Raises RuntimeError on failure."""
        self._lock.release()
        try:
            return self.loop.between_steps(work, at)
        finally:
            self._lock.acquire()


def _flat(outputs: object) -> Tensor:
    """Return a model's outputs as one row of numbers: the logits, if it has several outputs by
    name.
    """
    if isinstance(outputs, Mapping):
        outputs = outputs.get("logits", next(iter(outputs.values())))
    while isinstance(outputs, tuple | list):
        outputs = outputs[0]
    if not isinstance(outputs, Tensor):
        raise TypeError(f"{type(outputs).__name__} has no numbers to compare")
    return outputs.detach().float().flatten()


def _parts(model: SparseModel, values: Tensor) -> State:
    """Copy the parameters that are concatenated in `values`, by name."""
    found = State()
    first = 0
    for name, value in model.live.items():
        found[name] = values[first : first + value.numel()].view(value.shape).clone()
        first += value.numel()
    return found


def _module_of(state: State) -> nn.Module:
    """Return a module that has these parameters under these names, and no forward pass."""
    root = nn.Module()
    for name, value in state.items():
        *path, last = name.split(".")
        place = root
        for part in path:
            if part not in place._modules:
                place.add_module(part, nn.Module())
            place = place.get_submodule(part)
        place.register_parameter(last, nn.Parameter(value.clone()))
    return root
