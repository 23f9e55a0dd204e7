"""Turn py-libp2p's chains of exceptions into short reasons for a failed dial, and keep them."""

import re
import socket
import time

import trio

from p2pnode._bundled.libp2p.protocol_muxer.exceptions import MultiselectClientError
from p2pnode.network.libp2p.host.host import causes, root_cause_text
from p2pnode.status.link_failures import LinkFailure
from p2pnode.status.network import FailedDial

ADDRESSES_MAX = 32  # Peers and discovery can supply any number of addresses.

# py-libp2p reports the unexpected peer id only in the text of its exceptions.
_PEER_MISMATCH = re.compile(r"(?:remote_peer_id_from_pubkey=|mismatch: expected \S+, got )(\w+)")


def _unexpected_peer(error: BaseException) -> str:
    """Return the id of the wrong peer that answered, or an empty string for any other failure."""
    match = _PEER_MISMATCH.search(" ".join(map(str, causes(error))))
    return match[1] if match else ""


def describe_dial_error(error: BaseException, local_peer_id: str = "") -> str:
    """Return the `LinkFailure` for `error` if there is one, and otherwise its root cause's text."""
    chain = causes(error)
    if any(isinstance(cause, trio.TooSlowError) for cause in chain):
        return LinkFailure.TIMEOUT
    if isinstance(chain[-1], socket.gaierror):
        return LinkFailure.UNRESOLVED_NAME
    if peer_id := _unexpected_peer(error):
        return LinkFailure.OWN_ADDRESS if peer_id == local_peer_id else LinkFailure.OTHER_PEER
    if isinstance(error, MultiselectClientError):
        return LinkFailure.OTHER_PROTOCOL
    return root_cause_text(error)


class DialErrors:
    """The last error of each address, for the status. One thread writes, and any may read."""

    def __init__(self) -> None:
        self._errors: dict[str, tuple[str, float]] = {}  # Reasons and times, the oldest first.

    def record(self, address: str, reason: str) -> None:
        """Record why a dial to a multiaddr with /p2p/ has failed."""
        others = [item for item in self._errors.items() if item[0] != address]
        newest = (address, (str(reason), time.monotonic()))
        self._errors = dict([*others, newest][-ADDRESSES_MAX:])

    def clear(self, peer_id: str) -> None:
        """Forget the errors of all addresses of a peer."""
        self._errors = {
            address: error
            for address, error in self._errors.items()
            if not address.endswith(f"/p2p/{peer_id}")
        }

    def status(self) -> tuple[FailedDial, ...]:
        """Return the errors, the newest first."""
        return tuple(
            FailedDial(address=address, reason=reason, seconds_ago=round(time.monotonic() - at, 3))
            for address, (reason, at) in reversed(self._errors.items())
        )
