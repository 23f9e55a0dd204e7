"""The steps of a clean stop, each with a time limit. `Node.stop` takes them in order."""

import asyncio
import logging
from contextlib import suppress

from p2pnode.errors import P2PNodeError
from p2pnode.ipc.errors import log_level_for
from p2pnode.ipc.messages import DescribeLackOfProgress
from p2pnode.node.driver import CoreDriver
from p2pnode.node.jobs.job_queue import JobQueue
from p2pnode.node.persistence.ledger_writer import LedgerWriter
from p2pnode.node.trainers.client import TrainerClient
from p2pnode.protocols.api.events import Leave
from p2pnode.status.alerts import Alert, AlertCode
from p2pnode.status.node import StoragePart

log = logging.getLogger(__name__)

LEDGER_S_MIN = 0.5  # For the last entries, plus any time left from the final checkpoint.
GOODBYE_S_MAX = 0.8  # For closing the links.
CLOSE_S_MAX = 2.3  # For everything except saving the model.


async def close_links(driver: CoreDriver) -> None:
    """Announce the departure, and give the peers a moment to close their links."""
    driver.post_event(Leave())
    with suppress(TimeoutError):
        async with asyncio.timeout(GOODBYE_S_MAX):
            await driver.until_unconnected()


async def save_final_checkpoint(jobs: JobQueue, trainer: TrainerClient, *, settled: bool) -> None:
    """Log any failure. `settled` is False if the trainer has not ended its last job."""
    if not settled:
        log.warning(
            "the training process can't save its model now: %d steps since the last "
            "checkpoint are lost",
            jobs.checkpoints.unsaved_steps,
        )
        return
    if not has_model_to_save(jobs, trainer):
        return
    try:
        async with asyncio.timeout(jobs.save_s_max):
            await jobs.save()
    except Exception as error:
        log.log(
            log_level_for(error),
            "the last checkpoint failed: %s",
            str(error) or "the training process takes too long",
        )


async def settle_ledger(writer: LedgerWriter, spare_s: float) -> None:
    """Commit the final ledger checkpoint, and the entries that were published on leaving."""
    try:
        async with asyncio.timeout(LEDGER_S_MIN + spare_s):
            await writer.settle()
    except TimeoutError:
        log.warning("the ledger could not be saved in time; its latest updates may be lost here")


async def log_lack_of_progress(trainer: TrainerClient, spare_s: float) -> None:
    """Log a note if the shared model is no better than the initial weights."""
    if trainer.trouble:
        return
    with suppress(P2PNodeError, TimeoutError):  # The model is saved, and the stop has a deadline.
        async with asyncio.timeout(spare_s):
            note = await trainer.ask(DescribeLackOfProgress())
        if note:
            log.info("%s", note)


def is_lost_write(alert: Alert) -> bool:
    """Return True for a failing write that the stop abandons. The checkpoint logs its own."""
    parts = (StoragePart.STATE, StoragePart.HISTORY, StoragePart.BLOBS)
    return alert.code is AlertCode.STORAGE_FAILING and alert.subject in parts


def has_model_to_save(jobs: JobQueue, trainer: TrainerClient) -> bool:
    """Return False if the trainer is down and has taken no step since the last checkpoint."""
    has_news = not trainer.trouble or jobs.checkpoints.unsaved_steps > 0
    return has_news and jobs.checkpoints.is_enabled
