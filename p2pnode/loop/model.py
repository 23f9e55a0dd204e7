"""Model of a training loop, and the work on it between two steps.

Owns access to the model: only the loop's own thread touches it (in a job of several processes, that
of each, at the same step). Another thread publishes work, and waits. A step without work takes
microseconds.
"""

from __future__ import annotations

import copy
import math
import os
import signal
import threading
import warnings
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from typing import Any, TypeVar

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from p2pnode.errors import ConfigError
from p2pnode.loop.master_weights import Masters, are_current, find_masters
from p2pnode.loop.notices import notify
from p2pnode.protocols.encoding import tensors
from p2pnode.protocols.encoding.tensors import Model, State, is_sharded
from p2pnode.protocols.sparse.model import is_adapter
from p2pnode.tasks.evaluation import outputs_of
from p2pnode.tasks.samples import each_tensor

NOTHING, ADD, ROLL_BACK, REPLACE = range(4)
LOSSES_KEPT = 50  # of the last steps: a merge is judged by them
# Steps in which its inputs are looked for: never before the first, when people copy, script and
# compile models.
LOOKS_MAX = 10
# Samples, to compare models by: with 8, honest members sometimes seem wrong (measured).
INPUTS_KEPT = 32
RANKS_EVERY = 10  # steps between two checks for work, which all processes must make together
UNDONE_MAX = 5  # changes in a row that the next step has undone: then the user is told
SAMPLED = 256  # values of a change that are checked after the next step

Answer = TypeVar("Answer")


@contextmanager
def _interrupt_deferred() -> Iterator[None]:
    """Hold Ctrl-C back until the end of the block: a notebook goes on after it, and must not have
    half a merge.
    """
    if threading.current_thread() is not threading.main_thread() or not callable(
        signal.getsignal(signal.SIGINT)
    ):
        yield
        return
    caught: list[int] = []
    handler = signal.signal(signal.SIGINT, lambda number, frame: caught.append(number))
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, handler)
        if caught:
            signal.raise_signal(signal.SIGINT)


class _FirstInputs:
    """Forward hook that keeps some inputs of one call. It is copied and pickled with the model."""

    def __init__(self) -> None:
        # As a `Task` has them; None if there are both positional and named inputs.
        self.inputs: object = None

    def __call__(
        self, model: nn.Module, args: tuple[object, ...], kwargs: dict[str, object]
    ) -> None:
        if torch.compiler.is_compiling() or self.inputs is not None or (args and kwargs):
            return
        with suppress(Exception):  # sparse and nested tensors have no first samples
            inputs = kwargs or (args[0] if len(args) == 1 else args)
            self.inputs = each_tensor(
                inputs, lambda value: value.detach()[:INPUTS_KEPT].clone() if value.dim() else value
            )


# The latest broadcasts, kept so that Gloo's thread doesn't free their tensors: it needs Python's
# lock for that. A group that ends at that moment waits for the thread while it holds the lock, for
# ever (torch 2.13, pytorch/pytorch#56297)
_held: list[dist.Work] = []


class Ranks:
    """Processes of this job.

    `leads`: this process is the first. `sharded`: each holds a part of the model (FSDP's DTensors).
    """

    def __init__(self, model: nn.Module) -> None:
        parameters = list(model.parameters())
        self.leads = dist.get_rank() == 0
        self.sharded = any(map(is_sharded, parameters))
        self._device = parameters[0].device

    @classmethod
    def of(cls, model: nn.Module) -> Ranks | None:
        """Return the job's processes; None where this process trains by itself.

        Raises ConfigError if they haven't met.
        """
        if dist.is_available() and dist.is_initialized():
            return cls(model) if dist.get_world_size() > 1 else None
        if "RANK" in os.environ and os.environ.get("WORLD_SIZE", "1") != "1":  # as torchrun says
            raise ConfigError(
                "this process is one of a job's; call torch.distributed.init_process_group before "
                "p2pnode.join."
            )
        return None

    def agree(self, number: int) -> int:
        """Return the first process's number."""
        said = torch.tensor([number], dtype=torch.int64, device=self._device)
        _held.clear()
        _broadcast(said)
        return int(said)

    def share(
        self, state: Mapping[str, Tensor] | None, live: Mapping[str, Tensor]
    ) -> Iterator[tuple[str, Tensor]]:
        """Yield the tensors of the first process's `state`, which is None elsewhere.

        `live`: those of the model.
        """
        for name, value in live.items():
            whole = torch.empty(value.shape, dtype=value.dtype, device=value.device)
            if state is not None:
                whole.copy_(state[name])
            _broadcast(whole)
            yield name, whole


def _broadcast(value: Tensor) -> None:
    """Replace `value` by the first process's."""
    if (work := dist.broadcast(value, 0, async_op=True)) is not None:
        work.wait()
        _held.append(work)


def placed_like(value: Tensor, live: Tensor) -> Tensor:
    """Return `value` placed as `live`: on its device, or the part of it that this process holds."""
    if not is_sharded(live):
        return value.to(live.device)
    from torch.distributed.tensor import DTensor, distribute_tensor

    assert isinstance(live, DTensor), "that is what sharded means"
    return distribute_tensor(
        value.to(live.device), live.device_mesh, live.placements, src_data_rank=None
    )


class LoopModel:
    """Model of a loop.

    `names`: of the tensors that peers get. `hurry`: set by the node when it waits for the model.
    """

    def __init__(self, model: nn.Module, names: frozenset[str], ranks: Ranks | None = None) -> None:
        self.model = model
        self.names = names
        self.ranks = ranks
        self.device = next(iter(model.parameters())).device
        self.steps = 0
        self.ended = False
        self.hurry = threading.Event()
        self._losses: deque[Tensor | float] = deque(maxlen=LOSSES_KEPT)
        self._lock = threading.Lock()
        self._due = math.inf  # the step at which there is work
        self._job: tuple[Callable[[], Any], Future[Any]] | None = None
        # A copy that all processes have made, where each holds a part.
        self._whole: State | None = None
        # For all processes: the kind of change, and its tensors.
        self._order: tuple[int, State | None] = NOTHING, None
        self._before: State = {}  # the model before the last change
        self._shapes = {
            name: value.shape
            for name, value in tensors.parameters_of(model).items()
            if name in names
        }
        # adapters in half precision, as those of a 4-bit model, are exchanged in float32: peers'
        # may be in either
        halves = {
            name: value.dtype
            for name, value in self._live().items()
            if value.dtype in (torch.float16, torch.bfloat16)
        }
        self.halves = halves if is_adapter(model) else {}
        self._warned = False
        self._first = _FirstInputs()
        self._look: RemovableHandle | None = None
        self._looks = 0
        self._masters: Masters = []
        self._changes = self._undone = 0  # all changes; the last ones in a row that didn't last
        # Of the last change: a view, its values before and after.
        self._sample: tuple[Tensor, Tensor, Tensor] | None = None

    # --- in the loop's thread ---------------------------------------------------------------------

    def step(self, loss: Tensor | float | None) -> None:
        """Count one more step, and do the work that is due."""
        if self.ended:
            warnings.warn("the swarm was left: join again to give and take", stacklevel=3)
        self.steps += 1
        if self._look is not None:
            self._look.remove()
            self._look = None
        elif self._first.inputs is None and self.ranks is None and self._looks < LOOKS_MAX:
            self._looks += 1
            with suppress(RuntimeError):  # a scripted module doesn't take this hook
                self._look = self.model.register_forward_pre_hook(self._first, with_kwargs=True)
        if self._sample is not None:
            self._check_that_it_lasted(*self._sample)
        if loss is not None:
            self._losses.append(loss.detach() if isinstance(loss, Tensor) else loss)
        if self.ranks is not None:
            if self.steps % RANKS_EVERY == 0:
                self._work_together(self.ranks)
        elif self.steps >= self._due or (self._job is not None and self.hurry.is_set()):
            with _interrupt_deferred():
                self._work()

    def idle(self) -> None:
        """Do the waiting work without a step, however many steps it waits for.

        Only in a job of one process.
        """
        if self.ranks is not None:
            raise ConfigError("a job of several processes exchanges only in its steps.")
        with _interrupt_deferred():
            self._work()

    def twin(self) -> Callable[[Model], object] | None:
        """Copy the trained part, between steps.

        Return a function that computes the copy's outputs for the loop's first inputs.

        It takes other values for the tensors, and runs in any thread. None without inputs, or if
        the model can't be copied.
        """
        if self._first.inputs is None:
            return None
        frozen = {
            id(value): value
            for name, value in tensors.parameters_of(self.model).items()
            if name not in self.names
        }
        try:
            return outputs_of(copy.deepcopy(self.model, frozen), self._first.inputs)
        except Exception:  # a model may hold anything: a lock, a file, a state with its graph
            return None

    def end(self, *, together: bool = True) -> State:
        """End the steps, and finish waiting work.

        Return the last model, which isn't changed any more.

        Empty where each process holds a part and they aren't `together` any more.
        """
        if self._look is not None:
            self._look.remove()
        lost = self._has_other_layers() or (
            self.ranks is not None and self.ranks.sharded and not together
        )
        self._whole = State() if lost else self.copy()
        self.ended = True
        self._work()
        return self._whole

    def copy(self, room: State | None = None) -> State:
        """Copy the tensors that peers get to the CPU, into `room` if given.

        If each process holds a part, all call this.
        """
        if self._whole is not None:
            return self._whole
        if self._has_other_layers():
            raise RuntimeError("the model has other layers now")
        for name, value in tensors.parameters_of(self.model).items():
            if value.requires_grad and name not in self.names:
                warnings.warn(
                    f"'{name}' was frozen when this loop joined, so peers never get it; join when "
                    "all that is to learn can",
                    stacklevel=1,
                )
                break
        room = room or {}
        with torch.no_grad():
            return {
                name: room[name].copy_(value)
                if name in room
                else tensors.whole(value).to(
                    "cpu", self.halves.get(name) and torch.float32, copy=True
                )
                for name, value in self._live().items()
            }

    def home(self) -> State:
        """Copy the buffers, such as running statistics, to the CPU: peers never get them."""
        if self.ranks is not None and self.ranks.sharded:
            return {}
        parameters = tensors.parameters_of(self.model)
        named = tensors.named_tensors(self.model)
        return {
            name: value.detach().to("cpu", copy=True)
            for name, value in named
            if name not in parameters
        }

    def put_home(self, state: State) -> None:
        """Restore buffers that have the same shape.

        In a job of several processes, DDP copies them from the first one.
        """
        with torch.no_grad():
            for name, value in tensors.named_tensors(self.model):
                if name in state and state[name].shape == value.shape:
                    value.copy_(state[name])

    def put(self, state: State | None, *, lasting: bool = True) -> bool:
        """Put `state` into the model; in a job of several processes, the first one's into all.

        Return False if there is none.

        `lasting`: training goes on from it, so the optimizer's master weights get it too.
        """
        if self._has_other_layers():
            return False
        if self.ranks is None:
            pairs: Iterable[tuple[str, Tensor]] = () if state is None else state.items()
        elif self.ranks.agree(int(state is not None)):
            pairs = self.ranks.share(state, self._live())
        else:
            return False
        if self.ranks is None and state is None:
            return False
        live = self._live()
        masters = self._current_masters(live) if lasting else []
        for name, value in pairs:
            live[name].data.copy_(placed_like(value, live[name]))
        for name, master in masters:
            master.copy_(live[name].detach())
        return True

    def _current_masters(self, live: State) -> Masters:
        """Return the optimizer's master weights.

        They are searched ever more rarely: optimizers are made late, or replaced.
        """
        self._changes += 1
        is_due = self._changes.bit_count() == 1 or self._undone == 1
        if not (self.ranks and self.ranks.sharded) and (
            is_due or not are_current(self._masters, live)
        ):
            self._masters = find_masters(self.model, live)
        return self._masters

    def _check_that_it_lasted(self, now: Tensor, before: Tensor, after: Tensor) -> None:
        """Count the last change as undone if one step has brought the model nearly back."""
        self._sample = None
        self._undone = (
            self._undone + 1 if (now - before).norm() < (after - before).norm() / 4 else 0
        )
        if self._undone == UNDONE_MAX:
            notify(
                "each step undoes what peers have added; if your optimizer keeps copies of the "
                "weights, update them after step"
            )

    def _live(self) -> State:
        return tensors.state_of(self.model, self.names)

    def _has_other_layers(self) -> bool:
        """Return True if layers were replaced since this loop joined. Warns of it once."""
        known = tensors.parameters_of(self.model)
        if all(
            name in known and known[name].shape == shape for name, shape in self._shapes.items()
        ):
            return False
        if not self._warned:
            self._warned = True
            warnings.warn(
                "the model has other layers than when this loop joined, so it exchanges nothing "
                "any more; join again, with another data_dir",
                stacklevel=2,
            )
        return True

    def _work(self) -> None:
        """Do the work that the other thread waits for."""
        with self._lock:
            job = self._job
            self._job = None
            self._due = math.inf
        if job is not None:
            work, done = job
            try:
                done.set_result(work())
            except BaseException as error:
                failure = RuntimeError(f"the loop was interrupted ({error!r})")
                failure.__cause__ = error
                done.set_exception(failure)
                if not isinstance(error, Exception):
                    raise  # Ctrl-C is the loop's

    def _work_together(self, ranks: Ranks) -> None:
        """Do the work in a job of several processes, of which the first has the other thread."""
        is_due = self._job is not None and (self.steps >= self._due or self.hurry.is_set())
        if not ranks.agree(int(is_due)):
            return
        self._whole = self.copy() if ranks.sharded else None
        self._work()
        self._whole = None
        (order, change) = self._order
        self._order = (NOTHING, None)
        order = ranks.agree(order)
        if order == ADD:
            self._add(ranks.share(change, self._live()), {})
        elif order == ROLL_BACK:
            self._go_back()
        elif order == REPLACE:
            self.put(change)

    @torch.no_grad()
    def _add(self, change: Iterable[tuple[str, Tensor]], room: State) -> None:
        live = self._live()
        fits = self.device.type == "cpu"  # on a GPU a new copy is quicker
        self._before = {
            name: room[name].copy_(live[name]) if fits and name in room else live[name].clone()
            for name in live
        }
        masters = self._current_masters(live)
        try:
            for name, value in change:
                # A loop may have a graph for another backward pass (GANs).
                live[name].data.add_(placed_like(value, live[name]))
            # In their own precision, since their last bits hold the smallest updates.
            for name, master in masters:
                master.add_(live[name].to(master)).sub_(self._before[name].to(master))
                live[name].data.copy_(master)
        except BaseException:  # apply all of it or nothing
            self._go_back()
            raise
        name = max(live, key=lambda one: live[one].numel())
        if not is_sharded(live[name]) and live[name].is_contiguous():
            now, before = (
                one.detach().reshape(-1)[:: one.numel() // SAMPLED + 1]
                for one in (live[name], self._before[name])
            )
            self._sample = now, before.clone(), now.clone()

    @torch.no_grad()
    def _go_back(self) -> None:
        for name, value in self._live().items():
            value.data.copy_(self._before[name])
        for name, master in self._masters:
            master.copy_(self._before[name])
        self._before = {}
        self._sample = None

    # --- for another thread -----------------------------------------------------------------------

    def between_steps(self, work: Callable[[], Answer], at: float = 0) -> Answer:
        """Have the loop do `work` between two steps, once it has made `at` of them.

        Raises RuntimeError if interrupted.
        """
        done: Future[Answer] = Future()
        with self._lock:
            self._job = (work, done)
            self._due = at
        if self.ended:  # there will be no other step
            self._work()
        return done.result()

    def add(self, change: State, room: State) -> None:
        """Add `change` to the model, between steps: work since its last copy stays.

        `room`: for a copy of the model before.
        """
        if self.ranks is not None:
            self._order = ADD, change
        elif not self.ended:
            self._add(change.items(), room)

    def replace(self, state: State) -> None:
        """Put `state` into the model, between steps."""
        if self.ranks is not None:
            self._order = REPLACE, state
        elif not self.ended:
            self.put(state)

    def roll_back(self) -> None:
        """Restore the model before the last change, between steps, to the bit; work since then is
        lost.
        """
        if self.ranks is not None:
            self._order = ROLL_BACK, None
        elif not self.ended:
            self._go_back()

    def keep(self) -> None:
        """Keep the last change, and drop the copy of the model before it."""
        if self.ranks is None:
            self._before = {}

    def forget_losses(self) -> None:
        """Forget the losses, between steps, after the model has changed."""
        self._losses.clear()

    def mean_loss(self) -> float:
        """Return the mean loss since `forget_losses`, between steps, over at most 50 steps; NaN if
        the loop reports none.

        Losses that aren't finite are left out, as loops leave out such batches (CTC, float16),
        unless there are no others.
        """
        losses = [
            float(loss.float().mean()) if isinstance(loss, Tensor) else float(loss)
            for loss in self._losses
        ]
        finite = list(filter(math.isfinite, losses))
        return sum(finite) / len(finite) if finite else next(iter(losses), math.nan)
