"""Reports of a node: the report a program iterates over, and the status document.

Owns names and shapes, nothing live. To add a field to the status document,
add a line to `status_document` or `_running_status`; parts with several figures of their own
(`checkpoint`, `data_cap`, `metrics`, `discovery`, `nat`) return them from a method of theirs.
Metric sinks get `measurements`.

Fields about learning by a ledger (gradients, and bytes for each) are null where only models are
exchanged.
"""

from __future__ import annotations

import asyncio
import math
import os
import time
from collections.abc import AsyncIterator
from dataclasses import asdict, dataclass
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any

from p2pnode.config.addresses import CIRCUIT
from p2pnode.config.config import Config
from p2pnode.config.invitation import BANNED
from p2pnode.config.swarm_mode import SPARSE_AUTHORS_MAX
from p2pnode.network.addresses import LOOPBACK
from p2pnode.network.traffic import Traffic
from p2pnode.node.components import Components
from p2pnode.node.driver import CoreDriver
from p2pnode.node.ledger_jobs import describe_ignored
from p2pnode.node.privacy_log import (
    BUDGET_PENDING_NOTICE,
    BUDGET_SPENT_NOTICE,
    describe_privacy_spent,
)
from p2pnode.protocols.api.jobs import NOISE_UNIT, RATE_UNIT, Ignored, compact_history, count_steps
from p2pnode.protocols.core.status import CoreStatus, FetchStatus
from p2pnode.protocols.gossip.mode import GossipStatus
from p2pnode.protocols.ledger.status import LedgerStatus
from p2pnode.protocols.membership.roster_sync import SHUT_OUT
from p2pnode.protocols.presence.budgets import PrivacyBudgetStatus
from p2pnode.protocols.presence.mode import LINKS_MAX, Member, PresenceStatus
from p2pnode.protocols.wire.identity import PeerId, peer_text
from p2pnode.storage.directory import BUDGET_TRANSFER_FILE
from p2pnode.training.attached import CUSTOM_LOOP

READER_REPORTS_MAX = 16  # waiting for one reader; the oldest are dropped


@dataclass(frozen=True, slots=True)
class NodeReport:
    """State of a node after a test of its model. Losses in the task's unit, sizes in bytes.

    `age`: local updates the model has seen, about so many with sparse updates; `steps`: those of
    this node; `peers`: active ones. `test_metric`: the task's metric on the test data;
    `alone_metric`: that of a copy that never merges. `test_accuracy`, `alone_accuracy`: the same
    where the metric is an accuracy, from 0 to 1; else None. `ledger_entries`: gradients of all
    authors in the model, in learning by a ledger; else None.
    """

    age: int
    steps: int
    merges: int
    peers: int
    train_loss: float | None
    test_loss: float | None
    test_accuracy: float | None
    alone_accuracy: float | None
    samples_per_second: float | None
    bytes_sent: int
    bytes_received: int
    uptime_s: float
    ledger_entries: int | None = None
    test_metric: float | None = None
    alone_metric: float | None = None


class ReportStream:
    """Readers of reports. A slow reader delays nothing: it misses the oldest reports."""

    def __init__(self) -> None:
        self._queues: set[asyncio.Queue[NodeReport | None]] = set()

    def publish(self, report: NodeReport | None) -> None:
        """Send `report` to every reader; None ends them."""
        for queue in self._queues:
            if queue.full():
                queue.get_nowait()
            queue.put_nowait(report)

    async def listen(self) -> AsyncIterator[NodeReport]:
        """Yield reports from now on."""
        queue: asyncio.Queue[NodeReport | None] = asyncio.Queue(READER_REPORTS_MAX)
        self._queues.add(queue)
        try:
            while (report := await queue.get()) is not None:
                yield report
        finally:
            self._queues.discard(queue)


def report_of(parts: Components, uptime_s: float) -> NodeReport:
    """Return the report of this moment."""
    seen = parts.core.status(time.monotonic())
    total = parts.transport.total
    figures = parts.jobs.progress.metrics
    gossip = seen.of(GossipStatus) or GossipStatus()
    ledger = seen.of(LedgerStatus)
    entries = parts.jobs.ledger_jobs
    age = seen.age
    steps = seen.steps
    merges = gossip.merges
    # The work of others comes as entries, and the number of steps behind these is an estimate.
    if ledger is not None:
        age = entries.last_round.steps + ledger.updates
        steps = entries.last_round.steps
        merges = entries.merges
    accuracies = (
        (figures.test_metric, figures.alone_metric) if parts.ready.is_share else (None, None)
    )
    return NodeReport(
        age,
        steps,
        merges,
        seen.active_count,
        figures.train_loss,
        figures.test_loss,
        *accuracies,
        figures.samples_per_second,
        total.bytes_sent,
        total.bytes_received,
        round(uptime_s, 3),
        None if ledger is None else ledger.entries,
        figures.test_metric,
        figures.alone_metric,
    )


def measurements(parts: Components, report: NodeReport, errors: int) -> dict[str, float]:
    """Return the numbers for metric sinks: those of a report that are known, and counts of faults
    that need attention.
    """
    known = {name: value for name, value in asdict(report).items() if value is not None}
    gossip = parts.core.status(time.monotonic()).of(GossipStatus) or GossipStatus()
    return {
        **known,
        "merges_refused": gossip.merges_refused,
        "errors": errors,
        "trainer_restarts": parts.trainer.restarts,
    }


def figures_of(parts: Components, report: NodeReport) -> dict[str, Any]:
    """Return the figures for a row of the node's history (docs/watching.md). None: not known."""
    seen = parts.core.status(time.monotonic())
    name = parts.ready.metric
    gossip = seen.of(GossipStatus) or GossipStatus()
    ledger = seen.of(LedgerStatus)
    return {
        "age": _age(report),
        "steps": report.steps or (ledger.own_steps if ledger else 0),
        "train_loss": report.train_loss,
        "test_loss": report.test_loss,
        "metrics": {name: report.test_metric},
        "alone": {name: report.alone_metric},
        "merges": report.merges,
        "merges_refused": gossip.merges_refused,
        "bytes_sent": report.bytes_sent,
        "bytes_received": report.bytes_received,
        "peers": report.peers,
    }


def _age(report: NodeReport) -> int:
    """Return the local updates that the model has seen, or, where these aren't known, its
    entries.
    """
    return report.age or report.ledger_entries or 0


def status_document(
    config: Config,
    task: str,
    state: str,
    uptime_s: float,
    driver: CoreDriver,
    parts: Components | None,
) -> dict[str, Any]:
    """Return the document that `p2pnode status --json` prints.

    `parts`: None while the node isn't running. JSON types only.
    """
    peer_id = peer_text(parts.identity.peer) if parts else None
    document: dict[str, Any] = {
        "name": config.name or (peer_id or "")[-8:],
        "pid": os.getpid(),
        "peer_id": peer_id,
        "swarm": config.swarm,
        "task": task,
        "state": state,
        "data_dir": str(config.data_dir),
        "uptime_s": round(uptime_s, 3),
        "errors": driver.errors,
    }
    return (
        document
        if parts is None
        else document | _running_status(parts, driver, report_of(parts, uptime_s))
    )


def _running_status(parts: Components, driver: CoreDriver, report: NodeReport) -> dict[str, Any]:
    """Return the fields that only a running node has."""
    now = time.monotonic()
    seen = parts.core.status(now)
    figures = parts.jobs.progress.metrics
    gossip = seen.of(GossipStatus) or GossipStatus()
    access = parts.access
    part = gossip.participation
    is_banned = not seen.active_count and any(
        SHUT_OUT in why for why, _ in driver.refusals.values()
    )
    return {
        **asdict(report),
        "addresses": list(parts.transport.addresses),
        "join": best_address(parts.transport.addresses),
        "access": BANNED if is_banned else access.status,
        "allowed": [peer_text(peer) for peer in access.allowed],
        "banned": [
            {"peer_id": peer_text(one.member), "by": peer_text(one.by)}
            for one, *_ in access.roster.banned.values()
        ],
        "device": parts.ready.device,
        "parameters": parts.ready.parameters,
        "samples": figures.samples or parts.ready.samples,
        "identity_in_use_s": driver.identity_in_use_s(now),
        "refusals": [
            {"peer_id": peer_text(peer), "reason": why, "seconds_ago": round(now - at, 3)}
            for peer, (why, at) in reversed(driver.refusals.items())
        ],
        "peers_known": seen.passive_count,
        "members": _members(parts, seen, _age(report), now),
        "peer_list": _peer_list(parts, seen, now),
        "phase": gossip.phase.value,
        "participation": None if part is None else asdict(part),
        "paused": gossip.paused or bool((ledger := seen.of(LedgerStatus)) and ledger.paused),
        "sequence": seen.sequence,
        "merges_refused": gossip.merges_refused,
        "merged_with": [name_of(seen, peer) for peer in driver.merged_with],
        "ignored": _ignored(parts.jobs.ledger_jobs.last_round.ignored, seen),
        "harmful": [peer_text(peer) for peer in gossip.harmful],
        "bytes_written": _bytes_written(parts),
        "fetches": [_fetch_row(one) for one in seen.fetching],
        "bulk": seen.bulk,
        "active": parts.active_hours.status(),
        "data_cap": parts.data_cap.status(),
        "privacy": _privacy(
            seen.of(PrivacyBudgetStatus),
            parts.config.data_dir,
            is_loop=parts.config.task == CUSTOM_LOOP,
        ),
        "rates": {
            "upload": parts.config.rates.upload or None,
            "download": parts.config.rates.download or None,
        },
        "mode": parts.config.mode,
        "byzantine_max": parts.config.byzantine_max,
        **scalar_status(parts, seen.of(LedgerStatus)),
        "start_loss": figures.start_loss,
        "metric": parts.ready.metric,
        "tested_s": None if figures.tested_at is None else round(now - figures.tested_at, 3),
        "best_metric": best.value if (best := parts.jobs.best.score) else None,
        "local_metric": figures.local_metric,
        "faults": seen.faults,
        "trainer": {
            "state": parts.jobs.state,
            "restarts": parts.trainer.restarts,
            "pid": parts.trainer.pid,
        },
        "trouble": figures.trouble,
        "store": {
            "state": parts.disk.state,
            "model": parts.jobs.checkpoints.state,
            "blobs": driver.blobs_state,
            "history": parts.history.state,
            "best": parts.jobs.best.state,
        },
        "checkpoint": parts.checkpoints.status(),
        "metrics": parts.metrics.status(),
        "discovery": [*parts.discovery.status(now), _told_by_peers(seen.passive_count)],
        "nat": parts.transport.nat_status() or None,
    }


def _privacy(
    seen: PrivacyBudgetStatus | None, directory: Path, *, is_loop: bool
) -> dict[str, Any] | None:
    """Return the privacy budget, with all steps, so that people can check its epsilon.

    None if the node isn't private.
    """
    if seen is None or (spent := seen.spent) is None:
        return None
    state = "spent" if spent.is_over else "waiting" if seen.waits else "learning"
    unsent = (
        "; the figure includes steps of your loop beyond the limit, which weren't sent" * is_loop
    )
    is_handed_on = spent.is_over and (directory / BUDGET_TRANSFER_FILE).exists()
    over = (
        "`renew` has handed the rest of the budget on to a new node, so this one only receives"
        if is_handed_on
        else BUDGET_SPENT_NOTICE
    )
    return {
        "state": state,
        "is_handed_on": is_handed_on,
        "text": describe_privacy_spent(spent),
        "why": {"spent": over + unsent, "waiting": BUDGET_PENDING_NOTICE}.get(state),
        "steps": count_steps(spent.history),
        "steps_max": None if is_loop else spent.steps_max,
        **{name: getattr(spent, name) for name in ("epsilon", "epsilon_max", "delta")},
        "history": [
            {"rate": one.rate / RATE_UNIT, "noise": one.noise / NOISE_UNIT, "steps": one.steps}
            for one in compact_history(spent.history, math.inf)
        ],
    }


def _bytes_written(parts: Components) -> int | None:
    """Return the bytes that have reached a disk since the start; None where the kernel doesn't say
    (Linux: proc(5)).
    """
    written = 0
    try:
        for process in filter(None, ("self", parts.trainer.pid)):
            counts = dict(
                line.split(": ")
                for line in Path(f"/proc/{process}/io").read_text("ascii").splitlines()
            )
            written += int(counts["write_bytes"]) - int(counts["cancelled_write_bytes"])
    except OSError:
        return None
    return None if written < 0 else written


def installed_version(package: str = "p2pnode") -> str:
    """Return the version of a package; empty where it runs from its source."""
    try:
        return version(package)
    except PackageNotFoundError:
        return ""


def _members(parts: Components, seen: CoreStatus, age: int, now: float) -> list[dict[str, Any]]:
    """Return this node, and the other members that share their status, if this node shares its
    own.
    """
    told = seen.of(PresenceStatus)
    budgets = seen.of(PrivacyBudgetStatus)
    links = tuple(peer.peer for peer in seen.peers if peer.active)[:LINKS_MAX]
    value = parts.jobs.progress.metrics.test_metric
    this = Member(
        parts.identity.peer,
        parts.info.name,
        age,
        parts.ready.metric,
        value,
        installed_version(),
        links,
        now,
    )
    return [
        {
            "id": peer_text(one.peer),
            "name": one.name or peer_text(one.peer)[-8:],
            "age": one.age,
            "metric": one.metric,
            "value": None if one.value is None else float(f"{one.value:.6g}"),
            "version": one.version,
            "epsilon": budgets.epsilons.get(one.peer) if budgets else None,
            "seconds_ago": round(now - one.since, 1),
            "links": [peer_text(peer) for peer in one.links],
        }
        for one in (this, *(told.members if told else ()))
    ]


def roster_rows(parts: Components, seen: CoreStatus) -> list[dict[str, Any]]:
    """List the members in the order in which they came, with their inviters.

    Empty in an open swarm.
    """
    own = {parts.identity.peer: parts.info.name}
    return [
        {
            "peer_id": peer_text(one.member),
            "name": own.get(one.member) or name_of(seen, one.member),
            "invited_by": None if one.is_creator else peer_text(one.invite.by),
            "inviter": None
            if one.is_creator
            else own.get(one.invite.by) or name_of(seen, one.invite.by),
            "invitation": one.invite.id.hex(),
            "at": one.at,
        }
        for one in parts.access.roster.members.values()
    ]


def name_of(seen: CoreStatus, peer: PeerId) -> str:
    """Return the name that a member has given itself, else the end of its id."""
    told = seen.of(PresenceStatus)
    names = {one.peer: one.name for one in (told.members if told else ())}
    return names.get(peer) or peer_text(peer)[-8:]


def _ignored(ignored: Ignored | None, seen: CoreStatus) -> dict[str, Any] | None:
    """Return the members whose updates don't count here, and the reason as a sentence."""
    if ignored is None:
        return None
    members = [{"id": peer_text(peer), "name": name_of(seen, peer)} for peer in ignored.members]
    return {
        "members": members,
        "alone": ignored.is_isolated,
        "text": describe_ignored(ignored, lambda peer: name_of(seen, peer)),
    }


def _fetch_row(fetch: FetchStatus) -> dict[str, Any]:
    """Return the row of a model that is being fetched; `parked`: it waits for a peer that has the
    missing chunks.
    """
    return {
        **asdict(fetch),
        "digest": fetch.digest.hex(),
        "sources": [peer_text(peer) for peer in fetch.sources],
    }


def _told_by_peers(known: int) -> dict[str, Any]:
    """Return the core's own discovery source, contacts from other members, in the shape of the
    other sources.
    """
    success = 0.0 if known else None
    return {
        "source": "peers",
        "listens": True,
        "found": known,
        "error": None,
        "last_success_s": success,
        "next_try_s": None,
    }


def _peer_list(parts: Components, seen: CoreStatus, now: float) -> list[dict[str, Any]]:
    """Return a row for every link, active peers first.

    The core pings only silent links; the kernel knows other round trips.
    """
    rows = []
    traffic = parts.transport.traffic()
    round_trips = parts.transport.round_trips()
    ignored = parts.jobs.ledger_jobs.last_round.ignored
    for peer in sorted(seen.peers, key=lambda p: (not p.active, p.since)):
        moved = traffic.get(peer.peer, Traffic())
        exchanges = [
            one
            for one in (peer.last_fetched_s, peer.last_served_s, peer.last_merged_s)
            if one is not None
        ]
        rows.append(
            {
                "peer_id": peer_text(peer.peer),
                "address": peer.address,
                "via": "relayed" if CIRCUIT in peer.address else "direct",
                "addresses": list(peer.addresses),
                "active": peer.active,
                "ignored": ignored is not None and peer.peer in ignored.members,
                "since_s": round(now - peer.since, 3),
                "round_trip_s": round_trips.get(peer.peer, peer.round_trip_s),
                "offers": peer.offers,
                "merges": peer.merges,
                "last_fetched_s": peer.last_fetched_s,
                "last_served_s": peer.last_served_s,
                "last_merged_s": peer.last_merged_s,
                "distance": _rounded(peer.distance),
                "last_exchange_s": min(exchanges, default=None),
                "score": round(peer.score, 3),
                "bytes_sent": moved.bytes_sent,
                "bytes_received": moved.bytes_received,
            }
        )
    return rows


def _rounded(distance: float | None) -> float | None:
    return None if distance is None or not math.isfinite(distance) else float(f"{distance:.4g}")


def best_address(addresses: tuple[str, ...]) -> str | None:
    """Return the address to paste elsewhere: the first that isn't a loopback address, else the
    first.
    """
    return min(addresses, key=lambda address: address.startswith(LOOPBACK), default=None)


# Members that trust each other: a larger swarm had better been created with `byzantine_max`
# (guess).
FRIENDS_MAX = 5
HEADLINES = ("ledger_entries", "ledger_digest", "state_digest", "bytes_per_gradient")


def scalar_status(parts: Components, seen: LedgerStatus | None) -> dict[str, Any]:
    """Return the part of the status document about gradients. JSON types only."""
    if seen is None or parts.ledger_writer is None:
        return {"ledger": None, **dict.fromkeys(HEADLINES)}
    # All but the headers of TCP and IP: handshakes, encryption, multiplexing, probes, membership,
    # snapshots, models.
    moved = parts.transport.total.wire_bytes
    # Then each author could spoil the shared model.
    trusts_all = not (parts.config.mode_spec.uses_optimizer or parts.config.byzantine_max)
    return {
        "ledger_entries": seen.entries,
        "ledger_digest": seen.ledger,
        "state_digest": seen.state_digest or None,
        "bytes_per_gradient": moved / seen.link_entries if seen.link_entries else None,
        "ledger": {
            "authors": seen.authors,
            "own_steps": seen.own_steps,
            "unsaid": seen.unpublished,
            "pending": seen.pending,
            "waiting": seen.waiting,
            "held_back": seen.held_back or None,
            "missing": seen.missing,
            "held": seen.held,
            "cut": seen.compacted_entries,
            "epoch": seen.epoch,
            "forked": [peer_text(author) for author in seen.forked],
            "diverged": seen.diverged,
            "link_bytes": moved,
            "link_entries": seen.link_entries,
            "settled": seen.settled,
            "paused": seen.paused,
            "tested": parts.jobs.progress.metrics.tested,
            "believed": seen.authors if trusts_all and seen.authors > FRIENDS_MAX else 0,
            "outgrown": parts.config.mode_spec.uses_optimizer
            and not parts.config.byzantine_max
            and seen.authors > SPARSE_AUTHORS_MAX,
        },
    }
