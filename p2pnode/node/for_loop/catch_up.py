"""Wait for a training loop's partners, and bring its model up to date before its first step.

Steps from old weights would repeat what the run has learned meanwhile, and the sum of both would
overshoot. So only a member that starts or resumes a run may begin without a peer.
"""

import asyncio
import time

from p2pnode.config.config import Config, command
from p2pnode.errors import ConfigError, ErrorCode, with_hints
from p2pnode.node.driver import CoreDriver
from p2pnode.node.startup.patience import (
    CONNECT_S_MAX,
    CONNECT_S_MIN,
    POLL_INTERVAL_S,
    Patience,
    count_chunks,
    describe_download,
    describe_missing,
)
from p2pnode.node.startup.run_entry import RunEntry
from p2pnode.protocols.api.events import Activity, ActivityChanged
from p2pnode.protocols.core.status import CoreStatus
from p2pnode.protocols.membership.run_choice import is_on_the_way
from p2pnode.protocols.rounds.status import LedgerStatus
from p2pnode.protocols.wire.messages import RunKind
from p2pnode.status.progress import collect_progress

ADOPTIONS_MAX = 3  # A member that needs more checkpoints in a row is not catching up.


class CatchUp:
    """Follows a node that has entered a run, and reports what it is waiting for."""

    def __init__(self, driver: CoreDriver, entry: RunEntry, config: Config, own_id: str) -> None:
        self._config = config
        self._driver = driver
        self._entry = entry
        self._own_id = own_id
        self._request = entry.request
        self._needs_peer = entry.has_leader and not entry.is_resumed

    async def wait_for_members(self) -> None:
        """Return once `min_members` have come to a run that is new to this member.

        Raises:
            ConfigError: They don't come in time, or have finished.
        """
        entry = self._entry
        if self._request.min_members == 1 or entry.is_resumed:
            return
        self._driver.post_event(ActivityChanged(Activity.TRAINING))  # For members without a link.
        patience = Patience(self._request.notify, self._request.timeout_s)
        while True:
            core = self._driver.snapshot()
            present, wanted = self._count_members(core)
            if present >= wanted:
                return
            self._check_run_is_open(core)
            activity = describe_missing(entry.notice, core.visitors, present, wanted)
            if self._config.steps:
                proceed = command("proceed", self._config.data_dir)
                activity = with_hints(activity, f"to start without them, run {proceed}")
            patience.check(activity, (present,))
            await asyncio.sleep(POLL_INTERVAL_S)

    def _count_members(self, core: CoreStatus) -> tuple[int, int]:
        """Return how many members are there, and how many are needed."""
        progress = collect_progress(core, self._own_id)
        if self._config.steps:
            return progress.present, progress.quorum
        members = {member.id for member in progress.members}
        members.update(progress.online, progress.recent)
        members.difference_update(member.id for member in progress.members if member.has_left)
        # A member is refused after its first steps, so the others may have counted it and begun.
        members.update(progress.refused)
        return len(members), self._request.min_members

    async def wait_for_updates(self) -> None:
        """Return once the sum has the updates that peers already have. Raises `ConfigError`."""
        entry = self._entry
        patience = Patience(self._request.notify, self._request.timeout_s)
        last_seen_at = time.monotonic()
        while True:
            core = self._driver.snapshot()
            ledger = core.of(LedgerStatus)
            assert ledger is not None, "a loop is in sparse mode"
            if ledger.caught_up:
                return
            if core.active_count:
                last_seen_at = time.monotonic()
            self._check_run_is_open(core)
            is_coming = any(is_on_the_way(entry.notice, visitor) for visitor in core.visitors)
            connect_s = CONNECT_S_MAX if is_coming or core.connecting_count else CONNECT_S_MIN
            if self._needs_peer or core.active_count:
                self._check_updates(core, ledger, patience)
            elif time.monotonic() - last_seen_at > connect_s:
                return
            await asyncio.sleep(POLL_INTERVAL_S)

    async def wait_for_plans(self) -> None:
        """Return once the connected members of a planned run have stated how far they are."""
        deadline = time.monotonic() + CONNECT_S_MIN
        while self._entry.notice.kind is not RunKind.OPEN_ENDED and time.monotonic() < deadline:
            progress = collect_progress(self._driver.snapshot(), self._own_id)
            if {member.id for member in progress.members}.issuperset(progress.online):
                return
            await asyncio.sleep(POLL_INTERVAL_S)

    def _check_run_is_open(self, core: CoreStatus) -> None:
        if not self._needs_peer or core.peers or core.connecting_count:
            return
        self._driver.check_not_refused()
        if any(self._entry.notice.run in each.notice.left for each in core.visitors):
            raise ConfigError(
                "the other members finished the run while this member was joining it",
                "start again, and have all members wait for each other before they train",
                code=ErrorCode.JOIN_REFUSED,
            )

    def _check_updates(self, core: CoreStatus, ledger: LedgerStatus, patience: Patience) -> None:
        if ledger.adoptions > ADOPTIONS_MAX:
            raise ConfigError(
                "could not join, because the shared model changes faster than this link "
                "downloads it",
                "use a faster link",
                "join before the other members train",
                code=ErrorCode.JOIN_TIMED_OUT,
            )
        if not core.active_count:
            refusals = self._driver.refusals.values()
            reasons = (with_hints(each.reason, *each.hints) for each in refusals)
            activity = f"waiting for a member of the run: {next(reasons, 'none is connected')}"
        elif outstanding := ledger.missing + ledger.pending:
            activity = f"downloading the run's updates: {outstanding:,} entries left"
        else:
            activity = "waiting for the shared model"
        progress = (ledger.entries, -ledger.pending, count_chunks(core.fetching))
        patience.check(describe_download(core.fetching) or activity, progress)
