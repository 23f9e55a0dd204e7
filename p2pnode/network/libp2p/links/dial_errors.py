"""Turn py-libp2p's chains of exceptions into short reasons for a failed dial."""

from __future__ import annotations

import re
import socket

import trio
from libp2p.protocol_muxer.exceptions import MultiselectClientError

from p2pnode.network.libp2p.host.host import causes, root_cause_text
from p2pnode.network.reasons import LinkFailure

# py-libp2p reports the unexpected peer id only in the text of its exceptions.
_PEER_MISMATCH = re.compile(r"(?:remote_peer_id_from_pubkey=|mismatch: expected \S+, got )(\w+)")


def unexpected_peer(error: BaseException) -> str:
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
    if peer_id := unexpected_peer(error):
        return LinkFailure.OWN_ADDRESS if peer_id == local_peer_id else LinkFailure.OTHER_PEER
    if isinstance(error, MultiselectClientError):
        return LinkFailure.OTHER_PROTOCOL
    return root_cause_text(error)
