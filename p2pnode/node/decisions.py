"""Check and pass on the decisions that only a person can make about a running node.

The methods of `Node` with the same names document them.
"""

import time

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.node.components import Components
from p2pnode.node.driver import CoreDriver
from p2pnode.node.join_attempts import JoinAttempts
from p2pnode.notices import printable
from p2pnode.protocols.api.events import AcceptChange, EndRun, Proceed
from p2pnode.protocols.api.model_state import Pace
from p2pnode.protocols.rounds.status import LedgerStatus
from p2pnode.protocols.wire.identity import peer_text
from p2pnode.protocols.wire.messages import RunKind
from p2pnode.status.progress import collect_progress


def proceed_while_joining(attempts: JoinAttempts) -> bool:
    """End a wait for the choice of a run, and return True if there was one."""
    if attempts.proceed is not None:
        attempts.proceed()
        return True
    if attempts.waiting is not None:
        raise ConfigError(
            "no run has begun, because this member is still alone",
            "to train alone, start it again with min_members=1",
            code=ErrorCode.INVALID_REQUEST,
        )
    return False


def proceed(parts: Components, driver: CoreDriver) -> list[str]:
    """Go on without the awaited members, and return their names."""
    progress = collect_progress(parts.core.status(time.monotonic()), peer_text(parts.identity.peer))
    names = [printable(member.name) for member in progress.members if member.wait]
    if not names and progress.present >= progress.quorum:
        raise ConfigError(
            "this member is not waiting for anybody",
            "`p2pnode status` shows when it does",
            code=ErrorCode.INVALID_REQUEST,
        )
    driver.post_event(Proceed())
    parts.jobs.checkpoints.request()
    return names


def accept_change(parts: Components, driver: CoreDriver) -> bool:
    """Accept longer steps and a worse shared model. Return True if either was being refused."""
    if parts.config.mode != "sparse":
        raise ConfigError(
            f"there is nothing to accept in {parts.config.mode} mode, which drops no rounds",
            code=ErrorCode.INVALID_REQUEST,
        )
    if parts.jobs.progress.is_paused:
        raise ConfigError(
            "a paused node can't accept a change",
            "resume it first",
            code=ErrorCode.INVALID_REQUEST,
        )
    ledger = driver.snapshot().of(LedgerStatus) or LedgerStatus()
    driver.post_event(AcceptChange())
    if parts.bursts is not None:
        parts.bursts.start_burst()
    keeps_model = ledger.keeps_model or (ledger.refit is not None and ledger.refit.serves_earlier)
    return keeps_model or parts.jobs.ledger_jobs.strides.consecutive_drops > 0


def end_run(parts: Components, driver: CoreDriver, pace: Pace, *, force: bool) -> None:
    """End an open-ended run for all members, as `Node.finish` does."""
    if pace.kind is RunKind.PLANNED:
        raise ConfigError(
            "this run is planned, so it ends with its members' plans",
            "to stop one node, run `p2pnode stop`",
            code=ErrorCode.INVALID_REQUEST,
        )
    if parts.access.roster.creator is None:
        raise ConfigError(
            "an open swarm has no creator who could end its run",
            "run `p2pnode stop` on each node",
            code=ErrorCode.CREATOR_ONLY,
        )
    if parts.access.roster.creator != parts.identity.peer:
        raise ConfigError(
            "only the swarm's creator can end a run for all members",
            "run this on the node that has created the swarm, which `p2pnode peers` lists first",
            code=ErrorCode.CREATOR_ONLY,
        )
    if not pace.has_end:
        _check_can_finish(parts, driver, force=force)
    driver.post_event(EndRun())


def _check_can_finish(parts: Components, driver: CoreDriver, *, force: bool) -> None:
    """The creator's ledger becomes final, however much the others have learned without it."""
    if parts.active_hours.suspended:
        raise ConfigError(
            "this node is outside its active hours, so no member would get the run's end",
            "repeat this during those hours",
            code=ErrorCode.NOT_CONNECTED,
        )
    ledger = driver.snapshot().of(LedgerStatus)
    if force or ledger is None or len(parts.access.roster.members) < 2:
        return
    if not (driver.snapshot().active_count and ledger.caught_up):
        raise ConfigError(
            "this node may lack the other members' latest updates, which they would discard",
            "repeat this once it is connected to a member, and has caught up",
            "to end the run with this node's model anyway, add --force (force=True in Python)",
            code=ErrorCode.NOT_CONNECTED,
        )
