"""Put the shared weights into a loop's model for a while, and then its local weights again."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial

import torch

from p2pnode.errors import ConfigError, ErrorCode, with_hints
from p2pnode.learning.files.stash import stash
from p2pnode.loop.link.planned import apply_arrived
from p2pnode.loop.member import Member, State
from p2pnode.loop.watches.change_watch import compute_checksums
from p2pnode.protocols.encoding import tensors
from p2pnode.protocols.encoding.streamed import StreamedModel, copy_into, sources_of


@dataclass(frozen=True, slots=True, kw_only=True)
class _Hold:
    has_waited: bool
    fitted: list[str]  # The names of a fitted layer, from which training must not continue.
    checksums: dict[str, float]


class WeightSwap:
    """Serves `Swarm.epoch`, `Swarm.shared` and the callbacks.

    The model has the shared weights while they are held, and while any block is open. Afterward,
    training continues from the local weights: continuing from the shared ones harms short epochs.

    Attributes:
        is_used: Whether the script has ever asked for the shared weights, or has a callback.
        loads: How often it has got them.
    """

    def __init__(self, member: Member) -> None:
        self.is_used = False
        self.loads = 0
        self._member = member
        self._loop = member.loop
        self._hold: _Hold | None = None
        self._open_blocks = 0  # In all threads.
        self._backup: tensors.Model = {}  # The local weights, while the model has the shared ones.

    @property
    def is_swapped(self) -> bool:
        """True while the model has the shared weights."""
        return self._hold is not None or self._open_blocks > 0

    @property
    def is_edited(self) -> bool:
        """True if the script has changed the weights that are held."""
        return self._hold is not None and self._checksums() != self._hold.checksums

    def leave_to_callback(self) -> None:
        """Record that a callback makes sure that the framework saves the shared weights."""
        self.is_used = True

    def hold(self, *, wait: bool) -> None:
        """Load the shared weights until `release`. All ranks must call this.

        Args:
            wait: Whether to wait as in `Swarm.shared`, if the run is planned.
        """
        wait = wait and self._member.planned is not None
        with self._member.model_lock:
            if wait and self._hold is not None and not self._hold.has_waited:
                self.release()
            if self._member.has_local_weights and not self.is_swapped:
                self._swap_in(collective=True, wait=wait)
                self._backup = self._without_untouched(self._backup)
                fitted = self._member.waiting.on_rank_zero(self._fitted_names, list[str])
                self._hold = _Hold(has_waited=wait, fitted=fitted, checksums=self._checksums())

    def release(self) -> None:
        """Undo `hold`, unless the script has changed the weights since.

        Values are compared, so a script may swap a moving average in and out meanwhile.
        """
        with self._member.model_lock:
            hold = self._hold
            self._hold = None
            if self._open_blocks:
                return
            if hold is not None and (checksums := self._checksums()) != hold.checksums:
                self._backup = self._behind_fitted_layer(hold, checksums)
            self._restore()

    def _behind_fitted_layer(self, hold: _Hold, checksums: dict[str, float]) -> tensors.Model:
        """Return the local values of a fitted layer that the script has not changed itself."""
        sources = sources_of(self._backup)
        names = [name for name in hold.fitted if checksums.get(name) == hold.checksums.get(name)]
        return StreamedModel({name: sources[name] for name in names if name in sources})

    @contextmanager
    def block(self, *, wait: bool) -> Iterator[None]:
        """Load the shared weights from the start of the first open block to the end of the last."""
        with self._member.model_lock:
            if not self.is_swapped:
                self._swap_in(collective=self._loop.parameters.is_sharded, wait=wait)
            self._open_blocks += 1
        try:
            yield
        finally:
            with self._member.model_lock:
                self._open_blocks -= 1
                if not self.is_swapped:
                    self._restore()

    def end(self) -> bool:
        """Restore the local weights for `close`, even inside a block. All ranks must call this.

        Returns:
            True if the script has loaded weights after its last step. Those stay, even if they
            equal the weights that are held, as when the last epoch was the best.
        """
        if self._hold is None:  # A block discards all changes, so they are no load.
            self._restore()
        has_loaded = self._member.has_loaded_weights()
        self._hold = None
        if has_loaded:
            self._backup = {}
        self._restore()
        return has_loaded

    def check_may_step(self) -> None:
        """Raise `ConfigError` if the model has the shared weights."""
        if not (self.is_swapped and self._member.has_local_weights):
            return
        if self._open_blocks:
            message = with_hints(
                "step() was called while a `with swarm.shared():` block is open, whose end "
                "undoes all training",
                "end that block first",
                "train a copy.deepcopy(model) that you make inside it",
            )
        else:
            message = with_hints(
                "step() was called after the end of an epoch, while the model has the shared "
                "weights",
                "take every step inside `for batch in swarm.epoch(loader):`, and put anything "
                "that reads ahead, such as a prefetcher, inside that call",
            )
        raise ConfigError(message, code=ErrorCode.MISPLACED_CALL, subject="step")

    def _swap_in(self, *, collective: bool, wait: bool) -> None:
        """Back up the local weights, and load the shared ones.

        Args:
            collective: Whether all ranks make this call, which lets them use a faster broadcast.
            wait: See `Swarm.shared`.
        """
        member = self._member
        loop = self._loop
        self.is_used = True
        self.loads += 1
        loop.last_layer.pause()  # The script may trace or export its model now.
        loop.refit_source.pause()
        if not member.has_local_weights:
            self._backup = self._back_up()
            return
        member.loads.check()
        if loop.ranks is not None and not (collective or wait):
            member.check_node()
            self._backup = self._back_up()
            shared = loop.ranks.rendezvous.shared_weights()
            if shared is not None and loop.parameters.load_on_this_rank(shared):
                loop.statistics.load(loop.statistics.pooled)
            member.loads.accept()
            return

        member.meet("shared")
        try:
            self._update_and_load(collective=collective, wait=wait)
            if collective or member.planned is not None:
                member.save_progress()
            member.check_node()
        except BaseException:
            self._restore()
            raise

    def _update_and_load(self, *, collective: bool, wait: bool) -> None:
        member = self._member
        planned = member.require_plan("shared") if wait else None
        if planned is not None and member.state is State.TRAINING:
            planned.agree_on_model(
                partial(self._load, collective=collective), lambda: bool(self._fitted_names())
            )
            if member.trainer is not None:
                member.session.learner.rounds.direct.end_epoch()
            return
        # A distributed job applies updates only where all ranks wait.
        if member.node is not None and self._loop.ranks is None and not member.loads.has_loaded:
            apply_arrived(member.node, member.waiting)
        self._load(has_company=False, collective=collective)

    def _fitted_names(self) -> list[str]:
        member = self._member
        return [] if member.trainer is None else member.session.learner.refitter.names

    def _load(self, has_company: bool, *, collective: bool) -> bytes:
        """Replace the local weights by the shared ones. Return what identifies those, on rank 0.

        A member that is alone keeps its own weights. With `has_company`, it loads what the others
        have of them.
        """
        member = self._member
        loop = self._loop
        self._restore()  # An earlier attempt.
        if member.is_closed:  # A signal handler has suspended the run during a wait.
            return b""
        with self._reading_shared(has_company=has_company) as shared:
            if collective:  # Or the backlog counts twice, if the script keeps the shared weights.
                exchange = member.waiting.exchange
                loop.exchange(exchange.backlog() if exchange else None)
            self._backup = self._back_up()
            if loop.parameters.load(shared, permanently=False):
                loop.load_statistics()
            member.loads.accept()
            return b"" if shared is None else member.session.describe_sum()

    def _restore(self) -> None:
        """Undo `_swap_in`, unless the swarm was closed in the meantime."""
        sources = sources_of(self._backup)
        self._backup = {}
        if self._member.is_closed or not sources:
            return
        with torch.no_grad():
            for name, value in tensors.named_tensors(self._loop.model):
                if name in sources:
                    copy_into(value, sources[name])
        self._member.loads.accept()

    def _checksums(self) -> dict[str, float]:
        """Not from the model's parameters, which FSDP may leave unsharded after a validation."""
        names = self._member.loads.names
        state = {
            name: each for name, each in tensors.named_tensors(self._loop.model) if name in names
        }
        return dict(zip(state, compute_checksums(state.values()), strict=True))

    def _without_untouched(self, backup: tensors.Model) -> tensors.Model:
        """Leave out what `_swap_in` does not load, so that a script may change that for good."""
        loaded = self._loop.names | self._loop.statistics.names
        sources = sources_of(backup)
        names = (name for name in sources if name in loaded or name.endswith("num_batches_tracked"))
        return StreamedModel({name: sources[name] for name in names})

    def copy_shared_weights(self) -> tensors.Model | None:
        """Return a copy of the shared weights, if there are any. Any thread may call this."""
        with self._reading_shared() as shared:
            return None if shared is None else stash(shared, self._member.arguments.directory)

    @contextmanager
    def _reading_shared(self, *, has_company: bool = False) -> Iterator[tensors.Model | None]:
        """Yield the shared weights, if there are any. They are valid only in this context."""
        member = self._member
        if member.node is None or not member.node.is_running:
            yield None
            return
        session = member.session
        with session.reading():
            yield session.learner.shared_weights() if has_company else session.merged_weights()

    def _back_up(self) -> tensors.Model:
        """Copy all tensors but the frozen parameters. Tied parameters are copied once."""
        parameters = tensors.parameters_of(self._loop.model)
        trained = {
            id(value): name
            for name, value in reversed(parameters.items())
            if value.requires_grad or name in self._loop.names
        }
        plain = tensors.State()
        others = tensors.State()
        for name, value in tensors.named_tensors(self._loop.model):
            if name in parameters and trained.get(id(parameters[name])) != name:
                continue
            if name in self._loop.names and not tensors.is_sharded(value):
                plain[name] = value
            else:
                others[name] = value.detach().clone()
        # Other ranks may lack the directory.
        directory = None if self._member.node is None else self._member.arguments.directory
        return StreamedModel(sources_of(stash(plain, directory)) | others)
