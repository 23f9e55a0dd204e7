"""Derive a node's alerts from its status.

Each rule is a pure function of typed state. To add an alert, add its code to `AlertCode`, a rule
here and an entry to docs/reference/troubleshooting.md. The component that detects the condition
only records it; `AlertLog` logs it.
"""

from collections.abc import Iterator
from pathlib import Path

from p2pnode.config.config import command
from p2pnode.config.public_network import BLOCKED_HINT, HOLE_PUNCH_HINTS
from p2pnode.config.units import format_size
from p2pnode.errors import redact, split_hints, with_hints
from p2pnode.protocols.api.jobs import Drift
from p2pnode.protocols.sparse.stride import PERSISTENT_DROPS
from p2pnode.protocols.wire.quoting import list_names, quote
from p2pnode.status.alerts import Alert, AlertCode, Severity
from p2pnode.status.holdup import HoldupCause, format_duration
from p2pnode.status.link_failures import ADDRESS_HINTS, LinkFailure, describe_refusal
from p2pnode.status.network import JoinStatus, NatMapping, NatStatus, ReachabilityState, UpnpState
from p2pnode.status.node import (
    DataCapState,
    NodeStatus,
    PrivacyState,
    RefusalKind,
    StoragePart,
    TrainerState,
    describe_visitors,
)
from p2pnode.status.reach import describe_limit, guest_hints, list_endpoints
from p2pnode.storage.directory import NEW_RUN_HINT, SAME_RUN_HINT

# How long a node may have no peers before that is reported. A node that is joining a swarm knows a
# member's address, so it should connect sooner, and is reported at once if all addresses fail.
NO_PEERS_GRACE_S = 60.0
JOINING_GRACE_S = 15.0
# A conflict normally ends with one download of a checkpoint.
CONFLICT_GRACE_S = 120.0
REPAIR_GRACE_S = 30.0  # A swarm that comes to rest refits its model, or accepts a small loss.
LABELS_SHOWN = 3
PLAN_RATIO_MAX = 3  # Beyond this ratio, equal steps gain several points.
SENDING_RATIO_MAX = 3  # Of the time for a planned run's traffic to that for its steps.
SENDING_S_MIN = 60.0  # A shorter time is not worth a note, and may only measure the latency.

_STORAGE_NAMES = {
    StoragePart.STATE: "the node's state",
    StoragePart.MODEL: "the model",
    StoragePart.BLOBS: "peers' models",
    StoragePart.DATED: "a dated model",
    StoragePart.HISTORY: "the metric history",
    StoragePart.SAMPLES: "new samples",
}
_ROUTINE_HOLDUPS = (HoldupCause.TOO_FEW, HoldupCause.CATCHING_UP, HoldupCause.BUSY)
# Why drift is not corrected, and the remedies.
_DRIFT_OBSTACLES = {
    Drift.ONLY_AVERAGES: (
        "sparse.outer_step is set to average",
        "remove that setting on all members",
    ),
    Drift.GAME: (
        "the optimizers take turns, as in a GAN",
        "if you can, give all members a similar mix of data",
    ),
    Drift.UNKNOWN_OPTIMIZER: (
        "this optimizer's gradients can't be corrected",
        "use dense gradients, an uncompiled step and a learning rate, and not L-BFGS",
    ),
    Drift.BATCH_STATISTICS: (
        "BatchNorm layers without shared running statistics normalize by each batch",
        "share those layers, and leave track_running_stats on",
        "or use GroupNorm or LayerNorm instead",
    ),
}
_COMPARE_DATA = "check that all members number the classes and prepare their data in the same way"


def derive_alerts(status: NodeStatus) -> tuple[Alert, ...]:
    """Return the alerts that apply to `status`, the most severe first."""
    if status.peer_id is None:  # The node has not started yet.
        return ()
    rules = (
        _model_alerts,
        _mistake_alerts,
        _label_alerts,
        _member_alerts,
        _plan_alerts,
        _traffic_alerts,
        _drift_alerts,
        _absence_alerts,
        _offline_alerts,
        _training_alerts,
        _answer_alerts,
        _privacy_alerts,
        _machine_alerts,
        _limit_alerts,
        _ledger_alerts,
        _checkpoint_alerts,
        _run_alerts,
        _link_alerts,
        _nat_alerts,
    )
    alerts = [alert for rule in rules for alert in rule(status)]
    return tuple(sorted(alerts, key=lambda alert: -alert.severity.log_level))


def _alert(
    code: AlertCode, severity: Severity, message: str, *hints: str, subject: str | None = None
) -> Alert:
    # A message may quote an error or a peer, and so contain an invitation, or end with hints.
    line, hints = split_hints(with_hints(redact(message), *hints))
    return Alert(code=code, severity=severity, message=line, hints=hints, subject=subject)


def _training_alerts(status: NodeStatus) -> Iterator[Alert]:
    trainer = status.trainer
    if trainer.state is TrainerState.FAILING:
        yield _alert(
            AlertCode.TRAINER_FAILING,
            Severity.ERROR,
            f"training keeps failing: {trainer.failure}",
            "fix the cause, which the node's log has in full",
            "if the failures go on, restart the node",
        )
    elif trainer.restarts:
        yield _alert(
            AlertCode.TRAINER_RESTARTED,
            Severity.WARNING,
            f"restarts of the training process: {trainer.restarts}",
            "see the node's log for the reason",
        )
    if status.data_problem:
        yield _alert(AlertCode.BAD_DATA, Severity.WARNING, status.data_problem, "correct the data")
    if status.worse_than_start:
        yield _alert(
            AlertCode.WORSE_THAN_START,
            Severity.WARNING,
            "on local test data, the shared model is clearly worse than the run's initial weights: "
            f"{status.worse_than_start}",
            "compare the members' scores with `p2pnode status --swarm`",
            "if their class frequencies differ, start a new run with BalancedCrossEntropy",
            "or start a new run with a SubspaceAdapter, or with a lower lr",
        )


def _answer_alerts(status: NodeStatus) -> Iterator[Alert]:
    if status.answers_untrained:
        yield _alert(
            AlertCode.MODEL_UNTRAINED,
            Severity.WARNING,
            "this node answers with the run's initial weights, which nobody has trained yet",
            "use its answers only once `is_trained` is true",
        )
    if status.previous_run:
        yield _alert(
            AlertCode.PREVIOUS_MODEL,
            Severity.INFO,
            f"the model of the run {quote(status.previous_run)} answers until this run's is better",
            "move the other members to this run too",
            f"if some are gone for good, run {command('accept', Path(status.data_dir))}",
        )


def _privacy_alerts(status: NodeStatus) -> Iterator[Alert]:
    privacy = status.privacy
    if privacy is not None and privacy.state is PrivacyState.SPENT:
        cause = "the privacy budget is spent"
        hint = "to continue, raise epsilon and steps in `private` above the total of all runs"
        figures = privacy.text
        if privacy.steps_max is None:
            figures += ", including steps of your loop beyond the limit, which were not sent"
        yield _alert(
            AlertCode.PRIVACY_BUDGET_SPENT,
            Severity.WARNING,
            f"{cause}, so this node receives updates but sends none ({figures})",
            hint,
        )


def _machine_alerts(status: NodeStatus) -> Iterator[Alert]:
    for part, failure in status.storage_failures.items():
        yield _alert(
            AlertCode.STORAGE_FAILING,
            Severity.ERROR,
            f"{_STORAGE_NAMES[part]} can't be written ({split_hints(failure)[0]})",
            "free disk space",
            "if there is space, check the directory's permissions",
            subject=part.value,
        )
    for sink in status.metrics:
        if sink.error:
            yield _alert(
                AlertCode.SINK_FAILING,
                Severity.WARNING,
                f"metrics don't reach '{sink.sink}' ({sink.error})",
                "check the `metrics` setting",
                subject=sink.sink,
            )
    if status.errors:
        yield _alert(
            AlertCode.INTERNAL_ERRORS,
            Severity.WARNING,
            f"internal errors since the start: {status.errors}",
            "report the tracebacks in the node's log",
        )


def _limit_alerts(status: NodeStatus) -> Iterator[Alert]:
    cap = status.data_cap
    if cap is not None and cap.state is not DataCapState.FREE:
        code = AlertCode.DATA_CAP_REACHED
        message = f"today's data cap is used up: no links until {cap.until}"
        if cap.state is DataCapState.NO_MODELS:
            code = AlertCode.DATA_CAP_LOW
            message = f"today's data cap is nearly used up: no models until {cap.until}"
        yield _alert(code, Severity.WARNING, message, "to go on today, raise data_cap")
    elif cap is not None and status.ledger and status.ledger.planned_bytes > cap.limit - cap.used:
        yield _alert(
            AlertCode.DATA_CAP_BELOW_PLAN,
            Severity.WARNING,
            f"the rest of the plan needs at least {format_size(status.ledger.planned_bytes)} of "
            f"traffic, and {format_size(cap.limit - cap.used)} of today's data cap is left",
            "raise data_cap, because this member is absent whenever that is used up",
        )
    active = status.active
    if active is not None and active.idle:
        yield _alert(
            AlertCode.OUTSIDE_ACTIVE_HOURS,
            Severity.INFO,
            f"this node is idle until {active.until}, outside its active hours ({active.hours})",
            "to train now, change the `active` setting and restart the node",
        )


def _model_alerts(status: NodeStatus) -> Iterator[Alert]:
    for peer_id, difference in status.model_differences.items():
        name = _name_of(peer_id, status)
        yield _alert(
            AlertCode.MODEL_DIFFERS,
            Severity.WARNING,
            f"the model of {name} gives different outputs for the same weights: {difference}",
            "build the model in the same way on all members",
            subject=peer_id,
        )


def _mistake_alerts(status: NodeStatus) -> Iterator[Alert]:
    if status.strides.consecutive_drops >= PERSISTENT_DROPS and not status.labels.drops_rounds:
        yield _alert(
            AlertCode.ROUNDS_DROPPED,
            Severity.WARNING,
            f"this node has dropped its last {status.strides.consecutive_drops} rounds, because "
            "its steps have become far longer than before",
            "check its data and its learning rate",
            f"if the change is right, run {command('accept', Path(status.data_dir))}",
        )
    for member in status.refused_members:
        yield _alert(
            AlertCode.MEMBER_REFUSED,
            Severity.WARNING,
            f"{quote(member.name)} was refused, because its {member.difference}",
            f"have {quote(member.name)} correct that and join again",
            f"if the run's value is the wrong one, correct it, and have all {NEW_RUN_HINT}",
            subject=member.id,
        )


def _label_alerts(status: NodeStatus) -> Iterator[Alert]:
    """Yield one alert for each outvoted member, or else one for the conflict that is nearest."""
    conflicts = status.labels.conflicts
    outvoted = {each.member: each for each in reversed(conflicts) if each.is_outvoted}
    own = [each for each in conflicts if status.peer_id in (each.member, each.other)]
    for conflict in list(outvoted.values()) or (own or conflicts)[:1]:
        member = _name_of(conflict.member, status)
        other = _name_of(conflict.other, status)
        figures = ", ".join(
            f"{member}'s {label} looks like {other}'s {other_label}"
            for label, other_label in conflict.labels[:LABELS_SHOWN]
        )
        hints = [f"correct how {member} numbers its classes, and start it again"]
        if not conflict.is_outvoted:
            line = f"{member} and {other} seem to number classes differently; either may be right"
            hints = ["compare a few samples of these classes, and correct the labels at one site"]
        elif conflict.member == status.peer_id and status.labels.drops_rounds:
            line = "most members have other labels, so this node's data don't count for now"
            hints.append(f"if its labels are right, run {command('accept', Path(status.data_dir))}")
        elif status.gradients is not None:
            line = f"{member} has other labels than most members, and its gradients harm the model"
        else:
            line = f"{member} has other labels than most members, so its data may not count"
        subject = conflict.member if conflict.is_outvoted else None
        message = f"{line}: {figures}"
        yield _alert(AlertCode.LABELS_DIFFER, Severity.WARNING, message, *hints, subject=subject)


def _name_of(peer_id: str, status: NodeStatus) -> str:
    """Return a member's name, or its peer id while that name is unknown or ambiguous."""
    names = {member.id: member.name for member in status.members}
    name = names.get(peer_id)
    return quote(name) if name and list(names.values()).count(name) == 1 else peer_id


def _hints_for_bad_peer(peer_id: str, status: NodeStatus) -> tuple[str, str]:
    # A name could change before the command runs.
    ban = command(f"peers ban {peer_id}", Path(status.data_dir))
    return _COMPARE_DATA, f"to remove that member, have the swarm's creator run {ban}"


def _member_alerts(status: NodeStatus) -> Iterator[Alert]:
    for peer in status.harmful:
        yield _alert(
            AlertCode.HARMFUL_PEER,
            Severity.WARNING,
            f"merges are refused because of the models of {_name_of(peer, status)}",
            *_hints_for_bad_peer(peer, status),
            subject=peer,
        )
    for reason, times in sorted(status.faults.items(), key=lambda item: (-item[1], item[0])):
        yield _alert(
            AlertCode.PEER_FAULTS,
            Severity.WARNING,
            f"peers violated the protocol ({times}×): {reason}",
            "update the peers that the node's log names",
            subject=reason,
        )


def _plan_alerts(status: NodeStatus) -> Iterator[Alert]:
    """A private member would spend its budget on further steps."""
    plans = {member.id: member.plan for member in status.progress}
    own = plans.get(status.peer_id or "")
    if own is None or status.drift is not Drift.CORRECTED or status.privacy is not None:
        return
    shortest = min(plans.values())
    longest = max(plans.values())
    if longest <= PLAN_RATIO_MAX * shortest:
        return
    hints = [f"next time, keep {own:,} steps here, and have the other sites plan as many"]
    if own < longest:
        hints = [f"next time, plan {longest:,} steps here instead of {own:,}, by repeating data"]
    if status.is_custom_loop:
        hints.append("then pass the true number of samples as samples= at all sites")
        hints.append("then, if you trust all members with your data, pass share_gradients=True")
    yield _alert(
        AlertCode.UNEQUAL_PLANS,
        Severity.INFO,
        f"the members' data differ, and their plans range from {shortest:,} to {longest:,} steps, "
        "which costs accuracy on the small sites' data",
        *hints,
    )


def _traffic_alerts(status: NodeStatus) -> Iterator[Alert]:
    if status.ledger is None or not (forecast := status.ledger.forecast).steps_s:
        return
    if forecast.sending_s <= max(SENDING_S_MIN, SENDING_RATIO_MAX * forecast.steps_s):
        return
    yield _alert(
        AlertCode.TRAFFIC_DOMINATES,
        Severity.INFO,
        f"this member's uplink needs about {format_duration(forecast.sending_s)} for the updates "
        f"of this run, while its steps take only {format_duration(forecast.steps_s)}",
        "a longer plan costs no further traffic until its steps take as long",
        "to send less, share fewer parameters, such as an adapter's",
        "with many members, leave out steps: from 32 on, an open-ended run's traffic is constant",
    )


def _drift_alerts(status: NodeStatus) -> Iterator[Alert]:
    """This is no warning, because small IID data sets also differ once they are memorized."""
    if status.drift not in _DRIFT_OBSTACLES:
        return
    reason, *hints = _DRIFT_OBSTACLES[status.drift]
    yield _alert(
        AlertCode.DRIFT_UNCORRECTED,
        Severity.INFO,
        f"the members' data differ, and their drift is not corrected, because {reason}",
        *hints,
    )


def _absence_alerts(status: NodeStatus) -> Iterator[Alert]:
    refused = {member.id for member in status.refused_members}  # They have their own alert.
    for member in (each for each in status.absent_members if each.id not in refused):
        restart = f"start {quote(member.name)} again"
        if member.may_be_replaced:
            yield _alert(
                AlertCode.MEMBER_ABSENT,
                Severity.INFO,
                f"going on without {quote(member.name)}, which seems to be on a new machine",
                f"if it has not, {restart}",
                subject=member.id,
            )
            continue
        if status.refit is not None and status.refit.serves_earlier:
            yield _alert(
                AlertCode.MEMBER_ABSENT,
                Severity.WARNING,
                f"{quote(member.name)} is absent, so this node serves a model that has its data",
                restart,
                f"if it has left for good, run {command('accept', Path(status.data_dir))}",
                subject=member.id,
            )
            continue
        hints = [restart]
        if member.dated_model is not None:
            export = f"export --dated {member.dated_model} earlier.safetensors"
            hints.append(f"for the model from before, run {command(export, Path(status.data_dir))}")
        elif not status.progress:
            hints.append("if it won't return, save the model now and stop training")
        yield _alert(
            AlertCode.MEMBER_ABSENT,
            Severity.WARNING,
            f"going on without {quote(member.name)}, so the model may forget its data",
            *hints,
            subject=member.id,
        )
    if (holdup := status.holdup) is not None and holdup.hints:
        is_routine = holdup.cause in _ROUTINE_HOLDUPS
        yield _alert(
            AlertCode.RUN_WAITING,
            Severity.INFO if is_routine else Severity.WARNING,
            holdup.message,
            *holdup.hints,
            subject=holdup.cause,
        )


def _offline_alerts(status: NodeStatus) -> Iterator[Alert]:
    if not status.peers and _is_overdue(status):  # That has its own alert, as these members have.
        return
    reported = {member.id for member in status.absent_members}
    for member in status.members:
        if member.is_absent and not member.has_left and member.id not in reported:
            yield _alert(
                AlertCode.MEMBER_OFFLINE,
                Severity.WARNING,
                f"{quote(member.name)} is absent: no member can reach its node",
                "unless its active hours or data cap explain that, start it again",
                "if it is running, check its network",
                subject=member.id,
            )


def _ledger_alerts(status: NodeStatus) -> Iterator[Alert]:
    ledger = status.ledger
    if ledger is None:
        return
    if ledger.held_back:
        yield _alert(
            AlertCode.PUBLISHING_HELD_BACK,
            Severity.INFO,
            f"this node's updates are not being published: {ledger.held_back}",
            "check again in a few minutes",
            subject=ledger.held_back,  # So that each change of the reason is logged.
        )
    if ledger.diverged:
        yield _alert(
            AlertCode.STATE_DIVERGED,
            Severity.ERROR,
            f"a peer computed different parameters from the same ledger ({ledger.diverged}×)",
            "test the memory of both machines (the log names the peer)",
            "if that is sound, report this",
        )


def _checkpoint_alerts(status: NodeStatus) -> Iterator[Alert]:
    ledger = status.ledger
    if ledger is None:
        return
    if ledger.lag is not None and ledger.lag.since_s >= CONFLICT_GRACE_S:
        needed_mbit_per_s = 8 * ledger.lag.needed_bytes_per_s / 1e6
        yield _alert(
            AlertCode.FALLING_BEHIND,
            Severity.WARNING,
            f"this node has been behind the swarm for {ledger.lag.since_s / 60:.0f} minutes, and "
            f"must receive well over {needed_mbit_per_s:.3g} Mbit/s to catch up",
            "wait if its link is faster",
            "if the run is open-ended, raise cycle_s on all members",
        )
    if ledger.keeps_model and ledger.unrepaired_s >= REPAIR_GRACE_S:
        yield _alert(
            AlertCode.MODEL_KEPT,
            Severity.WARNING,
            "the shared model has become worse on local data, so this node serves an earlier one",
            *_hints_for_kept_model(status),
        )
    for conflict in ledger.conflicts:
        if conflict.since_s >= CONFLICT_GRACE_S:
            yield _alert(
                AlertCode.LEDGER_CONFLICT,
                Severity.WARNING,
                f"this node and {_name_of(conflict.peer_id, status)} have had different shared "
                f"models for {conflict.since_s / 60:.0f} minutes, and exchange no updates",
                "look for a slow download or a rejected checkpoint in `p2pnode status` on both",
                subject=conflict.peer_id,
            )
    if ledger.on_probation:
        sources = ", ".join(_name_of(peer, status) for peer in ledger.on_probation)
        yield _alert(
            AlertCode.CHECKPOINT_ON_PROBATION,
            Severity.WARNING,
            f"the shared model adopted from {sources} is far worse on local data than the previous "
            "one",
            "wait, because it is rolled back unless training repairs it",
            "to roll it back now, restart this node",
            subject=",".join(ledger.on_probation),
        )
    for peer in ledger.distrusted:
        yield _alert(
            AlertCode.CHECKPOINT_SOURCE_DISTRUSTED,
            Severity.WARNING,
            f"the last shared model from {_name_of(peer, status)} was rejected, so its next ones "
            "are refused for now",
            *_hints_for_bad_peer(peer, status),
            subject=peer,
        )


def _hints_for_kept_model(status: NodeStatus) -> tuple[str, ...]:
    if status.paused:
        return ("resume this node, so that its training repairs the shared model",)
    accept = command("accept", Path(status.data_dir))
    return (
        _COMPARE_DATA,
        "if another member never stops training, set on_plateau=continue here",
        f"to serve the shared model anyway, run {accept}",
    )


def _run_alerts(status: NodeStatus) -> Iterator[Alert]:
    if status.is_rolled_back:
        yield _alert(
            AlertCode.RUN_ROLLED_BACK,
            Severity.WARNING,
            "the swarm's creator has replaced this run with one that starts from an earlier model",
            "restart this node, unless it is a daemon, which follows by itself",
        )
    elif names := [visitor.name for visitor in status.visitors if visitor.is_split]:
        yield _alert(
            AlertCode.RUN_SPLIT,
            Severity.WARNING,
            f"this node and {list_names(names)} have started the same run separately, so they "
            "exchange no updates",
            "if one member is alone in its run, restart its script",
            "otherwise, give all members a new run name",
        )


def no_peers_alert(status: NodeStatus) -> Alert:
    """Return the alert for a node without peers."""
    if status.joining is not None:
        return _not_admitted_alert(status, status.joining)
    if status.visitors:
        return _alert(
            AlertCode.NO_PEERS,
            Severity.WARNING,
            f"no peer is in this run: {describe_visitors(status.visitors)}",
            SAME_RUN_HINT,
        )
    others = [member.name for member in status.members if member.id != status.peer_id]
    invite = f"to invite one, run {command('invite', Path(status.data_dir))}"
    return _alert(
        AlertCode.NO_PEERS,
        Severity.WARNING,
        "no peer is connected",
        f"start {list_names(others)} again" if others else invite,
        f"if that fails, check the links with {command('doctor', Path(status.data_dir))}",
    )


def _not_admitted_alert(status: NodeStatus, joining: JoinStatus) -> Alert:
    problems = []
    refusals = [
        refusal
        for refusal in status.refusals
        if refusal.kind in (RefusalKind.NOT_ADMITTED, RefusalKind.HANDSHAKE, RefusalKind.BANNED)
    ]
    if refusals:  # A member was reached, so the network is not the problem.
        refusal = refusals[0]
        problems.append(describe_refusal(refusal.name, refusal.reason))
        hints = refusal.hints
    else:
        if joining.failed:
            problems.append(f"dialing {list_endpoints(joining.failed)} failed ({joining.error})")
        if joining.pending:
            problems.append(f"no response yet from {list_endpoints(joining.pending)}")
        problems += filter(None, [describe_limit(joining.reach)])
        nat = status.nat or NatStatus()
        hints = guest_hints(joining.reach, uses_public_network=nat.public_network is not None)
        if nat.hole_punch_failed or joining.error == LinkFailure.HOLE_PUNCH_FAILED:
            hints = HOLE_PUNCH_HINTS
        hints = ADDRESS_HINTS.get(joining.error or "", hints)
    message = "no member has admitted this node yet, so it trains alone"
    if problems:
        message += f": {', and '.join(problems)}"
    return _alert(AlertCode.NOT_ADMITTED, Severity.WARNING, message, *hints)


def _should_have_peer(status: NodeStatus) -> bool:
    if status.is_rolled_back or any(visitor.is_split for visitor in status.visitors):
        return False  # These have their own alerts.
    if status.trainer.state is TrainerState.FINISHED:
        return False  # Daemons leave a run that has ended.
    return _is_overdue(status)


def _is_overdue(status: NodeStatus) -> bool:
    """Return True if a node has had the time to find a peer."""
    joining = status.joining
    if joining is None:
        return status.uptime_s > NO_PEERS_GRACE_S
    return joining.dialing_s > JOINING_GRACE_S or bool(joining.failed and not joining.pending)


def _link_alerts(status: NodeStatus) -> Iterator[Alert]:
    if status.identity_in_use_s is not None:
        yield _alert(
            AlertCode.DUPLICATE_IDENTITY,
            Severity.ERROR,
            f"another running node had this node's identity {status.identity_in_use_s:.0f} s ago",
            "if the data directory was copied, start one of them with a new data directory",
        )
    for refusal in status.refusals:
        problem = describe_refusal(refusal.name, refusal.reason)
        hints = refusal.hints
        if refusal.kind is RefusalKind.BANNED:
            problem = f"{refusal.name} reports that this node is banned from the swarm"
        if refusal.kind is RefusalKind.REPLACED:
            invite = command("invite", Path(status.data_dir))
            hints = (
                f"if that member has lost its data directory, run {invite} here and start it with "
                "that invitation, even if it created the swarm",
            )
        yield _alert(
            AlertCode.LINK_REFUSED,
            Severity.INFO if status.peers else Severity.WARNING,
            problem,
            *hints,
            subject=refusal.peer_id,
        )
    if not status.peers and _should_have_peer(status):
        yield no_peers_alert(status)
    for source in status.discovery:
        if source.error:
            yield _alert(
                AlertCode.DISCOVERY_FAILING,
                Severity.INFO,
                f"discovery by {source.source} fails, and is retried: {source.error}",
                "ignore this if the members find each other in another way",
                subject=source.source,
            )


def _public_network_alerts(status: NodeStatus, nat: NatStatus) -> Iterator[Alert]:
    cause = "one of the two routers uses symmetric NAT, or a firewall interferes"
    if nat.mapping is NatMapping.DIFFERS:
        cause = "this node's router uses a new port for each destination (symmetric NAT)"
    for peer in nat.hole_punch_failed:
        yield _alert(
            AlertCode.HOLE_PUNCH_FAILED,
            Severity.WARNING,
            f"hole punching to {_name_of(peer, status)} failed, because {cause}",
            *HOLE_PUNCH_HINTS,
            subject=peer,
        )
    public = nat.public_network
    if public and (public.error or (not public.announced and status.uptime_s > NO_PEERS_GRACE_S)):
        yield _alert(
            AlertCode.PUBLIC_NETWORK_FAILING,
            Severity.WARNING,
            public.error or "no server of the public network serves this node as a relay",
            BLOCKED_HINT,
        )


def _nat_alerts(status: NodeStatus) -> Iterator[Alert]:
    nat = status.nat
    if nat is None:
        return
    if nat.reachability is ReachabilityState.PRIVATE and not nat.relays:
        yield _alert(
            AlertCode.UNREACHABLE,
            Severity.WARNING,
            "a router or firewall blocks incoming connections, and no relay serves this node",
            "forward a port on the router",
            "name another relay in the `via` setting",
        )
    yield from _public_network_alerts(status, nat)
    if nat.mapping is NatMapping.DIFFERS:
        yield _alert(
            AlertCode.SYMMETRIC_NAT,
            Severity.INFO,
            "the router uses a new port for each destination (symmetric NAT), so hole punching "
            "fails",
            "forward a port on the router to allow direct links",
        )
    upnp = nat.upnp
    is_public = nat.reachability is ReachabilityState.PUBLIC
    if upnp and upnp.state is UpnpState.NOT_INSTALLED and not is_public:
        yield _alert(
            AlertCode.UPNP_FAILED,
            Severity.INFO,
            "no port is mapped by UPnP, because miniupnpc is missing",
            "run `pip install 'p2pnode[upnp]'`",
            "forward a port on the router",
        )
    elif upnp and upnp.state is UpnpState.FAILED and not is_public:
        yield _alert(
            AlertCode.UPNP_FAILED,
            Severity.INFO,
            f"no port is mapped by UPnP ({upnp.error})",
            "enable UPnP on the router",
            "forward a port there, and announce it",
        )
    for relay in nat.relay_nodes:
        if relay.error:
            yield _alert(
                AlertCode.RELAY_FAILING,
                Severity.WARNING if relay.configured else Severity.INFO,
                f"the relay {relay.address} is unavailable ({relay.error})",
                "check that it runs, and that its port is open",
                "if a strict firewall or a proxy is in the way, use `p2pnode relay --port 443`",
                subject=relay.address,
            )
