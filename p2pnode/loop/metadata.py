"""`swarm_metadata`: read the values that a swarm's creator chose, before building a model.

No member admits the caller, so an invitation keeps all of its uses.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from p2pnode.config.config import Config
from p2pnode.config.invitation import Invitation, check_time, decode, is_invitation
from p2pnode.config.loading import load
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.loop.joining import find_invitation
from p2pnode.loop.swarm import resolve_data_dir
from p2pnode.monitoring.alerts import REMINDER_S
from p2pnode.monitoring.doctor.invitations import Targets
from p2pnode.monitoring.doctor.stopped import credentials
from p2pnode.network.access import key_file
from p2pnode.network.access.keyring import Keyring
from p2pnode.network.reach import describe_no_response
from p2pnode.notices import notify
from p2pnode.protocols.encoding.metadata import Metadata
from p2pnode.storage.directory import SWARM_WEIGHTS_FILE
from p2pnode.storage.metadata import (
    is_provisional,
    parse_metadata,
    stored_metadata,
    validate_metadata,
)
from p2pnode.tasks.context import current_task

WAIT_S = 60.0  # Half of the time that a task has to start.
RETRY_DELAY_S = 2.0


def swarm_metadata(
    swarm: str = "default",
    *,
    default: Mapping[str, object] | None = None,
    invitation: str | None = None,
    data_dir: str | Path | None = None,
    wait_s: float = WAIT_S,
) -> dict[str, Any]:
    """Return the metadata of the swarm that `join` would enter with the same arguments.

    A newcomer gets the creator's values from the member that invited it. That does not use up the
    invitation. A returning member reads them from `data_dir`, and needs no peer. The creator of a
    new swarm gets `default`, so all members can run the same script.

    In a task function, pass only `default`: the node knows its invitation and data directory.

    Args:
        swarm: Name of the swarm, as in `join`.
        default: The values of a new swarm: JSON-like values or bytes, by name.
        invitation: An invitation from a member. Defaults to `$P2PNODE_JOIN`.
        data_dir: The node's data directory, as in `join`.
        wait_s: Seconds to keep trying if the inviting member does not respond.

    Returns:
        The values by name, with lists in place of tuples and arrays. Pass them as `metadata` to
        `join`, to a callback or to `Task`.

    Raises:
        ConfigError: An argument is invalid, the inviting member refused the invitation or did not
            respond, or the swarm lacks a name that `default` has.

    Example:
        ```python
        metadata = p2pnode.swarm_metadata("poems", default={"vocabulary": sorted(set(words))})
        model = LanguageModel(len(metadata["vocabulary"]))
        with p2pnode.join(model, "poems", metadata=metadata) as swarm:
            ...
        ```
    """
    own = validate_metadata(default, "default")
    if not isinstance(swarm, str):
        raise ConfigError(
            f"swarm must be a name (str), got {type(swarm).__name__}; pass your values as default=",
            code=ErrorCode.INVALID_VALUE,
            subject="swarm",
        )
    found = None
    if (task := current_task.get()) is None:
        text, swarm = find_invitation(invitation, swarm)
        decoded = decode(text) if text and is_invitation(text) else None
        found = _find(resolve_data_dir(data_dir, swarm), decoded, wait_s)
    elif task.directory is not None:
        found = _find(task.directory, None, wait_s, task.bootstrap)
    if found is None:
        return own.to_dict()
    if is_provisional(found):
        raise ConfigError(
            "the swarm's creator is still collecting statistics; call p2pnode.shared_statistics() "
            "as it does, or try again when it has started to train",
            code=ErrorCode.METADATA_UNAVAILABLE,
            subject="invitation",
        )

    values = found.to_dict()
    if missing := [name for name, _ in own.digests if name not in values]:
        raise ConfigError(
            f"the swarm has no metadata '{missing[0]}' (it has: {', '.join(values) or 'none'}); "
            "use the creator's names, or create a swarm with this metadata in a new data directory",
            code=ErrorCode.METADATA_MISMATCH,
            subject=missing[0],
        )
    if replaced := [repr(name) for name, _ in sorted(set(own.digests) - set(found.digests))]:
        notify(f"using the swarm's {', '.join(replaced)} instead of your default")
    return values


def _find(
    directory: Path,
    invitation: Invitation | None,
    wait_s: float,
    bootstrap: tuple[str, ...] | None = None,
) -> Metadata | None:
    """Return the swarm's metadata, or None if this node is going to choose it.

    Without `bootstrap`, the settings of `directory` decide whether the public network is used.
    """
    keyring = key_file.load(directory)
    if keyring is not None and invitation is not None and keyring.swarm_id != invitation.swarm_id:
        keyring = None
    if keyring is not None:
        if keyring.keys or (directory / SWARM_WEIGHTS_FILE).exists():
            stored = stored_metadata(directory)
            if stored is not None or keyring.created:  # Or it was admitted only for statistics.
                return stored
        invitation = invitation or keyring.invitation
    if invitation is None:
        return None
    if bootstrap is None:
        bootstrap = load({"data_dir": directory}).bootstrap_peers
    return fetch_metadata(directory, keyring, invitation, wait_s, bootstrap)


def fetch_metadata(
    directory: Path,
    keyring: Keyring | None,
    invitation: Invitation,
    wait_s: float,
    bootstrap: tuple[str, ...],
    *,
    expects_pause: bool = False,
) -> Metadata:
    """Ask the inviting member for its metadata, which may be provisional. Raises `ConfigError`.

    With `expects_pause`, a member that does not respond is reported only after `WAIT_S`.
    """
    from p2pnode.network.libp2p.diagnostic_dial import DialIdentity
    from p2pnode.network.libp2p.initial_weights import fetch_header

    if keyring is None or not keyring.keys:
        check_time(invitation, time.time())
    targets = Targets(invitation.join, invitation)
    seed, admission, _ = credentials(directory, Config(data_dir=directory), keyring, targets)
    identity = DialIdentity(seed, b"", admission=admission, bootstrap=bootstrap)
    no_response = describe_no_response(invitation, uses_public_network=bool(bootstrap))
    deadline = time.monotonic() + wait_s
    remind_at = time.monotonic() + WAIT_S if expects_pause else 0.0
    while True:
        with ThreadPoolExecutor(1) as thread:  # A notebook's thread has an event loop already.
            header, is_refused = thread.submit(
                asyncio.run, fetch_header(identity, invitation.join)
            ).result()
        if (metadata := parse_metadata(header)) is not None:
            return metadata
        if is_refused:
            raise ConfigError(
                "the inviting member refused the invitation, which has expired, is used up or was "
                "revoked by a ban; pass the data_dir that has joined with it, or ask for a new one",
                code=ErrorCode.METADATA_UNAVAILABLE,
                subject="invitation",
            )
        if time.monotonic() >= deadline:
            raise ConfigError(
                f"the swarm's metadata did not arrive: {no_response}; see "
                "`p2pnode doctor INVITATION`",
                code=ErrorCode.METADATA_UNAVAILABLE,
                subject="invitation",
            )
        if time.monotonic() >= remind_at:
            notify(f"waiting for the swarm's metadata: {no_response}")
            remind_at = time.monotonic() + REMINDER_S
        time.sleep(RETRY_DELAY_S)
