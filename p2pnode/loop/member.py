"""The parts of a member that a training loop has started, and the state that they share.

Under `torchrun`, every rank has a `Member`, but only rank 0 has a node.
"""

import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import Enum, auto

from torch import Tensor

from p2pnode.errors import ConfigError, ErrorCode, NotRunning, called_in_fork, with_hints
from p2pnode.ipc.calls import NodeStarted, SaveProgress
from p2pnode.learning.gradients import GradientCode
from p2pnode.loop.arguments import Arguments, count_samples
from p2pnode.loop.gradients import GradientHook
from p2pnode.loop.host.model import LoopModel
from p2pnode.loop.link.node_process import NodeProcess
from p2pnode.loop.link.planned import PlannedRun
from p2pnode.loop.link.waiting import Waiting
from p2pnode.loop.sessions.server import LoopServer
from p2pnode.loop.sessions.session import LoopSession
from p2pnode.loop.watches.load_watch import LoadWatch
from p2pnode.loop.watches.setup_watch import SetupWatch
from p2pnode.notices import notify
from p2pnode.protocols.encoding.tensors import Model
from p2pnode.storage.runs import Run, read_run

ALL_ARE_PRIVATE = with_hints(
    "mean() is not available while all members with a script are private, because none sends its "
    "values",
    "train for a fixed number of epochs, and save the final model",
)


class State(Enum):
    """The life cycle of a member. It only moves down this list, and may skip states."""

    TRAINING = auto()
    STOPPED = auto()  # The last updates are published, and further steps don't count.
    FINISHED = auto()  # The model holds its final weights, and the node still runs.
    CLOSED = auto()
    FORKED = auto()  # This is the copy in a forked child, which must not touch the node.


@dataclass(slots=True, kw_only=True)
class Member:
    """What `start_member` returns.

    Attributes:
        loop: The model, and the learner's access to it.
        waiting: Waits for the node, or for other members.
        loads: Notices weights that the script loads.
        node: None on every rank but 0, like `trainer`.
        started: The node's answer to its start.
        was_finished: True if `join` has returned to a finished run, which may need no node.
        is_resumed: See `Swarm.is_resumed`.
        is_private: True if the model is trained with a privacy budget.
        frozen_copies: The frozen parameters that began as copies of trained ones.
        gradient_code: None unless the member shares gradients, like `gradients`.
        planned: None unless the member has a plan.
        setup: None unless the member trains.
        is_unsaved: True while `save_progress` fails.
        model_lock: Serializes steps and weight swaps.
    """

    arguments: Arguments
    loop: LoopModel
    waiting: Waiting
    loads: LoadWatch
    node: NodeProcess | None
    trainer: LoopServer | None
    started: NodeStarted
    was_finished: bool
    is_resumed: bool
    is_private: bool
    frozen_copies: frozenset[str]
    gradient_code: GradientCode | None = None
    gradients: GradientHook | None = None
    planned: PlannedRun | None = None
    setup: SetupWatch | None = None
    state: State = State.TRAINING
    is_unsaved: bool = False
    model_lock: threading.RLock = field(default_factory=threading.RLock)

    @property
    def is_closed(self) -> bool:
        return self.state in (State.CLOSED, State.FORKED)

    @property
    def has_local_weights(self) -> bool:
        """False once the model holds its final weights."""
        return self.state in (State.TRAINING, State.STOPPED)

    @property
    def has_lost_node(self) -> bool:
        """True on rank 0 if its node has stopped before the model has its final weights."""
        return self.has_local_weights and self.node is not None and not self.node.is_running

    @property
    def session(self) -> LoopSession:
        assert self.trainer is not None, "only rank 0 has one"
        return self.trainer.session

    @property
    def run(self) -> Run:
        """See `Swarm.run`."""
        if self.started.run is None:
            raise ConfigError(
                "run is available only on rank 0",
                "test the rank first",
                code=ErrorCode.MISPLACED_CALL,
                subject="run",
            )
        return read_run(self.started.run.directory)

    def meet(self, call: str) -> None:
        """Wait until all ranks make this call."""
        if self.loop.ranks is not None:
            self.loop.ranks.rendezvous.meet(call)

    def has_loaded_weights(self) -> bool:
        """Return True on all ranks if rank 0 has changed its weights since the last step."""
        self.loads.check()
        if self.loop.ranks is None:
            return self.loads.has_loaded
        return bool(self.loop.ranks.broadcast_int(int(self.loads.has_loaded)))

    def are_all_private(self) -> bool:
        """Return True on all ranks if no member of a planned run could send a value to `mean`."""

        def read_privacy(node: NodeProcess) -> bool:
            progress = node.read_progress()
            members = progress.members if progress else ()
            callers = [member for member in members if member.plan and member.makes_calls]
            return bool(callers) and all(member.is_private for member in callers)

        may_be = self.is_private and self.planned is not None
        return may_be and self.waiting.with_node(read_privacy, bool)

    def save_progress(self) -> None:
        """Make the run so far survive a kill, before the script saves its own step count.

        This is a collective call.
        """

        def save(node: NodeProcess) -> None:
            saving = node.submit(SaveProgress(has_local_state=self.session.keep_local_state()))
            deadline = time.monotonic() + node.save_s_max
            self.waiting.until(lambda: saving.done() or time.monotonic() >= deadline)
            failure = saving.exception() if saving.done() else "the disk is full or slow"
            if failure and node.is_running and not self.is_unsaved:
                line = f"warning: a kill of all members could lose the latest epochs: {failure}"
                notify(line, f"check the disk of {self.arguments.directory}")
            self.is_unsaved = bool(failure)

        if self.state is State.TRAINING and self.arguments.trains and self.loop.has_stepped:
            self.waiting.with_node(save, None)

    def log_metrics(self, metrics: Mapping[str, float]) -> None:
        """Show metrics of the shared model in the node's status."""
        # A check evaluates other models too.
        if self.trainer is not None and not self.loop.is_evaluating:
            self.trainer.metrics.update(metrics)

    def refit_with[T](self, loader: Iterable[T], compute_loss: Callable[[T], Tensor]) -> None:
        """See `Swarm.refit_with`."""
        problem = ""
        if isinstance(loader, Iterator) or not isinstance(loader, Iterable):
            problem = f"expects batches that it can iterate over repeatedly, got {loader!r:.40}"
        elif not callable(compute_loss):
            problem = f"expects a function that returns a batch's loss, got {compute_loss!r:.40}"
        elif self.loop.ranks is not None:
            problem = "supports only one process, because the loss may need all ranks"
        if problem:
            raise ConfigError(
                f"refit_with() {problem}", code=ErrorCode.INVALID_VALUE, subject="refit_with"
            )
        with self.model_lock:
            self.loop.refit_source.use(loader, compute_loss)

    # The stages of `State`. `Lifecycle` decides when a member that trains moves on.

    def begin_training(self, steps: int) -> None:
        """Prepare the loop to continue after `steps` steps. This is a collective call."""
        loop = self.loop
        plan = self.arguments.plan
        loop.begin(self.session.load_shared if self.trainer else None, steps=steps, plan=plan)
        self.loads.accept()
        if plan:
            self.planned = PlannedRun(loop, self.waiting, plan)
            if self.gradient_code and self.node and (terms := self.arguments.gradient_terms):
                self.gradients = GradientHook(
                    loop,
                    self.planned,
                    self.node,
                    code=self.gradient_code,
                    max_grad_norm=terms.max_grad_norm,
                )
        if self.arguments.trains:
            if self._may_send_sums:
                loop.refit_source.enable()
                loop.refit_source.records = self.arguments.samples
            self.setup = SetupWatch(loop, self.waiting, plan=plan, is_private=self.is_private)
            if not self.started.last_plan:
                self.setup.skip_if_late()
        else:  # It needs no local model.
            loop.end()
            if self.trainer is not None:
                self.session.exchange.end()

    @property
    def _may_send_sums(self) -> bool:
        """Only all ranks together could run a sharded model."""
        if self.node is None or self.is_private or self.loop.parameters.is_sharded:
            return False
        return self.node.settings.refit and self.node.settings.check_labels

    def stop_training(self) -> Model:
        """End the loop, and return its weights; see `LoopModel.end`."""
        self.state = State.STOPPED
        self._stop_sharing_gradients()
        return self.loop.end()

    def finish(self) -> None:
        """Take the model's weights as final. Only a later change counts as loaded by the script."""
        self.state = State.FINISHED
        self.loads.on_step()

    def close(self) -> None:
        """Stop watching the model and the other ranks. The caller stops the node."""
        self.state = State.CLOSED
        self._stop_sharing_gradients()
        self.loop.statistics.release()
        self.loop.refit_source.close()
        self.loads.close()
        if self.setup is not None:
            self.setup.close()
        if self.loop.ranks is not None:
            self.loop.ranks.rendezvous.stop()

    def detach(self) -> None:
        """Drop the parent's node in a forked child."""
        self.state = State.FORKED
        self._stop_sharing_gradients()
        if self.node is not None:
            self.node.detach()

    def _stop_sharing_gradients(self) -> None:
        if self.gradients is not None:
            self.gradients.close()
            self.gradients = None

    # Each of these raises an error for a call of `Swarm.<method>` at the wrong time or place.

    def check_open(self) -> None:
        if self.is_closed:
            raise NotRunning("the swarm is closed", "make this call before close()", "join() again")

    def on_loader(self, loader: object) -> None:
        """Pass the training data on to the refit, and to the check of their class names."""
        self.loop.refit_source.records = count_samples(loader) or self.arguments.samples
        if self.setup is not None:
            self.setup.on_loader(loader)

    def check_node(self) -> None:
        """Further training would be lost, and the script would take its own model for shared."""
        if self.has_lost_node:
            assert self.node is not None
            self.node.check_not_banned()
            raise NotRunning(
                f"the node has stopped (see {self.node.log_path})", "start the script again"
            )

    def check_not_evaluating(self, method: str) -> None:
        if self.loop.is_evaluating:
            raise ConfigError(
                f"evaluate must not call {method}()",
                "let it only return a loss",
                code=ErrorCode.INVALID_VALUE,
                subject="evaluate",
            )

    def check_not_forked(self, method: str) -> None:
        if self.state is State.FORKED:
            hint = "call it in the process that called join()"
            raise called_in_fork(f"{method}() was called", hint, subject=method)

    def require_plan(self, method: str) -> PlannedRun:
        self.check_not_evaluating(method)
        self.check_not_forked(method)
        self.check_open()
        if self.planned is None:
            raise ConfigError(
                f"{method}() can wait for the other members only in a planned run",
                "pass this member's number of steps to join() as steps=",
                code=ErrorCode.MISPLACED_CALL,
                subject=method,
            )
        return self.planned

    def require_node(self, method: str) -> NodeProcess:
        if self.node is None and self.started.run is not None:
            raise NotRunning(f"{method}() needs a node, and none runs for this finished run")
        if self.node is None:
            raise ConfigError(
                f"{method}() can only be called on rank 0",
                "test the rank first",
                code=ErrorCode.MISPLACED_CALL,
                subject=method,
            )
        self.check_not_forked(method)
        self.check_open()
        return self.node
