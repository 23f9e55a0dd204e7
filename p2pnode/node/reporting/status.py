"""Collect a node's status from its components.

This module only reads state. A component that has its own record is nested in `NodeStatus` as it
is. Alerts are derived from the result in `p2pnode.status.alert_rules`.
"""

import math
import os
import time
from dataclasses import asdict, replace
from functools import cache
from importlib.metadata import PackageNotFoundError, version
from typing import Any

from p2pnode.config.config import CUSTOM_LOOP, Config
from p2pnode.network.addresses import LOOPBACK
from p2pnode.network.traffic import Traffic
from p2pnode.network.transport import Transport
from p2pnode.node.components import Components
from p2pnode.node.driver import CoreDriver
from p2pnode.node.reporting.evaluation_exchange import EvaluationExchange
from p2pnode.node.reporting.reports import collect_report, has_training
from p2pnode.node.reporting.visitors import collect_visitors
from p2pnode.notices import printable
from p2pnode.protocols.api.events import Activity
from p2pnode.protocols.api.jobs import PrivacySpent
from p2pnode.protocols.api.refit import RefitStatus
from p2pnode.protocols.core.status import CoreStatus, LinkStatus
from p2pnode.protocols.gossip.mode import GossipStatus
from p2pnode.protocols.gossip.rounds import Phase
from p2pnode.protocols.records.label_status import LabelStatus
from p2pnode.protocols.records.presence import MemberReport
from p2pnode.protocols.records.setup_mode import SetupStatus
from p2pnode.protocols.rounds.planned.status import ProgressStatus
from p2pnode.protocols.rounds.status import LedgerStatus
from p2pnode.protocols.wire.identity import PeerId, display_name, peer_text
from p2pnode.protocols.wire.limits import NEIGHBORS_MAX
from p2pnode.protocols.wire.messages import CIRCUIT, RunNotice
from p2pnode.status.alert_rules import derive_alerts
from p2pnode.status.holdup import find_holdup
from p2pnode.status.network import AccessState
from p2pnode.status.node import (
    SHORT_ID_LENGTH,
    AbsentMember,
    Contributor,
    MemberStatus,
    NodeState,
    NodeStatus,
    PrivacyState,
    PrivacyStatus,
    RateLimits,
    Refusal,
    StoragePart,
    TrainerState,
    TrainerStatus,
)
from p2pnode.status.privacy import describe_privacy_spent
from p2pnode.status.progress import collect_progress, contributions, members_of, reports_of


def collect_status(
    config: Config,
    driver: CoreDriver,
    parts: Components | None,
    *,
    task: str,
    state: NodeState,
    uptime_s: float,
    evaluations: EvaluationExchange | None,
    notice: RunNotice | None,
    is_rolled_back: bool,
    has_answered: bool,
) -> NodeStatus:
    """Return a node's current status. `parts` is None until the node has started."""
    peer_id = peer_text(parts.identity.peer) if parts else None
    status = NodeStatus(
        name=config.name or (peer_id or "")[-SHORT_ID_LENGTH:],
        pid=os.getpid(),
        peer_id=peer_id,
        swarm=config.swarm,
        run=printable(parts.run.label) if parts else config.run,
        task=task,
        state=state,
        data_dir=str(config.data_dir),
        run_dir=str(parts.run.directory.absolute()) if parts else "",
        uptime_s=round(uptime_s, 3),
        errors=driver.errors,
    )
    if parts is None:
        if driver.member is not None:  # It is online, and chooses its run.
            status = _with_transport(status, driver.member.transport)
        attempts = driver.join_attempts
        return replace(status, joining=attempts.waiting, fetches=attempts.downloads)

    now = time.monotonic()
    core = parts.core.status(now)
    report = collect_report(parts, uptime_s)
    status = replace(status, **asdict(report))
    status = _with_training(status, parts, driver, core, now)
    status = replace(status, answers_untrained=has_answered and not has_training(core))
    status = _with_ledger(status, parts, core, now)
    status = _with_membership(status, parts, driver, core, now)
    status = _with_transport(status, parts.transport)
    status = _with_network(status, parts, driver, core, now)
    status = _with_storage(status, parts, driver)
    if notice is not None:
        status = replace(
            status, visitors=collect_visitors(notice, core.visitors), is_rolled_back=is_rolled_back
        )
    if evaluations is not None:
        status = replace(status, evaluation=evaluations.read())
    return replace(status, alerts=derive_alerts(status))


def _with_training(
    status: NodeStatus, parts: Components, driver: CoreDriver, core: CoreStatus, now: float
) -> NodeStatus:
    metrics = parts.jobs.progress.metrics
    gossip = core.of(GossipStatus) or GossipStatus()
    progress = collect_progress(core, peer_text(parts.identity.peer))
    return replace(
        status,
        mode=parts.config.mode,
        is_custom_loop=parts.config.task == CUSTOM_LOOP,
        device=parts.ready.device,
        parameters=parts.ready.parameters,
        samples=metrics.samples or parts.ready.samples,
        buffered_samples=None if parts.intake is None else parts.intake.stored,
        paused=parts.jobs.progress.is_paused,
        phase=gossip.phase.value,
        participation=gossip.participation,
        sequence=core.sequence,
        merges_refused=gossip.merges_refused,
        merged_with=tuple(member_name(core, peer) for peer in driver.merged_with),
        contributors=tuple(
            Contributor(id=peer_text(peer), name=member_name(core, peer), merges=merges)
            for peer, merges in driver.contributors.items()
        ),
        harmful=tuple(peer_text(peer) for peer in gossip.harmful),
        trainer=_trainer(parts, core),
        previous_run=printable(parts.jobs.progress.previous_run),
        refit=core.of(RefitStatus),
        holdup=find_holdup(progress, parts.config.data_dir, now),
        data_problem=metrics.trouble or None,
        worse_than_start=(metrics.evaluation and metrics.evaluation.worse_than_start) or None,
        privacy=_privacy(core.privacy, parts.config),
        metric=parts.ready.metric,
        start_loss=metrics.start_loss,
        scores=metrics.scores,
        evaluated=metrics.tested,
        reported_metrics=metrics.reported,
        evaluated_s=None if metrics.tested_at is None else round(now - metrics.tested_at, 3),
    )


def _trainer(parts: Components, core: CoreStatus) -> TrainerStatus:
    failure = parts.jobs.failure
    progress = core.of(ProgressStatus)
    state = TrainerState.WORKING
    if failure is not None:
        state = TrainerState.FAILING
    elif progress is not None and progress.pace.is_frozen:
        state = TrainerState.FINISHED
    elif parts.config.evaluate_only:
        state = TrainerState.EVALUATING
    elif parts.bursts is not None:
        is_woken = parts.bursts.state is TrainerState.IDLE and _is_training(core)
        state = TrainerState.WORKING if is_woken else parts.bursts.state
    return TrainerStatus(
        state=state, failure=failure, restarts=parts.trainer.restarts, pid=parts.trainer.pid
    )


def _is_training(core: CoreStatus) -> bool:
    """A satisfied node trains while a peer needs that."""
    if (ledger := core.of(LedgerStatus)) is not None:
        return not ledger.paused
    return (core.of(GossipStatus) or GossipStatus()).phase is Phase.TRAINING


def _privacy(spent: PrivacySpent | None, config: Config) -> PrivacyStatus | None:
    if spent is None:
        return None
    return PrivacyStatus(
        state=PrivacyState.SPENT if spent.is_over else PrivacyState.LEARNING,
        text=describe_privacy_spent(spent),
        epsilon=spent.epsilon,
        epsilon_max=spent.epsilon_max,
        delta=spent.delta,
        steps=spent.steps,
        steps_max=None if config.task == CUSTOM_LOOP else spent.steps_max,
        history=spent.history,
    )


def _with_ledger(status: NodeStatus, parts: Components, core: CoreStatus, now: float) -> NodeStatus:
    ledger = core.of(LedgerStatus)
    if ledger is None or parts.ledger_writer is None:
        return status
    entries = ledger.received_entries
    planned = core.of(ProgressStatus)
    return replace(
        status,
        ledger=ledger,
        refit=ledger.refit,
        gradients=planned.gradients if planned else None,
        stepped_s=round(now - parts.jobs.ledger_jobs.stepped_at, 3),
        drift=parts.jobs.ledger_jobs.last_round.drift,
        strides=parts.jobs.ledger_jobs.strides,
        labels=core.of(LabelStatus) or LabelStatus(),
        refused_members=(core.of(SetupStatus) or SetupStatus()).refused,
        progress=tuple(each for each in contributions(members_of(core)) if each.plan),
        absent_members=_absent_members(parts, core),
        ledger_digest=ledger.ledger,
        state_digest=ledger.state_digest or None,
        bytes_per_gradient=status.bytes_received / entries if entries else None,
    )


def _absent_members(parts: Components, core: CoreStatus) -> tuple[AbsentMember, ...]:
    saved = parts.jobs.dated_models.before_departure
    numbers = {peer_text(peer): number for peer, number in saved.items()}
    replaced = {member.id for member in members_of(core) if member.may_be_replaced}
    return tuple(
        AbsentMember(
            id=peer, name=name, dated_model=numbers.get(peer), may_be_replaced=peer in replaced
        )
        for peer, name in _name_absent(parts, core).items()
    )


def _name_absent(parts: Components, core: CoreStatus) -> dict[str, str]:
    """In an open-ended run, leave out the members that stay online to train again."""
    if planned := [member for member in members_of(core) if member.plan]:
        absent = [member for member in planned if member.is_absent and member.is_stepping]
        return {member.id: printable(member.name) for member in absent}
    absences = parts.jobs.ledger_jobs.absences
    absences.record_names({member.peer: member.name for member in reports_of(core)})
    standing_by = {
        member.id
        for member in members_of(core)
        if member.activity is Activity.SATISFIED and not member.has_left
    }
    return {
        peer_text(peer): name or member_name(core, peer)
        for peer, name in absences.absent.items()
        if peer_text(peer) not in standing_by
    }


def _with_membership(
    status: NodeStatus, parts: Components, driver: CoreDriver, core: CoreStatus, now: float
) -> NodeStatus:
    access = parts.access
    age = status.age or status.ledger_entries or 0
    return replace(
        status,
        access=AccessState.BANNED if driver.is_banned(core) else access.status,
        joining=driver.join_attempts.status(access),
        banned=tuple(map(peer_text, access.roster.banned)),
        members=_members(parts, core, age=age, now=now),
        faults=dict(core.faults),
        identity_in_use_s=driver.identity_in_use_s(now),
    )


def _members(
    parts: Components, core: CoreStatus, *, age: int, now: float
) -> tuple[MemberStatus, ...]:
    """Return this node and, if it shares its own status, the members that share theirs."""
    active_peers = [link.peer for link in core.peers if link.active]
    metrics = parts.jobs.progress.metrics
    strides = parts.jobs.ledger_jobs.strides
    this_node = MemberReport(
        peer=parts.identity.peer,
        name=parts.info.name,
        age=age,
        metric=parts.ready.metric,
        value=metrics.scores.test_metric,
        test_loss=metrics.scores.test_loss,
        train_loss=metrics.train_loss or None,
        stride=strides.latest or None,
        dropped_rounds=strides.dropped_rounds,
        version=installed_version(),
        links=tuple(active_peers[:NEIGHBORS_MAX]),
        since=now,
    )
    others = reports_of(core)
    absent = {member.peer for member in others if member.absent_at <= now}
    activities = {member.id: member.activity for member in members_of(core)}
    return tuple(
        MemberStatus(
            id=peer_text(member.peer),
            name=display_name(member.name, member.peer),
            age=member.age,
            metric=member.metric,
            value=_rounded(member.value),
            test_loss=_rounded(member.test_loss),
            train_loss=_rounded(member.train_loss),
            stride=_rounded(member.stride),
            dropped_rounds=member.dropped_rounds,
            version=member.version,
            seconds_ago=round(now - member.since, 1),
            links=tuple(
                peer_text(peer) for peer in member.links if not {peer, member.peer} & absent
            ),
            is_absent=member.peer in absent,
            has_left=member.has_left and member.peer in absent,
            activity=activities.get(peer_text(member.peer)),
        )
        for member in (this_node, *others)
    )


def _with_transport(status: NodeStatus, transport: Transport) -> NodeStatus:
    return replace(
        status,
        addresses=transport.addresses,
        nat=transport.nat_status(),
        failed_dials=transport.failed_dials(),
    )


def _with_network(
    status: NodeStatus, parts: Components, driver: CoreDriver, core: CoreStatus, now: float
) -> NodeStatus:
    rates = parts.config.rates
    refusals = tuple(
        Refusal(
            peer_id=peer_text(peer),
            kind=refusal.kind,
            reason=refusal.reason,
            hints=refusal.hints,
            name=refusal.name,
            seconds_ago=round(now - refusal.at, 3),
        )
        for peer, refusal in reversed(driver.refusals.items())
    )
    return replace(
        status,
        join=best_address(parts.transport.addresses),
        peers_known=core.passive_count,
        peer_list=_links(parts, core),
        refusals=refusals,
        model_differences={
            peer_text(peer): text
            for peer, text in driver.model_differences.items()
            if peer not in parts.access.roster.banned
        },
        discovery=parts.discovery.status(),
        fetches=core.fetching,
        rates=RateLimits(upload=rates.upload or None, download=rates.download or None),
        data_cap=parts.data_cap.status(),
        active=parts.active_hours.status(),
    )


def _links(parts: Components, core: CoreStatus) -> tuple[LinkStatus, ...]:
    traffic_by_peer = parts.transport.traffic()
    # The core pings only silent links; the kernel knows the other round-trip times.
    round_trips = parts.transport.round_trips()
    links = []
    for link in sorted(core.peers, key=lambda link: (not link.active, -(link.since_s or 0.0))):
        traffic = traffic_by_peer.get(link.peer, Traffic())
        links.append(
            replace(
                link,
                via="relayed" if CIRCUIT in link.address else "direct",
                round_trip_s=round_trips.get(link.peer, link.round_trip_s),
                bytes_sent=traffic.bytes_sent,
                bytes_received=traffic.bytes_received,
            )
        )
    return tuple(links)


def _with_storage(status: NodeStatus, parts: Components, driver: CoreDriver) -> NodeStatus:
    failures = {
        StoragePart.STATE: parts.disk.failure,
        StoragePart.MODEL: parts.jobs.checkpoints.failure,
        StoragePart.BLOBS: driver.blobs_failure,
        StoragePart.DATED: parts.jobs.dated_models.failure,
        StoragePart.HISTORY: parts.history.failure,
        StoragePart.SAMPLES: None if parts.intake is None else parts.intake.writer.failure,
    }
    return replace(
        status,
        storage_failures={part: error for part, error in failures.items() if error is not None},
        checkpoint=parts.checkpoints.status(),
        metrics=parts.metrics.status(),
    )


def _rounded(value: float | None) -> float | None:
    return None if value is None or not math.isfinite(value) else float(f"{value:.6g}")


def roster_rows(parts: Components, core: CoreStatus) -> list[dict[str, Any]]:
    """List the members in order of admission. An open swarm has none."""

    def name(peer: PeerId) -> str:
        is_this_node = peer == parts.identity.peer
        return parts.info.name if is_this_node else member_name(core, peer)

    return [
        {
            "peer_id": peer_text(admission.member),
            "name": name(admission.member),
            "is_creator": admission.is_creator,
            "at": admission.at,
        }
        for admission in parts.access.roster.members.values()
    ]


def member_name(core: CoreStatus, peer: PeerId) -> str:
    """Return the name that a member has chosen, or else the end of its id."""
    names = {member.peer: member.name for member in reports_of(core)}
    return display_name(names.get(peer, ""), peer)


@cache
def installed_version(package: str = "p2pnode") -> str:
    """Return the version of a package, or an empty string if it runs from source."""
    try:
        return version(package)
    except PackageNotFoundError:
        return ""


def best_address(addresses: tuple[str, ...]) -> str | None:
    """Return the address to give to others: the first that is not a loopback address, if any."""
    return min(addresses, key=lambda address: address.startswith(LOOPBACK), default=None)
