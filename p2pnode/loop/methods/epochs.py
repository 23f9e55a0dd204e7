"""End each epoch with the shared model, and warn a script that is about to ship local weights.

Whatever drives the iterator, an epoch ends at the first of these:

* the last step of its last batch, if the earlier batches show which step that is; see `_Rhythm`.
  Ignite and `zip` never ask for a batch after the last;
* the end of its loader;
* the moment at which the script drops the iterator, as after `islice` or `break`. An exception does
  that too, and must not wait. So the members wait for each other only once the script goes on.
"""

import sys
import threading
import traceback
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, suppress
from typing import Any

from torch.utils.data import IterableDataset

from p2pnode.errors import ConfigError, ErrorCode, P2PNodeError, with_hints
from p2pnode.learning.hooks.unsaved import unsaved
from p2pnode.learning.setup import shared_ids
from p2pnode.loop.link.returning import check_epochs, check_whole_plan
from p2pnode.loop.member import Member
from p2pnode.loop.methods.swapping import WeightSwap
from p2pnode.loop.watches.change_watch import compute_checksums
from p2pnode.notices import notify
from p2pnode.protocols.encoding.tensors import named_tensors

EPOCH_UNFINISHED = with_hints(
    "warning: an epoch was left before its end, so what the script validates or saves afterward "
    "has this member's local weights",
    "under torchrun, shorten an epoch with swarm.epoch(itertools.islice(loader, n)), and always "
    "take a sample batch from the loader itself",
)
LOCAL_STATE_DICT = with_hints(
    "warning: this state_dict() has this member's local weights, which are biased toward its data",
    "to validate and save the shared model, train with `for batch in swarm.epoch(loader):` and "
    "do so after that loop",
)
END_UNNOTICED = with_hints(
    "warning: this state_dict() has this member's local weights, because the loop has not asked "
    "for a batch after the last, and so its epoch has not ended",
    "validate and save inside `with swarm.shared(wait=True):`",
)
COPIES_WERE_LOCAL = with_hints(
    "any copies of the model that the script has made during training, such as checkpoints, have "
    "local weights",
    "save the model after a complete swarm.epoch(), which ends with the shared model",
    "to write the final model, run `p2pnode export`",
)
WATCHED_BATCHES = 32  # More than a usual period of gradient accumulation.


class Epoch[T]:
    """The result of `Swarm.epoch`. Each iteration over it is one epoch."""

    def __init__(self, loader: Iterable[T], epochs: Epochs) -> None:
        self._loader = loader
        self._epochs = epochs

    def __iter__(self) -> Iterator[T]:
        """Run one epoch.

        Yields:
            The loader's batches. After the last, the model holds the shared weights.
        """
        number = self._epochs.begin()
        length = _length_of(self._loader)
        try:
            for count, batch in enumerate(self._loader, 1):
                if length:
                    self._epochs.begin_batch(is_last=count == length)
                yield batch
        except GeneratorExit:
            self._epochs.abandon(number)
            raise
        self._epochs.end_loader()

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


def _length_of(loader: object) -> int:
    """Return 0 if it is unknown. The workers of a stream may yield more batches than it states."""
    if isinstance(getattr(loader, "dataset", None), IterableDataset):
        return 0
    try:
        return len(loader)  # type: ignore[arg-type]
    except TypeError, NotImplementedError:
        return 0


class _Rhythm:
    """Learns from a loop's batches after which step it is done with a batch.

    That is the highest number of steps in a batch so far, unless the script still changes the model
    afterward, as when it calls `optimizer.step` after `swarm.step`.
    """

    def __init__(self, checksums: Callable[[], list[float]]) -> None:
        self._checksums = checksums
        self._steps = 0  # In this batch.
        self._steps_max = 0
        self._after_step: list[float] | None = None
        self._watched = 0
        self._changes_model = False

    def end_batch(self) -> None:
        if self._after_step is not None:
            self._watched += 1
            self._changes_model |= self._checksums() != self._after_step
            self._after_step = None
        self._steps_max = max(self._steps_max, self._steps)
        self._steps = 0

    def forget_batch(self) -> None:
        """Learn nothing from the steps since the last `end_batch`."""
        self._steps = 0
        self._after_step = None

    def on_step(self) -> None:
        self._steps += 1
        if self._watched < WATCHED_BATCHES:
            self._after_step = self._checksums()

    @property
    def has_passed_batch(self) -> bool:
        """True if the script has taken more steps since the last batch than any batch has had."""
        return self._steps > max(1, self._steps_max)

    @property
    def has_ended_batch(self) -> bool:
        return self._steps == self._steps_max and not self._changes_model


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
        self._rhythm = _Rhythm(self._checksums)
        self._number = 0  # Of the latest epoch.
        self._is_counted = False  # True if its length is known.
        self._owes_wait = False  # From a dropped iterator until the script goes on.
        self._is_in_last_batch = False
        self._has_ended_early = False  # Until the loader's end, or the next step.
        self._warnings: set[str] = set()
        self._hook = ExitStack()

    def wrap[T](self, loader: Iterable[T]) -> Epoch[T]:
        """See `Swarm.epoch`."""
        if not (isinstance(loader, Iterable) or hasattr(loader, "__getitem__")):
            raise ConfigError(
                f"epoch() expects an iterable of batches, such as a DataLoader, got {loader!r:.40}",
                code=ErrorCode.INVALID_VALUE,
                subject="loader",
            )
        self._member.on_loader(loader)
        return Epoch(loader, self)

    def begin(self) -> int:
        """Continue from the local weights, and return the epoch's number."""
        member = self._member
        member.check_not_evaluating("epoch")
        member.check_not_forked("epoch")
        if not self._has_trained and member.has_local_weights:
            self._check_nothing_loaded()
        self.settle()
        if self._is_unfinished:
            self._warn_once(EPOCH_UNFINISHED)
        self._is_abandoned = False
        self._is_counted = False
        self._is_in_last_batch = False
        self._has_ended_early = False
        self._rhythm.forget_batch()
        self._began_at_step = member.loop.steps
        self._swap.release()
        self._number += 1
        return self._number

    def _check_nothing_loaded(self) -> None:
        """The difference would count as training, and no earlier round shows it to be too large."""
        loads = self._member.loads
        loads.check()
        if loads.has_other_values and self._member.arguments.trains:
            raise ConfigError(
                "the model's weights have changed since join(), which would undo the other "
                "members' training",
                "load or initialize the weights before join(); a run that resumes has its own",
                code=ErrorCode.MISPLACED_CALL,
                subject="weights",
            )

    def begin_batch(self, *, is_last: bool) -> None:
        """Record that the loop gets a batch of a loader with a length."""
        self._rhythm.end_batch()
        self._is_counted = True
        self._is_in_last_batch = is_last
        if is_last and self._has_trained:
            self._install_hook()
        self.before_step()  # The loader may have more batches than its length.

    def before_step(self) -> None:
        """Go on if the epoch has not ended after all."""
        if self._has_ended_early:
            self._has_ended_early = False
            self._owes_wait = False
            self._swap.release()

    def after_step(self) -> None:
        """End the epoch if this was its last step."""
        if self._began_at_step is None or not self._is_counted:
            return
        self._rhythm.on_step()
        if self._is_in_last_batch and self._rhythm.has_ended_batch:
            self._rhythm.forget_batch()  # Loading the shared weights is no change by the script.
            self._end()
            self._has_ended_early = True

    def end_loader(self) -> None:
        """Record that the loader is exhausted, and leave the shared weights in the model."""
        self._rhythm.end_batch()
        if not self._has_ended_early:
            self._end()
        self._has_ended_early = False

    def _end(self) -> None:
        self._is_in_last_batch = False
        self._check_length()
        self._began_at_step = None
        self._swap.hold(wait=True)

    def _checksums(self) -> list[float]:
        loop = self._member.loop
        names = loop.names | loop.statistics.names
        return compute_checksums(
            value for name, value in named_tensors(loop.model) if name in names
        )

    def _check_length(self) -> None:
        """Check the first whole epoch. A script that resumes may begin with a part of one."""
        member = self._member
        began = self._began_at_step
        self._whole_epochs += began == 0 or self._has_ended_one
        self._has_ended_one = True
        steps = 0 if began is None else member.loop.steps - began
        if self._whole_epochs == 1 and steps and member.planned is not None:
            member.waiting.on_rank_zero(lambda: check_epochs(member.run, epoch_steps=steps), None)

    def abandon(self, number: int) -> None:
        """Record that the script has dropped the iterator of this epoch."""
        member = self._member
        if number != self._number or not (self._has_trained and member.has_local_weights):
            return
        if self._swap.is_swapped:
            return
        self._install_hook()
        # Other ranks may not get here, and the garbage collector may run on any thread.
        is_safe = member.loop.ranks is None and threading.current_thread() is member.loop.thread
        if is_safe and self._is_unfinished and not self._rhythm.has_passed_batch:
            with suppress(P2PNodeError):  # The script's next call raises it again.
                self._swap.hold(wait=False)
                self._began_at_step = None
                self._has_ended_early = self._owes_wait = True
        self._is_abandoned = not self._swap.is_swapped

    def settle(self) -> None:
        """Get the same weights as the other members, if a dropped iterator has ended the epoch."""
        if self._owes_wait and not self._member.loop.is_evaluating:
            self._owes_wait = False
            if not self._swap.is_edited:  # It may have loaded its best weights.
                self._swap.hold(wait=True)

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
                    hook = self._on_state_dict
                    handle = layer.register_state_dict_pre_hook(hook)  # type: ignore[no-untyped-call]
                    self._hook.enter_context(unsaved(handle))
                return

    def _on_state_dict(self, layer: object, prefix: str, keep_vars: bool) -> None:
        """End a dropped epoch, or warn if the script takes local weights without knowing that."""
        member = self._member
        if not member.has_local_weights or member.loop.is_evaluating:
            return
        callers = (frame.f_code for frame, _ in traceback.walk_stack(None))
        if named_tensors.__code__ in callers:  # p2pnode itself has made the call.
            return
        if sys.exception() is None and threading.current_thread() is member.loop.thread:
            self.settle()
        if self._swap.is_swapped:
            return
        if self._is_abandoned:
            self._warn_once(EPOCH_UNFINISHED)
        elif self._is_unaware:
            self._warn_once(LOCAL_STATE_DICT)
        elif self._is_in_last_batch:
            self._warn_once(END_UNNOTICED)

    def _warn_once(self, warning: str) -> None:
        if warning not in self._warnings and self._member.node is not None:
            self._warnings.add(warning)
            notify(warning)

    def close(self) -> None:
        """Remove the hook from the model."""
        self._hook.close()
