"""Publish a node's statistics, and read those of all members."""

from __future__ import annotations

import logging
import time

from p2pnode.ipc.calls import TopicRecords
from p2pnode.ipc.statistics import StatisticsDisclosure
from p2pnode.node.driver import CoreDriver
from p2pnode.protocols.api.events import PublishStatistics
from p2pnode.protocols.records.statistics import Statistics
from p2pnode.protocols.records.statistics_mode import StatisticsStatus
from p2pnode.protocols.wire.identity import PeerId

log = logging.getLogger(__name__)


class NodeStatistics:
    """The statistics of one running node.

    Attributes:
        disclosure: Filters the statistics that the node computes itself. A training loop has its
            own.
    """

    def __init__(self, driver: CoreDriver, peer: PeerId, *, is_private: bool) -> None:
        self.disclosure = StatisticsDisclosure(is_private=is_private, show=log.info)
        self._driver = driver
        self._peer = peer
        self._is_private = is_private

    def publish(self, topic: str, statistics: Statistics) -> None:
        """Publish what a `StatisticsDisclosure` has returned, unless this node is private."""
        if not self._is_private:
            self._driver.post_event(PublishStatistics(topic, statistics.encode(), time.time()))

    def read(self, topic: str) -> TopicRecords:
        """Return the records of `topic` that have arrived, including this node's."""
        return TopicRecords(records=tuple(self._status().of_topic(topic)), local_peer=self._peer)

    def _status(self) -> StatisticsStatus:
        status = self._driver.snapshot().of(StatisticsStatus)
        assert status is not None, "every node runs this mode"
        return status
