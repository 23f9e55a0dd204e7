"""Log the core's reports, one line each."""

import logging
from collections.abc import Callable
from logging import DEBUG, INFO, WARNING

from p2pnode.errors import with_hints
from p2pnode.network.fault_log import peer_fault
from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api.effects import ReportKind
from p2pnode.protocols.wire.identity import PeerId, peer_text
from p2pnode.protocols.wire.quoting import quote

peers_log = logging.getLogger("p2pnode.peers")
adoption_log = logging.getLogger("p2pnode.adoption")
# A report that also raises an alert is logged at a lower level than the alert.
LINES = {
    ReportKind.BANNED: (DEBUG, "%(peer)s: %(text)s"),
    ReportKind.REFUSED: (DEBUG, "%(peer)s: %(text)s"),
    ReportKind.JOINED: (INFO, "connected to %(peer)s at %(address)s"),
    ReportKind.OTHER_CLASSES: (
        WARNING,
        with_hints("%(peer)s %(text)s", "check that each label means the same on both nodes"),
    ),
    ReportKind.OTHER_KIND: (
        WARNING,
        with_hints(
            "%(peer)s %(text)s, so it will not end with this member's model",
            "give all members a number of steps or none, and a new name for the run",
        ),
    ),
    ReportKind.LEFT: (INFO, "disconnected from %(peer)s: %(text)s"),
    ReportKind.OUTDATED: (
        WARNING,
        "%(peer)s reports that %(text)s: its clock went back, or another machine has its "
        "identity; its models get higher numbers",
    ),
    ReportKind.MERGED: (DEBUG, "merged with %(text)s"),
    ReportKind.DIVERGED: (
        INFO,
        "the model differs from that of %(peer)s after the same updates: %(text)s",
    ),
    ReportKind.HARMFUL: (DEBUG, "%(text)s: %(peer)s"),
    ReportKind.MERGE_REFUSED: (INFO, "merge refused: %(text)s; models from %(authors)s"),
    ReportKind.TRANSFER_FAILED: (INFO, "transfer failed: %(text)s"),
}
# These reports change or protect the shared model, so a training loop shows them too.
CHECKPOINT_LEVELS = {
    ReportKind.CHECKPOINT_ADOPTED: INFO,
    ReportKind.CHECKPOINT_REJECTED: WARNING,
    ReportKind.CHECKPOINT_PROVEN: INFO,
    ReportKind.ROLLED_BACK: WARNING,
}


def log_report(
    report: fx.Report, address: str, name_of: Callable[[PeerId], str] = peer_text
) -> None:
    """Log a report. Peers' faults are rate-limited, and their text is quoted."""
    if report.kind is ReportKind.PEER_FAULT:
        peer = peer_text(report.peer) if report.peer is not None else "-"
        peer_fault(peer, address, report.text, report.penalty)
    elif report.kind in CHECKPOINT_LEVELS:
        adoption_log.log(CHECKPOINT_LEVELS[report.kind], "%s", report.text)
    elif report.kind in LINES:
        level, template = LINES[report.kind]
        if not peers_log.isEnabledFor(level):  # Finding a name takes a while.
            return
        peer = name_of(report.peer) if report.peer is not None else "-"
        if report.peer_name:  # It may have stated that before its first record.
            peer = quote(report.peer_name)
        authors = ", ".join(map(name_of, report.authors))
        peers_log.log(
            level,
            template,
            {"peer": peer, "address": quote(address), "text": report.text, "authors": authors},
        )
