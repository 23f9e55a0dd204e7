"""Start the member of a training loop, until its model holds the run's current weights.

All ranks call these functions. Rank 0 starts the node, and the others follow it; see `Waiting`.
"""

from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from torch import nn

from p2pnode.config.config import Config
from p2pnode.config.privacy import (
    EPSILON_MAX,
    SAMPLES_MIN,
    Private,
    few_samples_warning,
    parse_private,
)
from p2pnode.errors import ConfigError, ErrorCode, P2PNodeError
from p2pnode.ipc.calls import (
    AwaitUpdates,
    CreateInvitation,
    NodeStarted,
    ReadStatus,
    ReportSteps,
    StartNode,
)
from p2pnode.learning.checks import check_model
from p2pnode.learning.files.initial_buffers import InitialBuffers
from p2pnode.learning.privacy.layers import check_private_layers
from p2pnode.learning.privacy.loop_budget import (
    check_spending_is_known,
    covers_plan,
    find_step_counter,
)
from p2pnode.learning.sharing import select_shared, shared_buffer_names
from p2pnode.loop import gradients
from p2pnode.loop.arguments import Arguments, check_shapes_are_known
from p2pnode.loop.distributed.ranks import Ranks
from p2pnode.loop.host.model import LoopModel
from p2pnode.loop.host.unshared import FrozenRecord
from p2pnode.loop.link import returning
from p2pnode.loop.link.joining import report_start, show_invitation
from p2pnode.loop.link.node_process import NodeProcess, load_settings
from p2pnode.loop.link.planned import apply_arrived
from p2pnode.loop.link.waiting import Waiting
from p2pnode.loop.member import ALL_ARE_PRIVATE, Member
from p2pnode.loop.methods.lifecycle import members_of_this_thread
from p2pnode.loop.sessions.context import LoopContext
from p2pnode.loop.sessions.server import LoopServer
from p2pnode.loop.watches.load_watch import LoadWatch
from p2pnode.notices import notify
from p2pnode.protocols.api.model_state import Pace
from p2pnode.protocols.api.phases import Phase
from p2pnode.protocols.encoding import tensors
from p2pnode.status.reach import invitation_document
from p2pnode.storage.gradient_terms import read_terms
from p2pnode.storage.metadata import header_with, validate_metadata
from p2pnode.storage.runs import read_run


def start_member(model: nn.Module, arguments: Arguments) -> Member:
    """Start the node, and load the run's initial weights or the member's checkpoint.

    Raises:
        ConfigError: The model is unsuitable, or the node could not start or enter a run.
    """
    context = _describe_loop(model, arguments)
    loop = context.loop
    initial = loop.parameters.view()  # A collective call if the model is sharded.
    waiting = Waiting(loop, members_of_this_thread)
    trainer: LoopServer | None = None
    started = NodeStarted(members=None)

    def start_node() -> tuple[bool, bool]:
        nonlocal trainer, started
        try:
            trainer, started = _start_node(arguments, context, initial, waiting)
        except ConfigError as error:
            if not _is_finished(error):
                raise
            waiting.attach(None)  # It has no ledger to pass on.
            run = read_run(Path(str(error.subject)))
            started = NodeStarted(members=None, run=run, is_resumed=True, is_finished=True)
        return started.is_finished, started.is_resumed

    was_finished, is_resumed = waiting.on_rank_zero(start_node, tuple[bool, bool])
    _load_starting_point(loop, trainer)
    return Member(
        arguments=arguments,
        loop=loop,
        waiting=waiting,
        loads=LoadWatch(model, loop.names),
        node=waiting.node,
        trainer=trainer,
        started=started,
        was_finished=was_finished,
        is_resumed=is_resumed or arguments.checkpoint_step > 0,
        is_private=context.counter is not None,
        frozen_copies=context.frozen.copies,
        gradient_code=context.gradient_code,
    )


def catch_up(member: Member) -> None:
    """Wait for partners, apply their updates, and prepare for the first step."""
    steps = member.waiting.with_node(partial(_catch_up, member), int)
    member.begin_training(steps)


def announce_privacy(member: Member) -> None:
    """Show what the member's data and privacy budget mean for the run, after `catch_up`."""
    arguments = member.arguments
    if member.node is not None and 0 < arguments.samples < SAMPLES_MIN:
        notify(few_samples_warning(arguments.samples, is_private=member.is_private))
    if member.are_all_private() and member.node is not None:
        notify(ALL_ARE_PRIVATE)
    if member.trainer is not None and member.trainer.budget is not None:
        member.trainer.budget.announce_end(steps=member.loop.steps, plan=arguments.plan)


def _describe_loop(model: nn.Module, arguments: Arguments) -> LoopContext:
    check_model(model, code=ErrorCode.UNSUPPORTED_MODEL)
    check_shapes_are_known(model)
    shared = select_shared(model, arguments.share, code=ErrorCode.INVALID_VALUE)
    ranks = Ranks.detect(model)
    counter = find_step_counter(model)
    if counter is not None:
        check_private_layers(model)
    try:
        frozen = FrozenRecord(model)
        schema = tensors.schema_of(model, shared, frozen.digest).widened()
    except tensors.ModelError as error:
        raise ConfigError(str(error), code=ErrorCode.UNSUPPORTED_MODEL, subject="model") from None
    buffer_names = shared_buffer_names(model, arguments.share, shared)
    loop = LoopModel(model, shared, ranks, buffer_names=buffer_names)
    terms = arguments.gradient_terms
    return LoopContext(
        schema=replace(schema, metadata=validate_metadata(arguments.metadata)),
        buffers=InitialBuffers(model, buffer_names, is_private=counter is not None),
        loop=loop,
        frozen=frozen,
        samples=arguments.samples,
        evaluate=arguments.evaluate if ranks is None else None,
        counter=counter,
        plan=arguments.plan,
        gradient_terms=terms,
        gradient_code=gradients.make_code(loop, is_private=counter is not None) if terms else None,
    )


def _start_node(
    arguments: Arguments, context: LoopContext, initial: tensors.Model, waiting: Waiting
) -> tuple[LoopServer, NodeStarted]:
    settings = load_settings(
        arguments.directory,
        arguments.swarm,
        arguments.invitation,
        arguments.config,
        arguments.run,
        **arguments.plan_settings,
    )
    if arguments.gradient_terms is not None:
        gradients.check_members(arguments.min_members, settings)
    call = StartNode(
        config=settings,
        header=header_with(context.schema.metadata),
        continue_finished=arguments.continue_finished,
        resume_step=arguments.resume_step,
        is_next_trial=arguments.is_next_trial,
        covers_plan=_check_budget(arguments, context, settings),
        min_members=arguments.min_members,
        timeout_s=arguments.timeout_s,
        gradient_terms=arguments.gradient_terms,
        gradient_bytes=context.gradient_code.size if context.gradient_code else 0,
    )
    node = NodeProcess(settings, model_bytes=sum(spec.size for spec in context.schema.tensors))
    waiting.attach(node)
    trainer = LoopServer(node.connection, context, initial, node)
    trainer.start()
    try:
        started = node.start(call, waiting.until)
        trainer.restored.result()
        waiting.attach(node, trainer.session.exchange)
    except BaseException as error:
        if not _is_finished(error):
            context.loop.end(collective=False)
        node.abort()
        trainer.close()
        raise
    return trainer, started


def _check_budget(arguments: Arguments, context: LoopContext, settings: Config) -> bool:
    """Return `StartNode.covers_plan`. Raises `ConfigError` if the spent budget is unknown."""
    if (counter := context.counter) is None:
        return True
    private = parse_private(settings.private) or Private(EPSILON_MAX)
    if arguments.checkpoint_step:
        check_spending_is_known(counter, private, settings.data_dir, arguments.checkpoint_step)
    return covers_plan(counter, private, settings.data_dir, arguments.plan)


def _is_finished(error: BaseException) -> bool:
    return isinstance(error, ConfigError) and error.code is ErrorCode.RUN_FINISHED


def _load_starting_point(loop: LoopModel, trainer: LoopServer | None) -> None:
    point = trainer.restored.result() if trainer else None
    weights = point.weights if point else None
    try:
        loop.parameters.load(weights)
    finally:
        if trainer is not None:
            trainer.loaded.set()
    loop.unshared.load(point.unshared if point else {})
    if point is not None:
        for notice in point.notices:
            notify(notice)


def _catch_up(member: Member, node: NodeProcess) -> int:
    _invite_if_needed(member, node)
    catching_up = node.submit(AwaitUpdates())
    member.waiting.until(catching_up.done)
    node.result_of_joining(catching_up)
    if not member.started.is_resumed and read_terms(member.run.directory):
        _check_has_room(node)
    steps = _find_first_step(member, node)
    member.session.begin(steps)
    node.result_of_joining(node.submit(ReportSteps(steps)))

    pace = node.pace
    if member.started.last_plan:
        notify(returning.describe_changed_plan(member.started.last_plan, pace))
    if not member.arguments.is_quiet:
        _report_start(member, node, pace, steps)
    _report_discarded_steps(member, pace, steps)
    return steps


def _invite_if_needed(member: Member, node: NodeProcess) -> None:
    arguments = member.arguments
    members = member.started.members
    if arguments.is_quiet or arguments.invitation is not None:
        return  # A guest leaves the inviting to its host.
    if members is None:
        return  # An open swarm needs no invitation.
    if members >= max(2, arguments.min_members):
        return  # The invitation is a secret, so it is not printed without need.
    with suppress(P2PNodeError, TimeoutError):  # A node that stops is reported.
        invitation = node.call(CreateInvitation())
        notify("others join this swarm, and all of its runs, with this invitation:")
        show_invitation(invitation_document(invitation))


def _report_start(member: Member, node: NodeProcess, pace: Pace, steps: int) -> None:
    arguments = member.arguments
    with suppress(P2PNodeError, TimeoutError):
        report_start(
            node.call(ReadStatus()),
            is_resumed=member.started.is_resumed,
            steps=steps,
            trains=arguments.trains and pace.has_quorum and not pace.has_missed_end,
            skips=arguments.resume_step == "run",
        )


def _report_discarded_steps(member: Member, pace: Pace, steps: int) -> None:
    if member.arguments.resume_step == "run" or steps >= pace.first_step:
        return
    if pace.has_missed_end:
        return  # No member waits for it any longer.
    if steps:
        notify(returning.describe_catching_up(steps, pace.first_step))
    else:
        notify(returning.describe_old_weights(pace.first_step))


def _check_has_room(node: NodeProcess) -> None:
    """A member that only evaluates needs links too."""
    if (progress := node.read_progress()) is not None:
        present = sum(not (each.has_left or each.is_absent) for each in progress.members)
        gradients.check_members(max(1, present), node.settings)


def _find_first_step(member: Member, node: NodeProcess) -> int:
    """Return the step at which the loop starts. A loop that could not go on from there waits."""
    arguments = member.arguments
    session = member.session
    stated = None if arguments.resume_step == "run" else arguments.resume_step
    if earlier_plans := member.run.earlier_plans:
        with session.reading():
            session.learner.authors.follow_changed_plan(earlier_plans[0])
    published = session.learner.authors.published_steps
    if not arguments.plan:
        return max(member.loop.steps, published) if stated is None else stated

    def may_begin() -> bool:
        pace = node.pace
        if pace.has_missed_end:
            return pace.phase is Phase.OVER
        return pace.has_quorum or (stated is not None and stated < pace.first_step)

    # The others must not advance to a stated step that may yet be refused.
    steps = published if stated is None else min(stated, max(published, node.pace.first_step))
    report = ReportSteps(steps, published, is_joining=True)
    node.result_of_joining(node.submit(report))
    member.waiting.for_members(may_begin)
    apply_arrived(node, member.waiting)
    pace = node.pace
    if stated is None:
        return arguments.plan if pace.has_missed_end else max(pace.resume_step, session.kept_steps)
    if stated > pace.first_step and not pace.has_missed_end:
        _check_not_ahead(member, node)
    assert member.trainer is not None, "this is rank 0"
    if member.trainer.budget is not None:
        first_step = arguments.plan if pace.has_missed_end else pace.first_step
        member.trainer.budget.check_replay(steps=stated, first_step=first_step, plan=arguments.plan)
    return stated


def _check_not_ahead(member: Member, node: NodeProcess) -> None:
    arguments = member.arguments
    if (progress := node.read_progress()) is None:
        return
    reached = returning.reached_step(progress.members, arguments.plan)
    if reached or not arguments.continue_finished:  # A continuation may begin at any step.
        reached = max(reached, member.session.kept_steps)
        returning.check_not_ahead(arguments.checkpoint_step, reached=reached, plan=arguments.plan)
