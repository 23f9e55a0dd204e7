"""Publish a node's sums, and answer the control requests for sums."""

from __future__ import annotations

import base64
import logging
import time
from typing import Any

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.node.driver import CoreDriver
from p2pnode.protocols.api.events import PublishSums
from p2pnode.protocols.errors import RemoteError
from p2pnode.protocols.presence.sums import Sums
from p2pnode.protocols.presence.sums_mode import TOPICS_MAX, SumsStatus
from p2pnode.protocols.wire.identity import PeerId, peer_text
from p2pnode.training.privacy.sums import SumsDisclosure, check_topic

log = logging.getLogger(__name__)


class NodeSums:
    """The sums of one running node.

    Attributes:
        disclosure: Filters the sums that the node computes itself. A training loop has its own.
    """

    def __init__(self, driver: CoreDriver, peer: PeerId, *, is_private: bool) -> None:
        self.disclosure = SumsDisclosure(is_private=is_private, show=log.info)
        self._driver = driver
        self._peer = peer
        self._is_private = is_private

    def publish(self, topic: str, sums: Sums | None) -> bool:
        """Publish what a `SumsDisclosure` has returned. Return False if nothing is published.

        Raises:
            ConfigError: The node has too many topics.
        """
        if sums is None or self._is_private:
            return False
        topics = {record.topic for record in self._status().records if record.peer == self._peer}
        if len(topics | {topic}) > TOPICS_MAX:
            raise ConfigError(
                f"a member can publish {TOPICS_MAX} topics, and this one has "
                f"{', '.join(sorted(topics))}; reuse a topic, and distinguish its records with "
                "about=",
                code=ErrorCode.INVALID_VALUE,
                subject="topic",
            )
        self._driver.post_event(PublishSums(topic, sums.encode(), time.time()))
        return True

    @property
    def undelivered(self) -> tuple[str, ...]:
        """The topics whose latest record from this node no peer has confirmed."""
        return self._status().undelivered

    def do(self, request: dict[str, Any]) -> dict[str, Any]:
        """Handle a `sums` or `publish_sums` request. Raises `ConfigError`."""
        topic = request.get("topic", "")
        check_topic(topic)
        if request["do"] == "sums":
            return to_document(self._status(), topic, self._peer)
        try:
            sums = Sums.decode(base64.b64decode(request.get("sums", "")))
        except (RemoteError, TypeError, ValueError):
            raise ConfigError(
                "expected encoded sums; use Swarm.publish_sums",
                code=ErrorCode.INVALID_REQUEST,
                subject="sums",
            ) from None
        return {"is_published": self.publish(topic, sums)}

    def _status(self) -> SumsStatus:
        status = self._driver.snapshot().of(SumsStatus)
        assert status is not None, "every node runs this mode"
        return status


def to_document(status: SumsStatus, topic: str, local_peer: PeerId) -> dict[str, Any]:
    """Return the records of `topic` as the answer to a `sums` request."""
    records = [
        {
            "peer_id": peer_text(record.peer),
            "name": record.name,
            "is_local": record.peer == local_peer,
            "sums": base64.b64encode(record.sums.encode()).decode(),
        }
        for record in status.of_topic(topic)
    ]
    return {"records": records, "dropped": status.dropped}
