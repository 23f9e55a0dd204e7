"""Put the shared weights into a loop's model for a while, and then its local weights again."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.learning.files.stash import stash
from p2pnode.loop.member import Member, State
from p2pnode.loop.planned import apply_arrived
from p2pnode.loop.sessions.context import SharedCopy
from p2pnode.protocols.encoding import tensors
from p2pnode.protocols.encoding.streamed import (
    StreamedModel,
    copy_into,
    sources_of,
)


class WeightSwap:
    """Serves `Swarm.shared`, and the callbacks, which swap in and out in separate hooks.

    Attributes:
        is_swapped: True from `swap_in` until `restore`, or until the next step.
    """

    def __init__(self, member: Member) -> None:
        self.is_swapped = False
        self._member = member
        self._loop = member.loop
        self._open_blocks = 0  # In all threads.
        self._block_backup: tensors.Model = {}  # The local weights while there are any.

    @contextmanager
    def block(self, *, wait: bool) -> Iterator[None]:
        """Hold the shared weights from the start of the first open block to the end of the last."""
        with self._member.model_lock:
            if not self._open_blocks:
                is_sharded = self._loop.parameters.is_sharded
                self._block_backup = self.swap_in(collective=is_sharded, wait=wait)
            self._open_blocks += 1
        try:
            yield
        finally:
            with self._member.model_lock:
                self._open_blocks -= 1
                if not self._open_blocks:
                    self.undo_blocks()

    def undo_blocks(self) -> None:
        """Restore the local weights, even if a block is still open."""
        self.restore(self._block_backup)
        self._block_backup = {}

    def check_no_block(self, method: str) -> None:
        """Raise `ConfigError` inside a block."""
        if self._open_blocks and not self._member.is_closed:
            raise ConfigError(
                f"{method}() was called while a `with swarm.shared():` block is open, whose end "
                "undoes all training; end that block first, or train a copy.deepcopy(model) that "
                "you make inside it",
                code=ErrorCode.MISPLACED_CALL,
                subject=method,
            )

    def swap_in(self, *, collective: bool = True, wait: bool = False) -> tensors.Model:
        """Load the shared weights, and return a backup for `restore`.

        Args:
            collective: Whether all ranks make this call, which lets them use a faster broadcast.
            wait: See `Swarm.shared`.
        """
        loop = self._loop
        if not self._member.has_local_weights:
            return self._back_up()
        self._member.loads.check()
        self.is_swapped = True
        if loop.ranks is None or collective or wait:
            self._member.meet("shared")
            agreed = self._update_shared(wait=wait)
            backup = self._back_up()
            with self._reading_shared() as shared:
                weights = agreed.weights if agreed else shared
                is_loaded = loop.parameters.load(weights, permanently=False)
            if is_loaded:
                loop.load_statistics(agreed.statistics if agreed else None)
        else:
            backup = self._back_up()
            shared = loop.ranks.rendezvous.shared_weights()
            if shared is not None and loop.parameters.load_on_this_rank(shared):
                loop.statistics.load(loop.statistics.pooled)
        return backup

    def restore(self, backup: tensors.Model) -> None:
        """Undo `swap_in`, unless the swarm was closed in the meantime."""
        if self._member.is_closed or not backup:
            return
        self.is_swapped = False
        sources = sources_of(backup)
        with torch.no_grad():
            for name, value in tensors.named_tensors(self._loop.model):
                if name in sources:
                    copy_into(value, sources[name])
        self._member.loads.accept()

    def copy_shared_weights(self) -> tensors.Model | None:
        """Return a copy of the shared weights, if there are any. Any thread may call this."""
        with self._reading_shared() as shared:
            return None if shared is None else stash(shared, self._member.arguments.directory)

    @contextmanager
    def _reading_shared(self) -> Iterator[tensors.Model | None]:
        """Yield the shared weights, if there are any. They are valid only in this context."""
        member = self._member
        if member.node is None or not member.node.is_running:
            yield None
            return
        with member.session.reading():
            yield member.session.merged_weights()

    def _update_shared(self, *, wait: bool) -> SharedCopy | None:
        """Apply the updates that have arrived. With `wait`, return the model that all have."""
        member = self._member
        agreed: SharedCopy | None = None

        def copy_model() -> bytes:
            nonlocal agreed
            agreed, digest = member.session.copy_sum()
            return digest

        planned = member.require_plan("shared") if wait else None
        if planned is not None and member.state is State.TRAINING:
            is_alone = planned.agree_on_model(copy_model)
            return None if is_alone else agreed
        # A distributed job applies updates only where all ranks wait.
        if member.node is not None and self._loop.ranks is None and not member.loads.has_loaded:
            apply_arrived(member.node, member.waiting)
        return None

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
