"""Format a `NodeStatus` as text for `p2pnode status`, `doctor` and `peers`."""

import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from p2pnode.cli.render import UNKNOWN, count, counted, duration, number, percent, plain, size
from p2pnode.config.config import command
from p2pnode.monitoring.metric_text import describe_metrics
from p2pnode.notices import printable
from p2pnode.protocols.aggregation.status import AggregationStatus
from p2pnode.protocols.api.jobs import Drift
from p2pnode.protocols.core.status import DownloadStatus, LinkStatus
from p2pnode.protocols.rounds.planned.status import Contribution
from p2pnode.protocols.rounds.status import LedgerStatus
from p2pnode.protocols.wire.quoting import list_names
from p2pnode.status.alerts import Alert, AlertCode, Severity
from p2pnode.status.evaluation import MemberEvaluation, SwarmEvaluation
from p2pnode.status.network import AccessState, NatStatus, Reach, ReachabilityState
from p2pnode.status.node import (
    SHORT_ID_LENGTH,
    MemberStatus,
    NodeState,
    NodeStatus,
    describe_visitors,
)
from p2pnode.status.refit import describe_refit
from p2pnode.status.training import TrainingState, derive_member_state, derive_training

if TYPE_CHECKING:
    from p2pnode.storage.runs import Run

LABEL_WIDTH_MIN = 8
MAX_MEMBERS_NAMED = 6
MAX_ALERTS_PER_CODE = 3
MAX_EVALUATIONS_SHOWN = 8
METRIC_NAMES = {
    "loss": "loss",
    "accuracy": "accuracy",
    "f1": "F1",
    "auc": "AUC",
    "rmse": "RMSE",
    "mae": "MAE",
}
DIGEST_DIGITS = 16
MEMBER_COLUMNS = ("member", "progress", "training loss", "stride", "shared model", "reported")
RUN_COLUMNS = ("run", "state", "trained", "directory", "steps", "saved")
PEER_COLUMNS = (
    "peer",
    "via",
    "for",
    "round trip",
    "score",
    "sent",
    "received",
    "address",
)

_SEVERITY_LABELS = {Severity.ERROR: "ERROR", Severity.WARNING: "WARNING", Severity.INFO: "note"}
_REACHABILITY = {
    ReachabilityState.PUBLIC: "public: others can dial this node",
    ReachabilityState.PRIVATE: "private: behind a router or firewall",
    ReachabilityState.UNKNOWN: "unknown: no relay has tried to dial this node",
}
_ADDRESS_REACH = {
    Reach.MACHINE: "these addresses work only on this machine",
    Reach.LOCAL: "these addresses work only in the local network or VPN",
    Reach.VPN: "these addresses work only in the VPN or local network",
    Reach.PUBLIC_NETWORK: "other networks need `public_network` to reach these addresses",
    Reach.INTERNET: "these addresses work from the internet, unless a firewall blocks them",
}

Row = tuple[str, str]  # A label and its text.


def status_lines(status: NodeStatus, directory: Path, *, verbose: bool = False) -> list[str]:
    """Return the status screen.

    Its first lines answer whether the node learns, how good its model is, with whom it learns, and
    whether anything is wrong.

    Args:
        status: The status to show.
        directory: The data directory, for the commands that the screen suggests.
        verbose: Also show the ledger, the components and the links.
    """
    if status.state is NodeState.STARTING:
        return list(_starting_lines(status))
    problems = [alert for alert in status.alerts if alert.severity is not Severity.INFO]
    notes = [alert for alert in status.alerts if alert.severity is Severity.INFO]
    answers = [
        ("training", _format_training(status)),
        ("model", _format_model(status)),
        ("members", _format_members(status)),
        *([("progress", _format_progress(status.progress))] if status.progress else []),
        *_problem_rows(problems, is_loop=status.is_custom_loop),
    ]
    context = [*_identity_rows(status, directory), *_training_rows(status), *_traffic_rows(status)]
    context += _alert_rows(notes)
    blocks = [_aligned(answers), _aligned(context), evaluation_lines(status.evaluation)]
    if verbose:
        blocks.append(_aligned([*_exchange_rows(status), *_component_rows(status)]))
        if status.peer_list:
            blocks.append(plain(PEER_COLUMNS, map(_peer_cells, status.peer_list)))
    return "\n\n".join("\n".join(block) for block in blocks if block).splitlines()


def doctor_lines(status: NodeStatus) -> list[str]:
    """Return from where a node can be reached, why its dials have failed, and its alerts."""
    from p2pnode.status.reach import widest_reach  # `status` needs none of its imports.

    rows = [("node", f"process {status.pid}, {status.state} for {duration(status.uptime_s)}")]
    if status.state is not NodeState.STARTING:
        rows.append(("members", _format_members(status)))
    elif status.joining is not None and status.joining.error:
        rows.append(("now", printable(status.joining.error)))
    if status.addresses:
        rows += [("address", address) for address in status.addresses]
        rows.append(("reach", _ADDRESS_REACH[widest_reach(status.addresses)]))
    if status.nat is not None:
        rows.append(("NAT", _format_nat(status.nat)))
    for dial in status.failed_dials:
        failure = f"{dial.address} failed {_ago(dial.seconds_ago)}: {dial.reason}"
        rows.append(("dial", printable(failure)))
    if status.alerts:
        rows += _alert_rows(status.alerts)
    else:
        rows.append(("alerts", "none"))
    return _aligned(rows)


def _aligned(rows: Sequence[Row]) -> list[str]:
    width = max(LABEL_WIDTH_MIN, *(len(label) for label, _ in rows))
    indent = "\n" + " " * width  # Hints have two spaces of their own.
    return [f"{label.ljust(width)}  " + text.replace("\n", indent) for label, text in rows]


def _format_training(status: NodeStatus) -> str:
    text = f"{derive_training(status)}; {counted(status.steps, 'step')} of its own"
    if status.mode:
        text += f" in {status.mode} mode"
    if status.train_loss is not None:
        text += f", training loss {number(status.train_loss)}"
    return text


def _format_model(status: NodeStatus) -> str:
    parts = []
    if status.test_metric is not None:
        format_value = number if status.test_accuracy is None else percent
        metric = f"{status.metric or 'metric'} {format_value(status.test_metric)}"
        if status.alone_metric is not None:
            metric += f" (alone {format_value(status.alone_metric)})"
        parts.append(metric)
    if status.test_loss is not None:
        loss = f"loss {number(status.test_loss)}"
        if not status.is_custom_loop and status.start_loss not in (None, status.test_loss):
            loss += f" (at this start: {number(status.start_loss)})"
        parts.append(loss)
    if not parts:
        return describe_metrics(status.reported_metrics) or _explain_missing_score(status)
    if status.is_custom_loop:  # The node does not know when the loop has evaluated.
        parts.append("as last reported by the program")
    elif status.evaluated_s is not None:
        parts.append(f"evaluated {_ago(status.evaluated_s)}")
    return ", ".join(parts)


def _explain_missing_score(status: NodeStatus) -> str:
    if status.is_custom_loop:
        return "no score reported; a script can add one to the dict of swarm.shared()"
    if status.evaluated_s is None:
        return "not evaluated yet"
    return "no test data, or no finite score"


def _format_members(status: NodeStatus) -> str:
    named: list[Contribution | MemberStatus] = [*status.progress, *status.members]
    names = {member.id: printable(member.name) for member in named}
    peers = [link.peer_id for link in status.peer_list if link.active]
    connected = [names.get(peer, peer[-SHORT_ID_LENGTH:]) for peer in peers]
    text = f"connected to {', '.join(connected[:MAX_MEMBERS_NAMED])}" if peers else "none connected"
    if len(peers) > MAX_MEMBERS_NAMED:
        text += f" and {len(peers) - MAX_MEMBERS_NAMED} more"
    if absent := [member.name for member in status.members if member.is_absent]:
        text += f"; absent: {list_names(absent)}"
    if status.ledger and status.ledger.aggregation and status.ledger.aggregation.members:
        contributors = counted(status.ledger.aggregation.contributors, "member")
        return f"{text}; the updates of {contributors} arrive as one sum"
    if status.contributors:
        return f"{text}; updates received from {counted(len(status.contributors), 'member')}"
    return f"{text}; no update received since this start"


def _format_progress(members: Sequence[Contribution]) -> str:
    """Name the members that are furthest behind, if there are too many to name all."""
    ordered = sorted(members, key=lambda member: member.taken_steps / member.plan)
    slowest = ordered[:MAX_MEMBERS_NAMED]
    text = ", ".join(
        f"{printable(member.name)} {_format_position(member)}"
        for member in members
        if member in slowest
    )
    omitted = len(members) - len(slowest)
    return f"{text}, and {omitted} further ahead" if omitted else text


def _format_position(member: Contribution) -> str:
    return f"{100 * member.taken_steps // member.plan} % of {counted(member.plan, 'step')}"


def _starting_lines(status: NodeStatus) -> Iterator[str]:
    """The status of such a node has neither its keys nor its model."""
    yield f"node  process {status.pid}, starting for {duration(status.uptime_s)}"
    yield f"task  {status.task}"
    if status.run:
        yield f"run   {status.run}"
    if status.fetches:
        download = status.fetches[0]
        fraction = percent(download.chunks / download.chunks_total)
        yield f"now   downloading the run's weights: {fraction} of {size(download.size)}"
    elif status.joining is not None and status.joining.error:
        yield f"now   {printable(status.joining.error)}"


def run_rows(runs: Iterable[Run]) -> list[tuple[str, ...]]:
    """Return the cells of `RUN_COLUMNS` for each run."""
    from p2pnode.storage.checkpoints import list_checkpoints  # Too slow for `--help`.

    rows: list[tuple[str, ...]] = []
    for run in runs:
        unfinished = "abandoned" if run.is_archived else "resumable"
        state = "finished" if run.is_finished else unfinished
        company = "together" if run.state == "shared" else "alone"
        steps = UNKNOWN
        saved_at = UNKNOWN
        if checkpoints := list_checkpoints(run.directory):
            steps = f"{checkpoints[0].steps:,}"
            saved_at = time.strftime("%Y-%m-%d %H:%M", time.localtime(checkpoints[0].created))
        rows.append((printable(run.label), state, company, run.directory.name, steps, saved_at))
    return rows


def evaluation_lines(evaluation: SwarmEvaluation) -> list[str]:
    """Return a table of metrics per member and over all their data, if a peer reported any."""
    members = evaluation.members
    if all(member.is_local for member in members):
        return []
    pooled = evaluation.pooled
    known = {*(pooled.metrics if pooled else ())}.union(*(member.metrics for member in members))
    names = [name for name in METRIC_NAMES if name in known]

    def figures(samples: int, metrics: Mapping[str, float]) -> list[str]:
        values = ((percent if name == "accuracy" else number)(metrics.get(name)) for name in names)
        return [count(samples), *values]

    rows = [
        [
            member.name,
            *figures(member.count, member.metrics),
            duration(member.age_s),
            _evaluation_note(member),
        ]
        for member in members[:MAX_EVALUATIONS_SHOWN]
    ]
    if pooled is not None:
        rows.append(["pooled", *figures(pooled.count, pooled.metrics), "", ""])
    lines = plain(["evaluation", "samples", *map(METRIC_NAMES.__getitem__, names), "age", ""], rows)
    lines.append(f"  {'pooled: ' if pooled else ''}{evaluation.caveat}")
    if len(members) > MAX_EVALUATIONS_SHOWN:
        lines.append(f"  --json lists all {len(members)} members")
    return lines


def _evaluation_note(member: MemberEvaluation) -> str:
    if member.is_absent:
        return "absent" if member.is_pooled else "absent; not pooled"
    if not member.is_pooled:
        return "not pooled"
    return "evaluates only" if member.evaluates_only else ""


def _identity_rows(status: NodeStatus, directory: Path) -> Iterator[Row]:
    yield "node", f"{status.name}, process {status.pid or UNKNOWN}, up {duration(status.uptime_s)}"
    device = f", on {status.device}" if status.device else ""
    task = f"task {status.task}"
    if status.is_custom_loop:
        task = "driven by `p2pnode train` or a script"
    yield "swarm", f"{status.swarm}, run {status.run or UNKNOWN}, {task}{device}"
    if status.visitors:
        yield "other runs", describe_visitors(status.visitors)
    yield "access", f"{status.access or UNKNOWN}: {_explain_access(status.access, directory)}"
    yield "address", status.join or UNKNOWN


def _explain_access(access: AccessState | None, directory: Path) -> str:
    match access:
        case AccessState.OPEN:
            return "ANY NODE may join"
        case AccessState.BANNED:
            return "to return, join from a new data directory with a new invitation"
        case AccessState.JOINING:
            return "no member has accepted this node's invitation yet"
        case AccessState.WAITING:
            return "this node needs an invitation"
    return f"invite others with {command('invite', directory)}"


def _format_nat(nat: NatStatus) -> str:
    parts = [_REACHABILITY[nat.reachability]]
    if nat.seen_as:
        parts.append(f"seen as {', '.join(nat.seen_as[:2])}")
    if nat.upnp is not None and nat.upnp.address:
        parts.append(f"mapped by the router at {nat.upnp.address}")
    if nat.relays:
        parts.append(f"reached by {counted(len(nat.relays), 'relay')}")
    if nat.public_network is not None:
        state = "announced" if nat.public_network.announced else "not announced yet"
        parts.append(f"{state} in the public network")
    if nat.hole_punch_failed:
        parts.append(f"hole punching to {counted(len(nat.hole_punch_failed), 'peer')} failed")
    return ", ".join(parts)


def _training_rows(status: NodeStatus) -> Iterator[Row]:
    is_evaluated = status.test_metric is not None or status.test_loss is not None
    if status.reported_metrics and is_evaluated:  # Otherwise they describe the model above.
        yield "reported", describe_metrics(status.reported_metrics)
    if status.ledger is not None and status.ledger.aggregation is not None:
        yield "aggregator", _format_aggregation(status, status.ledger.aggregation)
    if privacy := status.privacy:
        text = privacy.text
        if privacy.steps_max:
            text += f"; {count(privacy.steps)} of {count(privacy.steps_max)} steps"
        yield "privacy", text
    if rounds := status.strides.dropped_rounds:
        steps = counted(status.strides.dropped_steps, "step")
        cause = "moved the weights far too much"
        if status.labels.compared:
            cause += ", or whose labels were outvoted"
        yield "dropped", f"{counted(rounds, 'round')} ({steps}) that {cause}"
    if status.labels.sees_labels is False:
        yield "labels", "not compared, because this node's gradients show no class labels"
    elif status.labels.compared:
        result = "they differ" if status.labels.conflicts else "no difference found"
        yield "labels", f"compared among {status.labels.compared} members; {result}"
    if status.drift is Drift.CORRECTED:
        yield "drift", "members' data differ; being corrected"
    elif status.drift is Drift.AWAITS_FREEZE:
        yield "drift", "members' data differ; will be corrected once BatchNorm is frozen"
    elif status.drift is not Drift.NONE:
        yield "drift", "members' data differ; not corrected"
    if status.refit is not None and (text := describe_refit(status.refit)):
        yield "last layer", text


def _exchange_rows(status: NodeStatus) -> Iterator[Row]:
    if status.samples_per_second is not None:
        yield "speed", f"{number(status.samples_per_second, digits=0)} samples per second"
    if status.scores.local_metric is not None:
        yield "local model", score(status.metric, status.scores.local_metric)
    if status.mode == "scalars" and (views := _format_views(status)):
        yield "views", views
    if status.ledger is not None:
        yield from _ledger_rows(status, status.ledger)
    else:
        yield "age", f"{count(status.age)} steps of all nodes"
        yield "merges", f"{count(status.merges)}, {count(status.merges_refused)} refused"
    if part := status.participation:
        yield "rounds", f"trained for {count(part.trained)}, aggregated {count(part.aggregated)}"


def _format_views(status: NodeStatus) -> str:
    """A member's view holds its own latest gradients, but not yet those of its peers."""
    scored = [each for each in status.members if each.test_loss is not None and not each.is_absent]
    if len(scored) < 2 or status.ledger is None:
        return ""
    worst = max(scored, key=lambda member: member.test_loss or 0.0)
    agreed = "the agreed model is known once all members rest"
    if status.ledger.settled and status.evaluated:
        figure = score(status.metric, status.test_metric)
        if status.test_metric is None:
            figure = f"loss {_format_figure(status.test_loss)}"
        agreed = f"the agreed model has {figure} here"
    return f"the worst is {worst.name}'s, with {_format_shared_score(worst)}; {agreed}"


def _format_aggregation(status: NodeStatus, aggregation: AggregationStatus) -> str:
    if not aggregation.aggregator:
        return "none now; the first member that trains takes the role"
    names = {member.id: printable(member.name) for member in status.members}
    name = names.get(aggregation.aggregator, aggregation.aggregator[-SHORT_ID_LENGTH:])
    if aggregation.aggregator == status.peer_id:
        name = "this node"
    if not aggregation.members:
        return f"{name}, which is counting the members"
    return (
        f"{name}, for {count(aggregation.contributors)} contributing of "
        f"{counted(aggregation.members, 'member')}; a round takes {aggregation.round_s:,.1f} s"
    )


def _ledger_rows(status: NodeStatus, ledger: LedgerStatus) -> Iterator[Row]:
    parts = [
        f"{count(status.ledger_entries)} from {counted(ledger.authors, 'node')} "
        f"({count(ledger.participants)} active)",
        f"{count(ledger.own_steps)} from this node",
    ]
    if ledger.unpublished:
        parts.append(f"{count(ledger.unpublished)} of them not published yet")
    if ledger.compacted_entries:
        parts.append(f"{count(ledger.compacted_entries)} compacted")
    counts = ", ".join(parts)
    if status.bytes_per_gradient is not None:
        counts += f"; {number(status.bytes_per_gradient, digits=2)} bytes received for each"
    yield "entries" if status.mode == "sparse" else "gradients", counts
    if ledger.interval_s >= 1:
        yield "interval", f"{ledger.interval_s:,.0f} s between updates, for the slowest link or cap"

    state_digest = (status.state_digest or UNKNOWN)[:DIGEST_DIGITS]
    ledger_digest = (status.ledger_digest or UNKNOWN)[:DIGEST_DIGITS]
    digests = f"state {state_digest}, ledger {ledger_digest}"
    if ledger.adoptions:
        digests += f", {counted(ledger.adoptions, 'checkpoint')} adopted"
    if ledger.conflicts:
        digests += f", in conflict with {counted(len(ledger.conflicts), 'peer')}"
    elif ledger.missing:
        digests += f", {count(ledger.missing)} missing"
    elif ledger.settled and status.peers:
        digests += ", in sync with its peers"
    yield "digests", digests


def _traffic_rows(status: NodeStatus) -> Iterator[Row]:
    traffic = f"{size(status.bytes_sent)} sent, {size(status.bytes_received)} received"
    if cap := status.data_cap:
        traffic += f"; data cap {size(cap.used)} of {size(cap.limit)} today"
    yield "traffic", traffic
    rates = {"upload": status.rates.upload, "download": status.rates.download}
    if limits := [f"{direction} {size(rate)}/s" for direction, rate in rates.items() if rate]:
        yield "rate limit", ", ".join(limits)
    if active := status.active:
        yield (
            "active",
            f"{active.hours}; {'idle' if active.idle else 'active'} until {active.until}",
        )
    if status.fetches:
        yield "fetching", _format_downloads(status.fetches)


def _format_downloads(downloads: Sequence[DownloadStatus]) -> str:
    done = sum(download.chunks for download in downloads)
    total = sum(download.chunks_total for download in downloads)
    sources = {peer for download in downloads for peer in download.sources}
    text = (
        f"{counted(len(downloads), 'model')}, {done} of {total} chunks, "
        f"from {counted(len(sources), 'peer')}"
    )
    if parked := sum(download.parked for download in downloads):
        text += f", {parked} waiting for a peer that has the rest"
    return text


def _component_rows(status: NodeStatus) -> Iterator[Row]:
    """Failures of components are in the alerts."""
    if status.nat is not None:
        yield "reach", _format_nat(status.nat)
    yield "peers", f"{count(status.peers)} active, {count(status.peers_known)} more known"
    for source in status.discovery:
        result = "no result yet" if source.found is None else f"found {source.found}"
        yield "discovery", f"{source.source}: {result}"
    last = status.checkpoint
    if last.number:
        yield "checkpoint", f"number {last.number}, {duration(last.age_s)} old, {size(last.bytes)}"


def _problem_rows(problems: Sequence[Alert], *, is_loop: bool) -> Iterator[Row]:
    if problems:
        yield from _alert_rows(problems)
    else:
        yield "problems", "none in the node; the program prints its own" if is_loop else "none"


def _alert_rows(alerts: Sequence[Alert]) -> Iterator[Row]:
    seen: Counter[AlertCode] = Counter()
    for alert in alerts:
        seen[alert.code] += 1
        if seen[alert.code] <= MAX_ALERTS_PER_CODE:
            yield _SEVERITY_LABELS[alert.severity], str(alert)
    for code, total in seen.items():
        if total > MAX_ALERTS_PER_CODE:
            yield "note", f"and {total - MAX_ALERTS_PER_CODE} more; --json lists all [{code}]"


def _peer_cells(link: LinkStatus) -> tuple[str, ...]:
    return (
        f"…{link.peer_id[-SHORT_ID_LENGTH:]}",
        link.via,
        duration(link.since_s),
        _milliseconds(link.round_trip_s),
        number(link.score, digits=1),
        size(link.bytes_sent),
        size(link.bytes_received),
        _short_address(link),
    )


def peer_lines(link: LinkStatus) -> list[str]:
    """Describe one peer in 80 columns. The first line holds only its id, for easy copying."""
    return [link.peer_id, f"  {link.via} at {_short_address(link)} for {duration(link.since_s)}"]


def member_rows(status: NodeStatus) -> list[tuple[str, ...]]:
    """Return the cells of `MEMBER_COLUMNS` for each member. The first member is this node."""
    positions = {member.id: _format_position(member) for member in status.progress}
    rows: list[tuple[str, ...]] = []
    for index, member in enumerate(status.members):
        age = f"{counted(member.age, 'step')} of all nodes" if member.age else UNKNOWN
        rows.append(
            (
                member.name,
                positions.get(member.id, UNKNOWN) if positions else age,
                _format_figure(member.train_loss),
                _format_stride(member),
                _format_shared_score(member),
                "this node" if index == 0 else _format_report_age(member),
            )
        )
    return rows


def _format_report_age(member: MemberStatus) -> str:
    state = derive_member_state(member)
    return _ago(member.seconds_ago) + ("" if state is TrainingState.ONLINE else f"; {state}")


def _format_stride(member: MemberStatus) -> str:
    text = _format_figure(member.stride)
    return f"{text} ({count(member.dropped_rounds)} dropped)" if member.dropped_rounds else text


def _format_shared_score(member: MemberStatus) -> str:
    if member.value is None and member.test_loss is not None:
        return f"loss {_format_figure(member.test_loss)}"
    return score(member.metric, member.value)


def _format_figure(value: float | None) -> str:
    return UNKNOWN if value is None else f"{value:.3g}"


def score(metric: str | None, value: float | None) -> str:
    """Format a metric: `accuracy 93.4 %`, `perplexity 12.345`."""
    if value is None:
        return UNKNOWN
    is_accuracy = metric is not None and "accuracy" in metric and 0 <= value <= 1
    return f"{metric} {percent(value) if is_accuracy else number(value)}"


def _short_address(link: LinkStatus) -> str:
    return link.address.partition("/p2p/")[0] or UNKNOWN


def _milliseconds(seconds: float | None) -> str:
    return UNKNOWN if seconds is None else f"{1000 * seconds:.0f} ms"


def _ago(seconds: float | None) -> str:
    return UNKNOWN if seconds is None else f"{duration(seconds)} ago"
