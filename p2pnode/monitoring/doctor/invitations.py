"""Read the addresses and invitations to examine, and check each invitation.

Findings name an invitation's swarm and expiry, but never quote the invitation.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass

from p2pnode.config.invitation import Invitation, check_time, date, decode
from p2pnode.errors import ConfigError
from p2pnode.monitoring.doctor.finding import Finding, FindingCode, fail, ok
from p2pnode.network.access.keyring import Keyring
from p2pnode.network.reach import describe_limit, invitation_reach

_ASK_AGAIN = "ask a member to run `p2pnode invite`"


@dataclass(frozen=True, slots=True)
class Targets:
    """Addresses to dial, and the invitation that some of them came from."""

    addresses: tuple[str, ...]
    invitation: Invitation | None = None


def read_targets(texts: Sequence[str], keyring: Keyring | None) -> tuple[Targets, list[Finding]]:
    """Return the targets in multiaddrs and invitations, and a finding for each invitation."""
    addresses: list[str] = []
    usable_invitation: Invitation | None = None
    findings: list[Finding] = []
    for text in texts:
        if text.startswith("/"):  # Any other text could be part of an invitation.
            addresses.append(text)
            continue
        try:
            invitation = decode(text)
        except ConfigError as error:
            findings.append(fail("invitation", error.code, str(error), _ASK_AGAIN))
            continue
        addresses += invitation.join
        if invitation.secret:
            usable_invitation = invitation
        findings.append(_check_invitation(invitation, keyring))
    return Targets(tuple(dict.fromkeys(addresses)), usable_invitation), findings


def _check_invitation(invitation: Invitation, keyring: Keyring | None) -> Finding:
    name = f"the invitation to swarm '{invitation.swarm}'"
    if keyring and keyring.swarm_id != invitation.swarm_id and not keyring.created:
        text = f"{name} is not for this node's swarm, '{keyring.swarm}'"
        remedy = "use another data directory for each swarm"
        return fail("invitation", FindingCode.INVITATION_TO_OTHER_SWARM, text, remedy)
    if keyring and keyring.swarm_id == invitation.swarm_id and keyring.keys:
        return ok("invitation", f"{name} isn't needed: this node is already a member")
    now = time.time()
    try:
        check_time(invitation, now)
    except ConfigError as error:
        text = f"{name} expired on {date(invitation.expires)}, and the clock here shows {date(now)}"
        return fail(
            "invitation", error.code, text, f"set the clock if it is wrong, or {_ASK_AGAIN}"
        )
    if not invitation.join:
        text = f"{name} contains no address"
        remedy = f"start the inviting node, then {_ASK_AGAIN}"
        return fail("invitation", FindingCode.INVITATION_WITHOUT_ADDRESS, text, remedy)
    expiry = f" until {date(invitation.expires)}" if invitation.secret else ""
    limit = describe_limit(invitation_reach(invitation))  # The dials show whether it matters.
    return ok("invitation", f"{name} is valid{expiry}" + (f"; {limit}" if limit else ""))
