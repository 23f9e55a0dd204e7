"""Give a background thread safe access to a training loop's model.

Only the loop's own thread touches the model. The background thread submits a job with
`LoopModel.between_steps` and waits until the loop has run it. In a distributed job, all ranks apply
a change at the same step. A step without a job takes microseconds.
"""

from __future__ import annotations

import copy
import math
import threading
import time
import warnings
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from contextlib import ExitStack, contextmanager
from enum import IntEnum
from itertools import pairwise
from typing import Any, TypeVar

import torch
from torch import Tensor, nn

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.learning.changes import Changes
from p2pnode.learning.forward import make_forward, remember
from p2pnode.learning.host import HostIdle, JobError
from p2pnode.learning.optimizer_hook import Correction, OptimizerHook
from p2pnode.learning.running_statistics import RunningStatistics
from p2pnode.loop.distributed.ranks import Ranks, placed_like
from p2pnode.loop.host.batch_statistics import using_batch_statistics
from p2pnode.loop.host.changes import add_in_place, broadcast_changes
from p2pnode.loop.host.input_capture import InputCapture
from p2pnode.loop.host.master_weights import MasterWeights
from p2pnode.loop.host.unshared import UnsharedTensors
from p2pnode.protocols.api.jobs import PooledStatistics
from p2pnode.protocols.encoding import tensors
from p2pnode.protocols.encoding.streamed import copy_into, sources_of, widened
from p2pnode.protocols.encoding.tensors import HALF_DTYPES, Model, State
from p2pnode.protocols.spsa.parameters import keeping_memory
from p2pnode.signals import deferring_handlers

LOSS_WINDOW = 50  # Number of recent losses that are averaged.
# A loop is idle after this long without a step, and after twice the duration of its slow steps.
IDLE_S = 1.0  # Not tuned.
RECENT_STEPS = 32
RANK_SYNC_INTERVAL = 10  # Steps between two checks for a job; each check is a collective call.

T = TypeVar("T")


class _Change(IntEnum):
    """A change to the model that rank 0 broadcasts."""

    NONE = 0
    REPLACE = 1
    ADD_CHANGES = 2


class LoopModel:
    """The model of a training loop.

    Args:
        model: The model that the loop trains.
        names: Names of the parameters that are shared with peers.
        ranks: The processes of a distributed job, or None for a single process.
        buffer_names: The result of `shared_buffer_names`.

    Attributes:
        statistics: The running statistics that members pool.
        unshared: The tensors that peers never receive. Copy them inside a job.
        optimizers: Sees the optimizer steps from the first `step` until `end`.
        steps: Number of optimizer steps so far.
        sync_interval: In a distributed job, the steps between two checks for a job.
        ended: True once the loop has left the swarm.
        is_idle: See `Host.is_idle`.
        is_evaluating: True while a job of `run_evaluation` is running.
        job_s: The CPU time that jobs, except for evaluations, have taken from the loop's thread.
        interrupt: While this is set, a waiting job runs at the next step, even if it is not due.
        device: Where the model was at the last job. A loop may move or cast it at any time.
        half_dtypes: The dtype of each half-precision parameter. These are exchanged in float32,
            because updates can be smaller than their last bit, and peers may use any precision.

    Raises:
        ConfigError: A shared parameter is float64 or complex.
    """

    def __init__(
        self,
        model: nn.Module,
        names: frozenset[str],
        ranks: Ranks | None = None,
        *,
        buffer_names: frozenset[str] = frozenset(),
    ) -> None:
        self.model = model
        self.names = names
        self.ranks = ranks
        self._check_dtypes()
        self.unshared = UnsharedTensors(model, names, ranks)
        self.device = next(iter(model.parameters())).device
        self.steps = 0
        self.sync_interval = 1 if ranks is None else RANK_SYNC_INTERVAL
        self.ended = False
        self.is_idle = False
        self.is_evaluating = False
        self.job_s = 0.0
        self.interrupt = threading.Event()
        self.half_dtypes = _half_dtypes(self._live())
        self._losses: deque[Tensor | float] = deque(maxlen=LOSS_WINDOW)
        self._lock = threading.Lock()  # Guards `_job`, `_job_step` and `_is_closing`.
        self._step_times: deque[float] = deque(maxlen=RECENT_STEPS)
        self._is_closing = False
        self._job: tuple[Callable[[], Any], Future[Any]] | None = None
        self._job_step = math.inf
        self._pending_change: tuple[_Change, Model | None] = (_Change.NONE, None)
        self._pending_changes: Changes = {}  # For `_Change.ADD_CHANGES`.
        # What `copy` returns while a job runs on a sharded model, and after its loop has ended.
        self._gathered: State | None = None
        self._shapes = {
            name: value.shape
            for name, value in tensors.parameters_of(model).items()
            if name in names
        }
        self._warned_layers_changed = False
        self.optimizers = OptimizerHook(model, names)
        self._hooks: ExitStack | None = None
        self._pending_corrections: deque[Correction] = deque(maxlen=1)  # For all ranks.
        self._capture = InputCapture(model)
        self.statistics = RunningStatistics(model, buffer_names)
        self._broadcast_statistics = PooledStatistics()
        self._masters = MasterWeights(model, is_sharded=self.is_sharded)

    @property
    def is_sharded(self) -> bool:
        """True if this process holds only a part of the model."""
        return self.ranks is not None and self.ranks.is_sharded

    @property
    def last_step_at(self) -> float:
        """The monotonic time of the latest step, or minus infinity."""
        return self._step_times[-1] if self._step_times else -math.inf

    @property
    def step_s(self) -> float:
        """The mean time between the recent steps, or infinity before there are two."""
        times = self._step_times.copy()
        return (times[-1] - times[0]) / (len(times) - 1) if len(times) > 1 else math.inf

    @property
    def has_inputs(self) -> bool:
        """True if inputs have been captured for `copy_forward`."""
        return self._capture.inputs is not None

    @property
    def has_losses(self) -> bool:
        """True if the loop has reported a loss since `clear_losses`."""
        return bool(self._losses)

    # Called by the loop's thread

    def step(self, loss: Tensor | float | None) -> None:
        """Count an optimizer step, and run the waiting job if it is due.

        Raises:
            ConfigError: The model was cast to float64, or a parameter was unfrozen.
        """
        self.steps += 1
        self._step_times.append(time.monotonic())
        self.is_idle = False
        if self.ranks is None:
            self._capture.after_step()
        if not self.ended:
            self._hooks = self._hooks or self.optimizers.install()
        self._masters.after_step()
        if loss is not None:
            self._losses.append(loss.detach() if isinstance(loss, Tensor) else loss)

        if self.ranks is not None:
            if self.steps % self.sync_interval == 0 and not self.ended:
                self.ranks.rendezvous.meet("step")
                self._run_job_on_all_ranks(self.ranks, is_due=self._is_job_due())
        elif self._is_job_due():
            self._check_dtypes()
            self._check_not_unfrozen()
            with deferring_handlers():
                self._run_job()
            self.follow_statistics()

    def run_due_job(self) -> None:
        """Run the waiting job without a step. In a distributed job, this is a collective call.

        A job that needs further steps is withdrawn, so that the node's other jobs get their turn.
        """
        with self._lock:
            if self._job is not None and not self._is_job_due():
                self._job[1].set_exception(HostIdle())
                self._job = None
            is_due = self._job is not None
        if self.ranks is not None:
            self._run_job_on_all_ranks(self.ranks, is_due=is_due)
        elif is_due:
            with deferring_handlers():
                self._run_job()

    def end(self, *, collective: bool = True) -> Model:
        """Stop changing the model, and finish the waiting job.

        Args:
            collective: Whether all ranks make this call at the same step.

        Returns:
            The final weights, which are the parameters themselves unless the model is sharded.
            Empty if the layers have changed, or if it is sharded and the call is not collective.
        """
        self._capture.close()
        if self._hooks is not None:
            self._hooks.close()
        self._follow_model()
        is_lost = self._layers_changed() or (self.is_sharded and not collective)
        if is_lost:
            self._gathered = State()
        elif self.is_sharded:
            self._gathered = None  # It is out of date if the loop has ended before.
            self._gathered = self.copy()
        if not (is_lost or self.ended):
            self.unshared.gather()
        self.ended = True
        self.optimizers.correction = Correction()
        self._pending_corrections.clear()
        self._run_job()
        return self._live() if self._gathered is None else self._gathered

    def view(self) -> Model:
        """Return the shared parameters, with float32 in place of half precision.

        The result follows later changes of the model. Only a sharded model is copied, which is a
        collective call.
        """
        return self.copy() if self.is_sharded else widened(self._live())

    @contextmanager
    def closing(self) -> Iterator[None]:
        """Accept evaluations even after `end`. Call `run_waiting_evaluation` to run them."""
        self._is_closing = True
        try:
            yield
        finally:
            with self._lock:
                self._is_closing = False
            self._run_job()  # An evaluation that is still waiting returns None.

    def run_waiting_evaluation(self) -> bool:
        """Run the job that is waiting after `end`, and return True if there was one."""
        is_waiting = self._job is not None
        if is_waiting:
            self._run_job()
        return is_waiting

    def load(self, state: Model | None, *, permanently: bool = True) -> bool:
        """Load weights into the model. In a distributed job, all ranks load those of rank 0.

        Args:
            state: The weights, or None to leave the model unchanged.
            permanently: Whether training continues from these weights. If so, the optimizer's
                master weights are updated too.

        Returns:
            True if weights were loaded.
        """
        if self._layers_changed():
            return False
        has_state = state is not None
        if not (has_state if self.ranks is None else self.ranks.broadcast_int(int(has_state))):
            return False

        live = self._live()
        masters = self._masters.find(live) if permanently else []
        if self.ranks is None:
            for name, source in sources_of(state or {}).items():
                copy_into(live[name].data, source)
        else:
            for name, value in self.ranks.broadcast_state(state, live):
                live[name].data.copy_(placed_like(value, live[name]))
        for name, master in masters:
            master.copy_(live[name].detach())
        return True

    def load_on_this_rank(self, state: Model) -> None:
        """Temporarily load shared weights into a model that is not sharded, on one rank."""
        if self._layers_changed():
            return
        sources = sources_of(state)
        for name, value in self._live().items():
            copy_into(value.data, sources[name])
        self.statistics.load(self.statistics.pooled)

    def load_statistics(self, pooled: PooledStatistics | None = None) -> None:
        """Load these running statistics, or else the latest. This is a collective call."""
        self.statistics.load(self._of_rank_zero(pooled or self.statistics.pooled))

    def follow_statistics(self) -> None:
        """Freeze the running statistics once the swarm has. This is a collective call."""
        if self.statistics.channels and not self.ended:
            self.statistics.follow(self._of_rank_zero(self.statistics.pooled))

    def _of_rank_zero(self, pooled: PooledStatistics) -> PooledStatistics:
        if self.ranks is None:
            return pooled
        if self.ranks.broadcast_int(int(pooled != self._broadcast_statistics)):
            data = self.ranks.broadcast_bytes(bytes([pooled.is_frozen]) + pooled.values)
            self._broadcast_statistics = PooledStatistics(data[1:], is_frozen=bool(data[0]))
            if not self.ranks.is_leader:
                self.statistics.pooled = self._broadcast_statistics
        return self._broadcast_statistics

    # Called by the background thread

    def between_steps(self, job: Callable[[], T], at_step: float = 0) -> T:
        """Run `job` in the loop's thread, after step `at_step` or later, and return its result.

        Raises:
            JobError: The job failed or was interrupted.
        """
        if self.ended:  # From now on, several threads may call this.
            return job()
        return self._submit(job, at_step).result()

    def unless_idle(self, job: Callable[[], T], at_step: float = 0) -> T:
        """Like `between_steps`, but raise `HostIdle` if the loop takes no step for a while."""
        if self.ended:
            return job()
        result = self._submit(job, at_step)
        while wait([result], IDLE_S).not_done:
            with self._lock:
                if self._job is not None and self._has_paused():
                    self._job = None
                    self.is_idle = True
                    raise HostIdle
        return result.result()

    def _has_paused(self) -> bool:
        """A slow loop must not count, or its steps would only ever apply the peers' updates."""
        times = self._step_times.copy()
        # The longest interval may be an earlier pause.
        intervals = sorted(end - start for start, end in pairwise(times))[:-1]
        slow_step_s = max(intervals, default=0.0)
        return time.monotonic() - self.last_step_at > max(IDLE_S, 2 * slow_step_s)

    def _submit(self, job: Callable[[], T], at_step: float) -> Future[T]:
        result: Future[T] = Future()
        with self._lock:
            self._job = (job, result)
            self._job_step = at_step
        if self.ended:  # It has ended just now, and there will be no further step.
            self._run_job()
        return result

    def run_evaluation(self, job: Callable[[], T]) -> T | None:
        """Run `job`, which calls the user's code, in the loop's thread and in no other.

        Returns:
            The job's result, or None if the loop has ended and is not in `closing`.

        Raises:
            JobError: The job failed or was interrupted.
        """
        value = self.between_steps(lambda: None if self.ended else self._evaluate(job))
        if value is not None:
            return value
        result: Future[T | None] = Future()
        with self._lock:
            if not self._is_closing:
                return None
            self._job = (lambda: self._evaluate(job) if self._is_closing else None, result)
            self._job_step = 0
        return result.result()

    def correct(self, correction: Correction) -> None:
        """See `Host.correct`. All ranks begin at the same step, and with the same values."""
        if self.ended:
            return
        if self.ranks is None:
            self.optimizers.correction = correction
        elif not self.is_sharded:
            self._pending_corrections.append(correction)

    # Called inside a job

    def copy(self) -> State:
        """Copy the shared parameters to the CPU. This is a collective call for a sharded model."""
        if self._gathered is not None:
            return self._gathered
        state = State()
        with torch.no_grad():
            for name, value in self.parameters().items():
                dtype = torch.float32 if value.dtype in HALF_DTYPES else None
                state[name] = tensors.whole(value).to("cpu", dtype, copy=True)
        return state

    def parameters(self) -> State:
        """Return the shared parameters, whole but not copied. Don't modify them.

        Raises:
            RuntimeError: The layers have changed since the loop joined.
        """
        if self._layers_changed():
            raise RuntimeError("the model's layers have changed")
        return self._gathered or self._live()

    @contextmanager
    def holding(self, state: Model) -> Iterator[None]:
        """Temporarily load weights, which normalize as in training.

        The model's buffers and gradients, and the training mode of each layer, are restored too.
        Forward passes in this context are not recorded as training inputs.
        """
        self._capture.close()  # The next step installs its hook again.
        # Through `.data`, as in `_add_changes`.
        live = {name: value.data for name, value in self._live().items()}
        restore = remember([*live.values(), *(value.data for value in self.model.buffers())])
        modes = [(layer, layer.training) for layer in self.model.modules()]
        gradients = [(parameter, parameter.grad) for parameter in self.model.parameters()]
        try:
            for parameter, _ in gradients:
                parameter.grad = None
            for name, source in sources_of(state).items():
                copy_into(live[name], source)
            torch.clear_autocast_cache()  # It may hold copies of the previous weights.
            with (
                torch.set_grad_enabled(torch.is_grad_enabled()),
                keeping_memory(self.model),
                using_batch_statistics(self.model),
            ):
                yield
        finally:
            # First, and through `train`, in which some layers undo a change of their weights.
            for layer, was_training in modes:
                if layer.training != was_training:
                    layer.train(was_training)
            restore()
            torch.clear_autocast_cache()
            for parameter, gradient in gradients:
                parameter.grad = gradient

    def copy_forward(self) -> Callable[[Model], object] | None:
        """Return a function that computes the outputs of given weights for the captured inputs.

        It runs on a copy of the model, so any thread may call it. Frozen parameters are not copied.
        It normalizes as in training.

        Returns:
            None if no inputs were captured, or if the model cannot be copied.
        """
        if self._capture.inputs is None:
            return None
        frozen = {
            id(value): value
            for name, value in tensors.parameters_of(self.model).items()
            if name not in self.names and name not in self.unshared.local_names
        }
        try:
            twin = copy.deepcopy(tensors.unwrapped(self.model), memo=frozen)
        except Exception:  # A model may hold anything: a lock, a file, a tensor with its graph.
            return None
        normalization = using_batch_statistics(twin)
        forward = make_forward(twin, self._capture.inputs)

        def outputs(state: Model) -> object:
            with normalization:
                return forward(state)

        return outputs

    def add_changes(self, changes: Changes) -> None:
        """Add changes to some of the weights.

        Each parameter is removed from `changes` once it is done, so a failed call can be repeated.
        """
        if self.ranks is not None:
            self._pending_change = (_Change.ADD_CHANGES, None)
            self._pending_changes = dict(changes)
            changes.clear()
        elif changes and not self.ended:
            self._add_changes(changes)

    def replace(self, state: Model) -> None:
        """Replace the weights, and the unshared parameters that are not finite."""
        if self.ranks is not None:
            self._pending_change = (_Change.REPLACE, state)
        elif not self.ended:
            self.load(state)
            self.unshared.repair()

    def clear_losses(self) -> None:
        """Forget the recent losses, after the weights have changed."""
        self._losses.clear()

    def mean_loss(self, last: int = LOSS_WINDOW) -> float:
        """Return the mean of the `last` losses, or NaN if the loop reports none.

        Non-finite losses are left out unless there are no others, because loops skip such batches
        (CTC, float16).
        """
        means = [loss.float().mean() if isinstance(loss, Tensor) else loss for loss in self._losses]
        # A subclass, such as a sharded loss, can't be read together with the others.
        read = iter(tensors.read_numbers([mean for mean in means if type(mean) is Tensor]))
        losses = [next(read) if type(mean) is Tensor else float(mean) for mean in means]
        self._losses = deque(losses, maxlen=LOSS_WINDOW)  # Reading a tensor again is costly.
        losses = losses[-last:]
        finite = [loss for loss in losses if math.isfinite(loss)]
        if finite:
            return sum(finite) / len(finite)
        return losses[0] if losses else math.nan

    # Running jobs

    def _is_job_due(self) -> bool:
        return self._job is not None and (self.steps >= self._job_step or self.interrupt.is_set())

    def _run_job(self) -> None:
        with self._lock:
            waiting = self._job
            self._job = None
            self._job_step = math.inf
        if waiting is None:
            return
        self.is_idle = False
        job, result = waiting
        started = time.thread_time()
        try:
            self._follow_model()
            value = job()
            self.job_s += time.thread_time() - started
            result.set_result(value)
        except BaseException as error:
            failure = JobError(f"the loop was interrupted ({error!r})")
            failure.__cause__ = error
            result.set_exception(failure)
            if not isinstance(error, Exception):
                raise  # Ctrl-C is meant for the loop.

    def _evaluate(self, job: Callable[[], T]) -> T:
        started = time.thread_time()
        self.is_evaluating = True
        try:
            value = job()
        finally:
            self.is_evaluating = False
        self.job_s -= time.thread_time() - started  # `_run_job` adds the whole job.
        return value

    def _run_job_on_all_ranks(self, ranks: Ranks, *, is_due: bool) -> None:
        """Run the job on rank 0, then apply the change that it requested on all ranks."""
        if not ranks.broadcast_int(int(is_due)):
            return
        self._check_not_unfrozen()
        self.optimizers.follow_model()  # At the same step as rank 0, which alone runs the job.
        self._gathered = self.copy() if ranks.is_sharded else None
        self.unshared.gather()
        self._run_job()
        self._gathered = None

        change, state = self._pending_change
        self._pending_change = (_Change.NONE, None)
        match _Change(ranks.broadcast_int(change)):
            case _Change.ADD_CHANGES:
                changes = self._pending_changes if ranks.is_leader else None
                self._pending_changes = {}
                if received := broadcast_changes(ranks, changes, like=self._live()):
                    self._add_changes(received)
            case _Change.REPLACE:
                self.load(state)
                self.unshared.repair()
        if ranks.broadcast_int(len(self._pending_corrections)):
            self._broadcast_correction(ranks)
        self.follow_statistics()

    def _broadcast_correction(self, ranks: Ranks) -> None:
        sent = self._pending_corrections.pop() if ranks.is_leader else Correction()
        live = self._live()
        self.optimizers.correction = Correction()  # Its memory is needed for the new one.
        # This dtype takes half a copy, and unlike float16 it can hold the drift of a small step.
        like = {
            name: live[name].new_empty((), dtype=torch.bfloat16).expand_as(live[name])
            for name in ranks.broadcast_names(sent.drift, among=list(live))
        }
        drift = dict(ranks.broadcast_state(sent.drift if ranks.is_leader else None, like))
        self.optimizers.correction = Correction(drift)

    # Access to the parameters

    def _follow_model(self) -> None:
        """Detect a move or a cast of the model, which trainers often make after `join`."""
        parameters = tensors.parameters_of(self.model)
        shared = {name: value for name, value in parameters.items() if name in self.names}
        self.device = next((value.device for value in parameters.values()), self.device)
        self.half_dtypes = _half_dtypes(shared)
        self.optimizers.follow_model()

    def _find_unsupported_dtypes(self) -> dict[str, torch.dtype]:
        """Updates are summed in float32, which would round wider parameters."""
        return {
            name: value.dtype
            for name, value in tensors.parameters_of(self.model).items()
            if name in self.names and value.dtype not in (torch.float32, *HALF_DTYPES)
        }

    def _check_dtypes(self) -> None:
        if unsupported := self._find_unsupported_dtypes():
            name = min(unsupported)
            raise ConfigError(
                f"'{name}' is {unsupported[name]}, but a training loop shares only float32, "
                "bfloat16 and float16 parameters; cast the model, or train it as a task with "
                "`p2pnode run`",
                code=ErrorCode.UNSUPPORTED_MODEL,
                subject="model",
            )

    def _live(self) -> State:
        """Return the shared parameters themselves, not copies."""
        return tensors.state_of(self.model, self.names)

    @torch.no_grad()
    def _add_changes(self, changes: Changes) -> None:
        live = self._live()
        masters = dict(self._masters.find(live))
        with self._masters.watching({name: live[name] for name in changes}):
            for name in list(changes):
                # Through `.data`: the loop may hold a graph for another backward pass (GANs).
                add_in_place(live[name].data, changes[name], master=masters.get(name))
                del changes[name]

    def _layers_changed(self) -> bool:
        """Return True if layers were replaced or cast to float64, and warn once."""
        parameters = tensors.parameters_of(self.model)
        if not self._find_unsupported_dtypes() and all(
            name in parameters and parameters[name].shape == shape
            for name, shape in self._shapes.items()
        ):
            return False
        if not self._warned_layers_changed:
            self._warned_layers_changed = True
            warnings.warn(
                "the model's layers have changed since join(), so it no longer exchanges updates; "
                "close the swarm, and join again for a new run",
                stacklevel=2,
            )
        return True

    def _check_not_unfrozen(self) -> None:
        known = self.names | self.unshared.local_names
        parameters = tensors.parameters_of(self.model).items()
        unfrozen = [name for name, value in parameters if value.requires_grad and name not in known]
        if unfrozen and not self._layers_changed():
            raise ConfigError(
                f"'{unfrozen[0]}' was frozen or absent at join(), so peers would never receive it; "
                "let it require gradients during join(), and freeze it afterward until it is due",
                code=ErrorCode.UNSUPPORTED_MODEL,
                subject="model",
            )


def _half_dtypes(state: Model) -> dict[str, torch.dtype]:
    return {name: value.dtype for name, value in state.items() if value.dtype in HALF_DTYPES}
