"""Log the core's reports, one line each."""

from __future__ import annotations

import logging
from logging import DEBUG, INFO, WARNING

from p2pnode.network.fault_log import peer_fault
from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api.effects import ReportKind
from p2pnode.protocols.wire.identity import peer_text
from p2pnode.protocols.wire.quoting import quote

peers_log = logging.getLogger("p2pnode.peers")
adoption_log = logging.getLogger("p2pnode.adoption")
# A report that also raises an alert is logged at a lower level than the alert.
LINES = {
    ReportKind.BANNED: (DEBUG, "%(text)s"),
    ReportKind.REFUSED: (DEBUG, "%(text)s"),
    ReportKind.JOINED: (INFO, "peer %(peer)s joined at %(address)s"),
    ReportKind.OTHER_CLASSES: (
        WARNING,
        "peer %(peer)s %(text)s; check that each label means the same on both nodes",
    ),
    ReportKind.LEFT: (INFO, "peer %(peer)s left: %(text)s"),
    ReportKind.OUTDATED: (
        WARNING,
        "peer %(peer)s reports that %(text)s: its clock went back, or another machine has its "
        "identity; its models get higher numbers",
    ),
    ReportKind.MERGED: (DEBUG, "merged with %(text)s"),
    ReportKind.DIVERGED: (
        INFO,
        "the model differs from that of peer %(peer)s after the same updates: %(text)s",
    ),
    ReportKind.HARMFUL: (DEBUG, "%(text)s: peer %(peer)s"),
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


def log_report(report: fx.Report, address: str) -> None:
    """Log a report. Peers' faults are rate-limited, and their text is quoted."""
    peer = peer_text(report.peer) if report.peer is not None else "-"
    if report.kind is ReportKind.PEER_FAULT:
        peer_fault(peer, address, report.text, report.penalty)
    elif report.kind in CHECKPOINT_LEVELS:
        adoption_log.log(CHECKPOINT_LEVELS[report.kind], "%s", report.text)
    elif report.kind in LINES:
        authors = ", ".join(map(peer_text, report.authors))
        level, template = LINES[report.kind]
        peers_log.log(
            level,
            template,
            {"peer": peer, "address": quote(address), "text": report.text, "authors": authors},
        )
