"""TODO."""

from __future__ import annotations

import re
import socket

import trio
from libp2p.protocol_muxer.exceptions import MultiselectClientError

from p2pnode.network.libp2p.host.host import (
    causes,
    root_cause_text,
)
from p2pnode.network.reasons import LinkFailure


def unexpected_peer(error: BaseException) -> str:
    """Return the peer id that Noise found instead of the expected one; '' if the failure had
    another reason.
    """
    found = re.search(
        r"(?:remote_peer_id_from_pubkey=|mismatch: expected \S+, got )(\w+)",
        " ".join(map(str, causes(error))),
    )
    return found[1] if found else ""


def describe_dial_error(error: BaseException, ourselves: str = "") -> str:
    """Make one short reason from the package's chain of exceptions.

    `ourselves`: this node's peer id.
    """
    chain = causes(error)
    if any(isinstance(link, trio.TooSlowError) for link in chain):
        return LinkFailure.TIMEOUT
    if isinstance(chain[-1], socket.gaierror):
        return LinkFailure.UNRESOLVED_NAME
    if other := unexpected_peer(error):
        return LinkFailure.OWN_ADDRESS if other == ourselves else "another peer answers there"
    if isinstance(error, MultiselectClientError):
        return LinkFailure.OTHER_PROTOCOL
    return root_cause_text(error)[:200]
