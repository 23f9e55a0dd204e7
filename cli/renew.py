"""`p2pnode renew`: create a replacement for a damaged swarm, or follow a member that has done so.

The new data directory gets the old one's settings, and the old node's best model as its initial
weights. The old swarm keeps running until the user stops its node.
"""

from __future__ import annotations

import json
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Annotated

import typer

from p2pnode.cli.control import request, resolve_peer
from p2pnode.cli.last_run import (
    read_last_run,
)
from p2pnode.cli.options import ConfigFile, DataDir
from p2pnode.cli.render import Document, Screen
from p2pnode.cli.renew_invitations import RENEWED_FILE
from p2pnode.cli.run import run
from p2pnode.config.config import Config, check_peer, command
from p2pnode.config.loading import CONFIG_FILE, data_directory, load
from p2pnode.config.swarm_mode import AUTO
from p2pnode.config.template import render_config_file
from p2pnode.errors import ConfigError, ErrorCode, NotRunning
from p2pnode.monitoring.client import ask, fetch_status
from p2pnode.monitoring.status import PrivacyState
from p2pnode.storage.directory import BUDGET_FILE, BUDGET_TRANSFER_FILE, prepare_directory
from p2pnode.storage.durable import write_atomically


def renew(
    directory: Annotated[
        Path,
        typer.Argument(metavar="NEW_DIR", help="Data directory for the node of the new swarm."),
    ],
    without: Annotated[
        list[str] | None,
        typer.Option(
            metavar="PEER", help="Member to leave out, beside those banned before; may be repeated."
        ),
    ] = None,
    with_: Annotated[
        str | None,
        typer.Option(
            "--with", metavar="PEER", help="Join the new swarm that this member has created."
        ),
    ] = None,
    data_dir: DataDir = None,
    config: ConfigFile = None,
) -> None:
    """Create a replacement swarm from the best model that this node has kept, and run a node of it.

    All members but those you leave out are invited, and each decides. The old swarm goes on until
    then; stop its node when you want.
    """
    old = data_directory(data_dir, file=config)
    directory = directory.expanduser().absolute()
    if directory.exists() and any(directory.iterdir()):
        raise ConfigError(
            f"{directory} isn't empty; give another directory, or go on there with "
            f"{command('run', directory)}",
            code=ErrorCode.ALREADY_EXISTS,
            subject=str(directory),
        )
    flags = Document()  # The old node's last flags.
    with suppress(ValueError):
        flags = tomllib.loads("\n".join(read_last_run(old)))
    settings = replace(load({**flags, "data_dir": old}, file=config), data_dir=directory, join=())
    if with_ is not None:
        invitation = _invitation_from(resolve_peer(with_, old), old)
        with _transferring_privacy_budget(old, directory):
            _write_config(replace(settings, join=(invitation,)))
    else:
        left_out = [resolve_peer(peer, old) for peer in without or ()]
        for peer in left_out:
            check_peer(peer, old)
        from p2pnode.node.renewal import recreate

        with suppress(NotRunning):
            ledger = fetch_status(old).ledger if settings.mode == AUTO else None
            if ledger is not None and ledger.outgrown:
                settings = replace(settings, mode="modest")
        with _transferring_privacy_budget(old, directory):
            settings = recreate(old, settings)
            _write_config(settings)
        kept = "last" if (old / BUDGET_FILE).exists() else "best"
        Screen().message(
            f"created '{settings.swarm}' again in {directory}, from the {kept} model in {old}"
        )
        write_atomically(
            directory / RENEWED_FILE,
            json.dumps({"directory": str(old), "without": left_out}).encode(),
        )
    run(data_dir=directory)


def _write_config(settings: Config) -> None:
    prepare_directory(settings.data_dir)
    write_atomically(settings.data_dir / CONFIG_FILE, render_config_file(settings).encode())


@contextmanager
def _transferring_privacy_budget(old: Path, new: Path) -> Iterator[None]:
    """Transfer the privacy budget, if any, to the new node. If the block fails, it stays."""
    if not (old / BUDGET_FILE).exists():
        yield
        return
    if (marker := old / BUDGET_TRANSFER_FILE).exists():
        raise ConfigError(
            f"the node in {old} has handed its privacy budget on to {marker.read_text()}; use that "
            f"node, or, if it has made no step, delete its directory and {marker}",
            code=ErrorCode.CANNOT_RENEW,
            subject=str(marker),
        )
    status = None
    with suppress(NotRunning):
        status = fetch_status(old)
    if status is None or status.privacy is None or status.privacy.state is PrivacyState.WAITING:
        raise ConfigError(
            f"the node in {old} must learn from a peer what it has spent; run it until it has met "
            "one, then renew",
            code=ErrorCode.NODE_NOT_READY,
        )

    def copy() -> None:
        with suppress(NotRunning):
            ask(old, {"do": "checkpoint"})  # Returns after the current round.
        write_atomically(new / BUDGET_FILE, (old / BUDGET_FILE).read_bytes())

    prepare_directory(new)
    ask(old, {"do": "pause"})
    try:
        copy()
        yield
        write_atomically(marker, bytes(new))
        copy()  # A restart or the active hours may have ended the pause.
    except BaseException:
        for path in (new / BUDGET_FILE, marker):
            path.unlink(missing_ok=True)
        raise
    finally:
        with suppress(NotRunning):
            ask(old, {"do": "pause" if status.paused else "resume"})
    Screen().message(
        f"the new node continues the privacy budget; the node in {old} will train no more"
    )


def _invitation_from(peer: str, directory: Path) -> str:
    """Return the invitation to the replacement swarm that `peer` has created."""
    renewals = request({"do": "renewals"}, directory)["renewals"]
    for renewal in renewals:
        if renewal["by"] == peer:
            return str(renewal["invitation"])
    inviters = ", ".join(renewal["by"] for renewal in renewals) or "nobody"
    raise ConfigError(
        f"{peer} hasn't invited this node into a new swarm; {inviters} has",
        code=ErrorCode.CANNOT_RENEW,
        subject=peer,
    )
