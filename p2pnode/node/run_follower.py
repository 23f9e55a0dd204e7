"""Save what becomes of a node's run: its members, its end, and its final model."""

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable

from p2pnode.config.config import Config
from p2pnode.errors import DiskError, ErrorCode, P2PNodeError, with_hints
from p2pnode.ipc.errors import TrainerError
from p2pnode.node.driver import CoreDriver
from p2pnode.node.jobs.job_queue import JobQueue
from p2pnode.node.persistence.disk_writer import DISK_ERRORS, retry_waits
from p2pnode.node.startup.run_entry import RunEntry
from p2pnode.notices import printable
from p2pnode.protocols.api.model_state import OPEN_ENDED, Pace
from p2pnode.protocols.gossip.mode import GossipStatus
from p2pnode.protocols.rounds.status import LedgerStatus
from p2pnode.status.progress import (
    contributions,
    describe_distance,
    describe_minority,
    describe_run,
    members_of,
)
from p2pnode.storage.directory import NEW_RUN_HINT

log = logging.getLogger(__name__)

APPLY_POLL_S = 0.01
APPLY_STALL_S_MAX = 30.0  # One job takes seconds if the model is large.
FINAL_RETRY_S_MAX = 4.0  # A person who has freed space is waiting for the final model.


class RunFollower:
    """Keeps the stored run up to date with the core's `Pace`.

    Attributes:
        pace: The latest one.
        has_final_model: True once the final model is saved.
    """

    def __init__(self, config: Config, entry: RunEntry, jobs: JobQueue, driver: CoreDriver) -> None:
        self._config = config
        self._entry = entry
        self._jobs = jobs
        self._driver = driver
        self.pace = OPEN_ENDED
        self.has_final_model = False

    def follow(self, pace: Pace) -> None:
        """Save the run's members when they change, so that they are expected after a crash."""
        has_other_partners = pace.partners != self.pace.partners
        if has_other_partners and pace.plan and not pace.has_stopped:
            self._jobs.checkpoints.request()
        has_ended = pace.has_ended_for_all and not self.pace.has_ended_for_all
        if has_other_partners or has_ended or pace.kind is not self.pace.kind:
            self._driver.spawn(self._entry.record_pace(pace))
        self.pace = pace

    async def save_final_model(self, checkpoint: Callable[[], Awaitable[None]]) -> None:
        """Log the result of a task's run that is over, and save its model with `checkpoint`.

        This waits for as long as the disk is full.

        Raises:
            P2PNodeError: The model could not be saved.
        """
        try:
            await self._save_final_model(checkpoint)
        except P2PNodeError as error:
            raise P2PNodeError(
                f"the run has ended, but its final model could not be saved: {error}",
                "start again once that is fixed",
                "get the model from another member",
                code=ErrorCode.NO_FINAL_MODEL,
            ) from None
        self.has_final_model = True

    async def _save_final_model(self, checkpoint: Callable[[], Awaitable[None]]) -> None:
        if not await until_applied(self._driver):
            raise TrainerError("the training process has stalled", code=ErrorCode.TRAINER_FAILED)
        digest = (await self._jobs.evaluator.evaluate()).model
        core = self._driver.snapshot()
        members = contributions(members_of(core))
        run = self._entry.run
        log.info("%s", printable(describe_run(run.id.hex(), run.name, digest, members)))
        if self._entry.has_final_model:
            line = "that run had finished before this start"
            log.info("%s", with_hints(line, f"to train again, {NEW_RUN_HINT}"))
            return
        if self._config.evaluate_only:
            return
        if warning := describe_minority(members):
            log.warning("%s", printable(warning))
        elif self._config.mode_spec.exchanges_models:
            distance = (core.of(GossipStatus) or GossipStatus()).distance
            level = logging.WARNING if distance == math.inf else logging.INFO
            log.log(level, "%s", describe_distance(distance))
        await self._retry_until_saved(checkpoint)
        await self._entry.finish(self._jobs.ledger_jobs.steps, members)

    async def _retry_until_saved(self, checkpoint: Callable[[], Awaitable[None]]) -> None:
        """Only this process may have the final model, so a full disk must not end it."""
        for attempt, wait_s in enumerate(retry_waits(FINAL_RETRY_S_MAX)):
            try:
                await checkpoint()
                return
            except (DiskError, *DISK_ERRORS) as error:
                if not attempt:
                    log.error("waiting until the final model can be saved: %s", error)
            await asyncio.sleep(wait_s)


async def until_applied(driver: CoreDriver) -> bool:
    """Wait until the sum holds the arrived entries. Return False after a stall or stop."""
    ledger = driver.snapshot().of(LedgerStatus) or LedgerStatus()
    arrived = ledger.entries
    furthest = -1
    deadline = math.inf
    while outstanding := ledger.pending + ledger.applying:
        if (applied := ledger.entries - outstanding) >= arrived:
            break
        if applied > furthest:
            furthest = applied
            deadline = time.monotonic() + APPLY_STALL_S_MAX
        elif time.monotonic() > deadline:
            log.warning("the shared model lacks %d entries that have arrived", outstanding)
            return False
        await asyncio.sleep(APPLY_POLL_S)
        if driver.member is None:
            return False
        ledger = driver.snapshot().of(LedgerStatus) or LedgerStatus()
    return True
