"""Record the failed dials of a node that no member has admitted yet, for its status."""

import time
from collections.abc import Callable, Iterable

from p2pnode.network.access.policy import Access, OpenAccess
from p2pnode.protocols.core.status import DownloadStatus
from p2pnode.status.link_failures import LinkFailure
from p2pnode.status.network import JoinStatus, Reach
from p2pnode.status.reach import invitation_reach, widest_reach

FAILED_MAX = 256  # Discovery can supply any number of addresses.

# No dial took place.
_SKIPPED = frozenset(
    {
        LinkFailure.ALREADY_CONNECTED,
        LinkFailure.ALREADY_DIALING,
        LinkFailure.TOO_MANY_DIALS,
        LinkFailure.BACKING_OFF,
    }
)


class JoinAttempts:
    """The addresses that have failed since the start, and the last reason.

    Attributes:
        waiting: Set while the node's startup waits for other members.
        proceed: Ends that wait, if a person may do so.
        downloads: The download of the initial weights, if it is under way. Its chunks are bytes.
    """

    def __init__(self) -> None:
        self.waiting: JoinStatus | None = None
        self.proceed: Callable[[], None] | None = None
        self.downloads: tuple[DownloadStatus, ...] = ()
        self._failed: set[str] = set()
        self._error: str | None = None
        self._started_at = time.monotonic()

    def start(self) -> None:
        """Record that the node begins to dial."""
        self._started_at = time.monotonic()

    def record(self, addresses: Iterable[str], reason: str) -> None:
        """Record that a dial to `addresses` has failed."""
        if reason in _SKIPPED:
            return
        self._error = str(reason)
        if len(self._failed) < FAILED_MAX:
            self._failed.update(addresses)

    def record_wait(
        self, access: Access, activity: str, proceed: Callable[[], None] | None
    ) -> None:
        """Record what the startup is waiting for, until `end_wait`."""
        self.waiting = JoinStatus(reach=join_reach(access), error=activity)
        self.proceed = proceed

    def end_wait(self) -> None:
        self.waiting = None
        self.proceed = None

    def record_download(self, received: int, size: int) -> None:
        """Record how many bytes of the initial weights have arrived. Any thread may call this."""
        self.downloads = (DownloadStatus(digest="", size=size, chunks=received, chunks_total=size),)

    def end_download(self) -> None:
        self.downloads = ()

    def status(self, access: Access | OpenAccess) -> JoinStatus | None:
        """Return the attempts to reach the node's join addresses, or None once it is admitted."""
        if not isinstance(access, Access) or access.status.is_admitted:
            return None
        return JoinStatus(
            reach=join_reach(access),
            failed=tuple(address for address in access.join if address in self._failed),
            pending=tuple(address for address in access.join if address not in self._failed),
            error=self._error,
            dialing_s=round(time.monotonic() - self._started_at, 3),
        )


def join_reach(access: Access) -> Reach:
    """Return the reach of a node's invitation and of its other join addresses."""
    invitation = access.unused_invitation
    reaches = [widest_reach(access.join), *([invitation_reach(invitation)] if invitation else [])]
    return max(reaches, key=lambda reach: reach.width)
