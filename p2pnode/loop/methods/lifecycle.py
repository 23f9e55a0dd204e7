"""The ways in which a member leaves its run.

| call | publishes the rest | the model gets | the next `join` |
|---|---|---|---|
| `close` | yes | the shared weights | starts a new run, or gives a named run's model |
| `suspend` | yes | nothing | resumes |
| `abort`, after an error or at exit | no | nothing | resumes |

Only `close` finishes a planned run. An unfinished one starts over if all return at step 0.
All ranks make these calls. `Ending` does the work on rank 0.
"""

import atexit
import os
import threading
import weakref
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from torch import Tensor, nn

from p2pnode.config.config import command
from p2pnode.errors import ConfigError, ErrorCode, P2PNodeError, with_hints
from p2pnode.ipc.calls import FinishUpdates, ReportSteps
from p2pnode.learning.digest import weights_digest
from p2pnode.loop.arguments import Arguments
from p2pnode.loop.link.node_process import NodeProcess
from p2pnode.loop.member import Member, State
from p2pnode.loop.methods.ending import Ending
from p2pnode.loop.methods.epochs import COPIES_WERE_LOCAL, Epochs
from p2pnode.loop.methods.swapping import WeightSwap
from p2pnode.loop.outcome import Outcome, OutcomeReason
from p2pnode.notices import notify, printable
from p2pnode.protocols.api.phases import Phase
from p2pnode.protocols.encoding import tensors
from p2pnode.protocols.encoding.streamed import widened
from p2pnode.protocols.rounds.planned.status import Contribution
from p2pnode.protocols.wire.messages import RunKind
from p2pnode.storage.directory import LOG_FILE
from p2pnode.storage.runs import Run, mark_finished

_TWO_MODELS_HINT = "to train several models together, put them into one nn.ModuleDict"

_open: dict[Path, Lifecycle] = {}  # Keyed by data directory.
_interrupted: dict[Path, Interruption] = {}  # The latest in each.


@dataclass(frozen=True, slots=True, kw_only=True)
class Interruption:
    """A run that this process has left unfinished, maybe because it `has_failed` with an error."""

    run: Run
    model: weakref.ref[nn.Module]
    has_failed: bool


class Lifecycle:
    """Moves one member through the values of `State`.

    Attributes:
        outcome: See `Swarm.outcome`.
    """

    def __init__(self, member: Member, swap: WeightSwap, epochs: Epochs) -> None:
        self.member = member
        self.outcome: Outcome | None = None
        self._is_in_block = False
        self._has_failed = False
        self._loop = member.loop
        self._swap = swap
        self._epochs = epochs
        self._choice = Outcome(reason=OutcomeReason.INTERRUPTED)  # It becomes `outcome`.
        self._final_weights: tensors.Model = {}  # For the last checkpoint, once the loop has ended.
        self._ending: Ending | None = None

    def register(self) -> None:
        """Have the member leave when the process exits, or for the next `join` in its directory."""
        _open[self.member.arguments.directory] = self

    def enter(self) -> None:
        """Begin a `with` block, inside which no other model may join."""
        self.member.check_open()
        self._is_in_block = True

    def return_to(self, outcome: Outcome) -> None:
        """Take the outcome of a run that this member has finished before."""
        self._choice = outcome

    def close(self, *, wait: bool) -> Outcome:
        """See `Swarm.close`."""
        member = self.member
        if self.outcome is None:
            member.check_not_evaluating("close")
            self.finish(wait=wait)
            if member.state is State.FINISHED and member.has_loaded_weights():  # After `finish`.
                self._keep_loaded_weights()
            # A private member's choice of weights, such as its best epoch, depends on its data.
            if member.state is State.FINISHED and member.planned and not member.is_private:
                with self._aborting_on_error():
                    member.planned.compare_loaded_weights(self._choice)
            self._shut_down(self._final_weights)
            self._report_outcome()
        return self.outcome or self._choice

    def suspend(self) -> None:
        """See `Swarm.suspend`."""
        self.member.check_not_evaluating("suspend")
        if self.outcome is None:
            self._leave_unfinished()
            if self._loop.steps:  # Otherwise there is nothing to report, as after a refusal.
                self._report_outcome()
            self.outcome = self._choice

    def abort(self, error: BaseException | None = None) -> None:
        """Leave at once, without changing the model. Other ranks may be at a different step."""
        member = self.member
        if member.is_closed:
            return
        self._has_failed = isinstance(error, Exception)
        self.stop_at_once()
        self._report_outcome()

    def stop_at_once(self) -> None:
        """Like `abort`, without a message."""
        if self.member.state is State.FINISHED:
            self._shut_down(self._final_weights)
        else:
            self._swap.release()
            self._shut_down(self._loop.end(collective=self._loop.ranks is None))

    def check_setup(self, *, is_ending: bool, loss: Tensor | float | None = None) -> None:
        """Leave and raise `ConfigError` if the member's setup was refused."""
        if (setup := self.member.setup) is None:
            return
        try:
            if is_ending:
                setup.conclude()
            else:
                setup.on_step(loss)
        except ConfigError:
            self.stop_at_once()
            self.outcome = self._choice
            raise

    def detach(self) -> None:
        """Drop the member in a forked child, without stopping the parent's node."""
        self.outcome = Outcome(reason=OutcomeReason.INTERRUPTED)
        self.member.detach()

    def make_way_for(self, model: nn.Module) -> None:
        """Leave for another `join`, as when a notebook's cell is run again."""
        is_other_model = model is not self._loop.model
        if is_other_model and self._is_in_block:
            raise ConfigError(
                "join() was called inside the `with` block of another model, but a member takes "
                "part in one run at a time",
                _TWO_MODELS_HINT,
                code=ErrorCode.MISPLACED_CALL,
                subject="join",
            )
        is_complete = 0 < self.member.arguments.plan <= self._loop.steps
        if is_other_model and is_complete and not self.member.has_lost_node:
            notify("finishing the run of the model that has joined before, whose plan is complete")
            self.close(wait=False)
            return
        if is_other_model:
            line = "leaving the run of the model that has joined before"
            notify(line if self._loop.has_stepped else with_hints(line, _TWO_MODELS_HINT))
        self._leave_unfinished()
        self.outcome = self._choice

    # The two stages of `close`

    def stop_training(self, *, publishes_weights: bool, will_resume: bool = False) -> None:
        """End the loop, and publish its last updates.

        Args:
            publishes_weights: False if the model may hold an average or an old checkpoint, whose
                difference from the shared model would undo the peers' work.
            will_resume: True if the other members should wait for this member's next start.
        """
        member = self.member
        self.check_setup(is_ending=True)

        def publish(node: NodeProcess) -> None:
            self._ending = Ending(member.session, node, member.waiting)
            if member.planned:
                node.submit(ReportSteps(self._loop.steps))
            if member.arguments.trains:
                local = self._final_weights if publishes_weights else {}
                self._ending.publish(local, will_resume=will_resume)
            elif member.planned:
                node.submit(FinishUpdates(will_resume))

        self._final_weights = member.stop_training()
        member.waiting.with_node(publish, None)

    def finish(self, *, wait: bool = True) -> None:
        """Leave the final weights in the model. The node keeps running."""
        member = self.member
        if not member.has_local_weights:
            return

        def await_model() -> Outcome:
            assert self._ending is not None, "training has stopped"
            if wait:
                self._ending.wait_for_end()
            self._ending.deliver()
            self._ending.explain_missing_refit()
            return self._ending.choose(member.run, local, has_loaded=has_loaded, has_waited=wait)

        with self._aborting_on_error():
            member.meet("close")
            has_loaded = self._swap.end()  # The local weights have the last progress.
            if member.state is State.TRAINING:
                self.stop_training(publishes_weights=not has_loaded)
            local = self._final_weights
            choice = member.waiting.on_rank_zero(await_model, Outcome)
            if member.is_closed:  # A signal handler has suspended the run meanwhile.
                return
            _check_ended_well(choice, member, has_waited=wait)
            if choice.is_shared:
                shared = self._ending.weights if self._ending else None
                if self._loop.parameters.load(shared):
                    self._loop.load_statistics()
                self._final_weights = shared or local
        self._choice = choice
        member.finish()

    def _keep_loaded_weights(self) -> None:
        self._final_weights = self._loop.end()
        if (digest := weights_digest(self._final_weights)) != self._choice.digest:
            self._choice = replace(self._choice, reason=OutcomeReason.LOADED, digest=digest)

    def _leave_unfinished(self) -> None:
        def deliver() -> None:
            assert self._ending is not None, "training has stopped"
            self._ending.deliver()

        with self._aborting_on_error():
            self._swap.release()
            if self.member.state is State.TRAINING:
                self.member.meet("close")
                is_own = not (self.member.has_loaded_weights() or self._swap.is_swapped)
                self.stop_training(publishes_weights=is_own, will_resume=True)
                self.member.waiting.on_rank_zero(deliver, None)
        self._shut_down(self._final_weights)

    @contextmanager
    def _aborting_on_error(self) -> Iterator[None]:
        try:
            yield
        except BaseException:
            self.abort()
            raise

    def _shut_down(self, final_weights: tensors.Model) -> None:
        member = self.member
        if member.is_closed:
            return
        is_finished = self._choice.reason is not OutcomeReason.INTERRUPTED
        _open.pop(member.arguments.directory, None)
        if not is_finished and member.started.run is not None:
            _interrupted[member.arguments.directory] = Interruption(
                run=member.started.run,
                model=weakref.ref(self._loop.model),
                has_failed=self._has_failed,
            )
        member.close()
        self._final_weights = {}
        self._epochs.close()
        if member.trainer is not None and member.node is not None:
            member.trainer.finish(widened(final_weights), self._choice)
            if member.trainer.budget is not None:
                self._choice = replace(self._choice, epsilon=member.trainer.budget.epsilon)
            member.node.stop()
            member.trainer.close()
            if is_finished and member.started.run is not None and not member.was_finished:
                _mark_finished(
                    member.started.run,
                    steps=self._loop.steps,
                    final_members=self._choice.members if self._choice.is_final else None,
                )

    def _report_outcome(self) -> None:
        if self.outcome is not None:
            return
        self.outcome = self._choice
        arguments = self.member.arguments
        if self.member.started.run is None or arguments.is_quiet:
            return
        if arguments.trains and not (self._loop.steps or self._has_failed):
            notify("swarm.step() was never called")
        has_partners = self.outcome.reason in (OutcomeReason.SHARED, OutcomeReason.LOADED)
        if has_partners and self._epochs.may_have_local_copies:
            notify(COPIES_WERE_LOCAL)
        if self.outcome.is_final and (doubt := self._find_doubt_about_best()):
            run = self.member.started.run.directory.name
            export = command(f"export final.safetensors --run {run}", arguments.directory)
            line = f"warning: {doubt}, so a checkpoint chosen as best may be wrong"
            notify(line, f"to get the final model instead, run {export}")
        if self.outcome.epsilon is not None:
            notify(f"this member has spent epsilon {self.outcome.epsilon:.3g}, over all its runs")
        notify(printable(str(self.outcome)))

    def _find_doubt_about_best(self) -> str:
        member = self.member
        if member.planned is None or member.node is None:
            return ""
        if member.node.pace.has_missed_end:
            return "this script has missed the end"
        return "some means lacked a member" if member.planned.has_unequal_means else ""


def vacate(arguments: Arguments, next_model: nn.Module) -> Interruption | None:
    """End what this process has begun in a directory, because `join` is called again.

    Another model may be the same trial again, or the next one, which is likely after an error.
    Nobody waits in an open-ended run, so the member then moves on by itself.

    Returns:
        A run without a name, whose weights the next model may inherit by mistake.
    """
    if (previous := _open.get(arguments.directory)) is not None:
        previous.make_way_for(next_model)
    last = _interrupted.pop(arguments.directory, None)
    if last is None or last.run.name or last.model() is next_model or arguments.continue_finished:
        return None
    if last.has_failed and last.run.kind is not RunKind.PLANNED:
        notify(f"not resuming '{last.run.label}' after its error, because this is another model")
        _mark_finished(last.run, steps=0)
        return None
    return last


def warn_if_inherited(member: Member, last: Interruption | None) -> None:
    """Warn if a member skips ahead in the run that `vacate` has returned.

    A script at step 0 gets another warning, and one with a checkpoint knows its run.
    """
    run = member.started.run
    if run and last and run.id == last.run.id and member.arguments.resume_step == "run":
        line = "warning: this new model continues the interrupted run, from that run's weights"
        notify(line, "if it is another trial or fold, give each a name with run=")


def members_of_this_thread() -> set[str]:
    """Return the peer ids of the members whose steps the calling thread takes."""
    thread = threading.current_thread()
    members = [each.member for each in list(_open.values())]
    return {member.started.peer_id for member in members if member.loop.thread is thread}


def _check_ended_well(choice: Outcome, member: Member, *, has_waited: bool) -> None:
    """The run stays resumable, so that the next start can still get the final model."""
    lacks_result = choice.reason in (OutcomeReason.NOT_FINITE, OutcomeReason.LAYERS_CHANGED)
    if choice.reason is OutcomeReason.INTERRUPTED:
        if member.node is not None:
            member.node.check_not_banned()
        problem = _describe_interruption(member)
    elif lacks_result and choice.is_final and has_waited:
        problem = str(choice)
    else:
        return
    raise P2PNodeError(
        f"this member has ended without the final model: {problem}", code=ErrorCode.NO_FINAL_MODEL
    )


def _describe_interruption(member: Member) -> str:
    log_path = member.arguments.directory / LOG_FILE
    if member.has_lost_node:
        return with_hints(f"its node has stopped (see {log_path})", "start the script again")
    if member.node is not None and member.node.pace.phase is Phase.DESERTED:
        line = "all members that train have gone without finishing"
        return with_hints(line, "start their scripts again, and then this one")
    return with_hints(f"its last updates are stuck (see {log_path})", "start the script again")


def _mark_finished(
    run: Run, *, steps: int, final_members: Sequence[Contribution] | None = None
) -> None:
    try:
        mark_finished(run, steps=steps, final_members=final_members)
    except (OSError, ConfigError) as error:
        notify(f"warning: the next join() may resume this run, whose end is not saved: {error}")


@atexit.register
def _abort_all() -> None:
    for lifecycle in list(_open.values()):
        lifecycle.abort()


def _detach_all() -> None:
    """Keep a forked child, such as a DataLoader worker, from touching its parent's nodes."""
    for lifecycle in _open.values():
        lifecycle.detach()
    _open.clear()


os.register_at_fork(after_in_child=_detach_all)
