"""Turn a running daemon's status into findings: its alerts, and the parts that work."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from p2pnode.monitoring.alerts import AlertCode, Severity
from p2pnode.monitoring.doctor.finding import Finding, fail, ok, unknown, warn
from p2pnode.monitoring.status import NodeStatus, TrainerState
from p2pnode.network.status import NatStatus, ReachabilityState, UpnpState
from p2pnode.notices import printable
from p2pnode.protocols.ledger.status import LedgerStatus

MAX_REFUSALS = 3  # Only the newest are shown.

# The check under which each alert is listed.
_CHECKS = {
    AlertCode.TRAINER_FAILING: "trainer",
    AlertCode.TRAINER_RESTARTED: "trainer",
    AlertCode.BAD_DATA: "data",
    AlertCode.PRIVACY_BUDGET_SPENT: "privacy",
    AlertCode.PRIVACY_BUDGET_UNCONFIRMED: "privacy",
    AlertCode.STORAGE_FAILING: "storage",
    AlertCode.SINK_FAILING: "metrics",
    AlertCode.INTERNAL_ERRORS: "errors",
    AlertCode.DATA_CAP_LOW: "data_cap",
    AlertCode.DATA_CAP_REACHED: "data_cap",
    AlertCode.OUTSIDE_ACTIVE_HOURS: "active",
    AlertCode.MEMBERS_IGNORED: "members",
    AlertCode.NODE_ISOLATED: "members",
    AlertCode.SHARED_MODEL_WORSE: "members",
    AlertCode.IGNORED_BY_MEMBERS: "members",
    AlertCode.MEMBERS_ISOLATED: "members",
    AlertCode.MEMBER_ABSENT: "members",
    AlertCode.MODEL_DIFFERS: "members",
    AlertCode.HARMFUL_PEER: "members",
    AlertCode.PEER_FAULTS: "faults",
    AlertCode.PUBLISHING_HELD_BACK: "ledger",
    AlertCode.SLOW_ROUNDS: "ledger",
    AlertCode.FALLING_BEHIND: "ledger",
    AlertCode.MODEL_KEPT: "ledger",
    AlertCode.RUN_ROLLED_BACK: "ledger",
    AlertCode.LEDGER_CONFLICT: "ledger",
    AlertCode.CHECKPOINT_ON_PROBATION: "ledger",
    AlertCode.CHECKPOINT_SOURCE_DISTRUSTED: "ledger",
    AlertCode.STATE_DIVERGED: "ledger",
    AlertCode.LOG_FORKED: "ledger",
    AlertCode.SWARM_OUTGROWN: "swarm",
    AlertCode.DUPLICATE_IDENTITY: "identity",
    AlertCode.NOT_ADMITTED: "peers",
    AlertCode.NO_PEERS: "peers",
    AlertCode.RUN_SPLIT: "peers",
    AlertCode.LINK_REFUSED: "peers",
    AlertCode.DISCOVERY_FAILING: "discovery",
    AlertCode.UNREACHABLE: "nat",
    AlertCode.SYMMETRIC_NAT: "nat",
    AlertCode.HOLE_PUNCH_FAILED: "nat",
    AlertCode.PUBLIC_NETWORK_FAILING: "discovery",
    AlertCode.UPNP_FAILED: "upnp",
    AlertCode.RELAY_FAILING: "relay",
}


def check_running(status: NodeStatus) -> Iterator[Finding]:
    """Yield a finding for each alert of the daemon, then for each part that has none."""
    if status.peer_id is None:  # It is still starting.
        if status.joining is not None and status.joining.error:
            yield unknown("peers", f"the node is {printable(status.joining.error)}")
        return
    seen: Counter[AlertCode] = Counter()
    for alert in status.alerts:
        seen[alert.code] += 1
        if alert.code is AlertCode.LINK_REFUSED and seen[alert.code] > MAX_REFUSALS:
            continue
        report = fail if alert.severity is Severity.ERROR else warn
        check = _CHECKS[alert.code]
        yield report(check, alert.code, alert.message, alert.remedy, about=alert.subject or "")

    if status.trainer.state is TrainerState.WORKING and not status.trainer.restarts:
        yield ok("trainer", "the training process is working")
    elif status.trainer.state in (TrainerState.IDLE, TrainerState.NO_SAMPLES):
        yield ok("trainer", "the training process is waiting for new samples")
    elif status.trainer.state is TrainerState.EVALUATING:
        yield ok("trainer", "the training process only evaluates")
    if status.peers:
        yield ok("peers", f"active peers: {status.peers}")
    elif not seen.keys() & {AlertCode.NO_PEERS, AlertCode.NOT_ADMITTED, AlertCode.RUN_SPLIT}:
        text = f"no peer is connected yet, {status.uptime_s:.0f} s after the start"
        yield unknown("peers", text, "check again in a minute")
    for source in status.discovery:
        if not source.error and source.last_success_s is not None:
            text = f"discovery by {source.source} works, {source.found} found last time"
            yield ok("discovery", text, about=source.source)
    yield from _check_nat(status.nat or NatStatus())
    if status.ledger is not None and not any(_CHECKS[code] == "ledger" for code in seen):
        yield _check_ledger(status.ledger)


def _check_ledger(ledger: LedgerStatus) -> Finding:
    if ledger.conflicts:
        text = f"peers with another shared model: {len(ledger.conflicts)}"
        return unknown(
            "ledger", text, "check again in a minute, when one side should have adopted the other's"
        )
    return ok("ledger", f"participants: {ledger.participants}, missing entries: {ledger.missing}")


def _check_nat(nat: NatStatus) -> Iterator[Finding]:
    if nat.reachability is ReachabilityState.PUBLIC:
        yield ok("nat", "peers can dial this node: a relay has tried it")
    elif nat.reachability is ReachabilityState.UNKNOWN:
        text = "no relay has tested whether peers can dial this node"
        yield unknown(
            "nat", text, "if members are in other networks, name a relay in the `via` setting"
        )
    elif nat.relays:
        text = f"this node is behind a router or firewall; {len(nat.relays)} relay(s) serve it"
        yield ok("nat", text)

    if nat.upnp is None:
        return
    if nat.upnp.state is UpnpState.MAPPED:
        yield ok("upnp", f"the router maps {nat.upnp.address} to this node (UPnP)")
    elif nat.upnp.state is UpnpState.ASKING:
        text = "the daemon is asking the router for a port mapping (UPnP)"
        yield unknown("upnp", text, "check again in a minute")
