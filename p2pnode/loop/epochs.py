"""End each epoch with the shared model, and warn a script that is about to ship local weights."""

from __future__ import annotations

import traceback
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any, Generic, TypeVar

from p2pnode.errors import ConfigError, ErrorCode, with_hints
from p2pnode.learning.setup import shared_ids
from p2pnode.loop.member import Member
from p2pnode.loop.returning import check_epochs, check_whole_plan
from p2pnode.loop.swapping import WeightSwap
from p2pnode.notices import notify
from p2pnode.protocols.encoding.tensors import named_tensors

EPOCH_UNFINISHED = with_hints(
    "warning: an epoch was left before its end, so what the script validates or saves afterward "
    "has this member's local weights",
    "instead of `break`, shorten an epoch with swarm.epoch(itertools.islice(loader, n)), and "
    "take a sample batch from the loader itself",
)
LOCAL_STATE_DICT = with_hints(
    "warning: this state_dict() has this member's local weights, which are biased toward its data",
    "to validate and save the shared model, train with `for batch in swarm.epoch(loader):` and "
    "do so after that loop",
)
COPIES_WERE_LOCAL = with_hints(
    "any copies of the model that the script has made during training, such as checkpoints, have "
    "local weights",
    "save the model after a complete swarm.epoch(), which ends with the shared model",
    "to write the final model, run `p2pnode export`",
)

T = TypeVar("T")


class Epoch(Generic[T]):
    """The result of `Swarm.epoch`. Each iteration over it is one epoch."""

    def __init__(self, loader: Iterable[T], epochs: Epochs) -> None:
        self._loader = loader
        self._epochs = epochs

    def __iter__(self) -> Iterator[T]:
        """Run one epoch.

        Yields:
            The loader's batches. After the last, the model holds the shared weights.
        """
        self._epochs.begin()
        try:
            yield from self._loader
        except GeneratorExit:
            self._epochs.abandon()
            raise
        self._epochs.end()

    def __len__(self) -> int:
        """Count the batches.

        Returns:
            The loader's length. Without one, this fails like `len(loader)`.
        """
        return len(self._loader)  # type: ignore[arg-type]

    def __getattr__(self, name: str) -> Any:
        """Read an attribute of the loader.

        Args:
            name: A public name, such as `dataset`.

        Returns:
            Its value.

        Raises:
            AttributeError: The loader has no such attribute.
        """
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._loader, name)

    def __setattr__(self, name: str, value: Any) -> None:
        """Set an attribute of the loader, as timm does to turn mixup off.

        Args:
            name: A public name.
            value: Its new value.
        """
        if name.startswith("_"):
            super().__setattr__(name, value)
        else:
            setattr(self._loader, name, value)


class Epochs:
    """Follows the epochs of one loop. All ranks make the same calls."""

    def __init__(self, member: Member, swap: WeightSwap) -> None:
        self._member = member
        self._swap = swap
        self._has_trained = False
        self._has_ended_one = False
        self._whole_epochs = 0
        self._began_at_step: int | None = None  # None between two epochs.
        self._is_abandoned = False  # From a `break` until the next epoch.
        self._warnings: set[str] = set()
        self._hook = ExitStack()

    def wrap(self, loader: Iterable[T]) -> Epoch[T]:
        """See `Swarm.epoch`."""
        if not (isinstance(loader, Iterable) or hasattr(loader, "__getitem__")):
            raise ConfigError(
                f"epoch() expects an iterable of batches, such as a DataLoader, got {loader!r:.40}",
                code=ErrorCode.INVALID_VALUE,
                subject="loader",
            )
        return Epoch(loader, self)

    def begin(self) -> None:
        """Continue from the local weights."""
        member = self._member
        member.check_not_evaluating("epoch")
        member.check_not_forked("epoch")
        if self._is_unfinished:
            self._warn_once(EPOCH_UNFINISHED)
        self._is_abandoned = False
        self._began_at_step = member.loop.steps
        self._swap.release()

    def end(self) -> None:
        """Leave the shared weights in the model."""
        self._check_length()
        self._began_at_step = None
        self._swap.hold(wait=True)

    def _check_length(self) -> None:
        """Check the first whole epoch. A script that resumes may begin with a part of one."""
        member = self._member
        began = self._began_at_step
        self._whole_epochs += began == 0 or self._has_ended_one
        self._has_ended_one = True
        steps = 0 if began is None else member.loop.steps - began
        if self._whole_epochs == 1 and steps and member.planned is not None:
            member.waiting.on_rank_zero(lambda: check_epochs(member.run, epoch_steps=steps), None)

    def abandon(self) -> None:
        """Note that the script has left an epoch early, and so with the local weights."""
        if self._has_trained and self._member.has_local_weights:
            self._is_abandoned = True
            self._install_hook()

    @property
    def may_have_local_copies(self) -> bool:
        """True if the script has never asked for the shared weights, or has left an epoch early."""
        return self._is_unaware or self._is_unfinished or self._is_abandoned

    @property
    def _is_unaware(self) -> bool:
        return self._has_trained and self._began_at_step is None and not self._swap.is_used

    @property
    def _is_unfinished(self) -> bool:
        """A script that only looks at a batch has taken no step."""
        return self._began_at_step not in (None, self._member.loop.steps)

    # The script's calls of `state_dict`

    def on_step(self) -> None:
        """Start watching after the first step, when the script has copied or compiled its model."""
        is_first = not self._has_trained
        self._has_trained = True
        if is_first and self._is_unaware:
            self._install_hook()
            member = self._member
            if member.planned is not None and member.is_resumed:
                last_plan = member.started.last_plan
                member.waiting.with_node(lambda node: check_whole_plan(last_plan, node.pace), None)

    def _install_hook(self) -> None:
        self._hook.close()
        loop = self._member.loop
        shared = shared_ids(loop.model, loop.names)
        # On a layer, because a script may call `state_dict` on any wrapper around that.
        for layer in loop.model.modules():
            if any(id(value) in shared for value in layer.parameters(recurse=False)):
                with suppress(RuntimeError):  # A scripted module does not accept this hook.
                    hook = _StateDictHook(self)
                    handle = layer.register_state_dict_pre_hook(hook)  # type: ignore[no-untyped-call]
                    self._hook.enter_context(handle)
                return

    def on_state_dict(self) -> None:
        """Warn if the script takes local weights without knowing that."""
        member = self._member
        if not member.has_local_weights or member.loop.is_evaluating or self._swap.is_swapped:
            return
        callers = (frame.f_code for frame, _ in traceback.walk_stack(None))
        if named_tensors.__code__ in callers:  # p2pnode itself has made the call.
            return
        if self._is_abandoned:
            self._warn_once(EPOCH_UNFINISHED)
        elif self._is_unaware:
            self._warn_once(LOCAL_STATE_DICT)

    def _warn_once(self, warning: str) -> None:
        if warning not in self._warnings and self._member.node is not None:
            self._warnings.add(warning)
            notify(warning)

    def close(self) -> None:
        """Remove the hook from the model."""
        self._hook.close()


class _StateDictHook:
    def __init__(self, epochs: Epochs) -> None:
        self._epochs = epochs

    def __call__(self, layer: object, prefix: str, keep_vars: bool) -> None:
        self._epochs.on_state_dict()

    def __reduce__(self) -> tuple[object, ...]:
        """A copy or a file of the model gets a built-in that ignores these arguments.

        So loading that file does not need p2pnode.
        """
        return partial, (slice,)
