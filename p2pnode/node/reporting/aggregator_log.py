"""Log who aggregates, so that a harmful sum can later be traced to its aggregator."""

import logging

from p2pnode.status.node import NodeStatus

log = logging.getLogger(__name__)


class AggregatorLog:
    """Logs each new aggregator that a status shows, and the end of aggregation."""

    def __init__(self) -> None:
        self._logged = ""

    def update(self, status: NodeStatus) -> None:
        """Log the change since the previous call."""
        if status.ledger is None:
            return
        aggregation = status.ledger.aggregation
        if aggregation is None:
            if self._logged:
                log.info("in-network aggregation has ended; each member publishes its own updates")
            self._logged = ""
        elif aggregation.members and aggregation.aggregator not in ("", self._logged):
            self._logged = aggregation.aggregator
            log.info("%s adds up the updates of %d members", self._logged, aggregation.members)
