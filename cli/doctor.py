"""`p2pnode doctor`: finds out why nodes do or don't meet.

Owns the output for people. The checks are in `p2pnode.monitoring.doctor`.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated

import typer

from p2pnode.cli.argv import read_invitations
from p2pnode.cli.options import AsJson, ConfigFile, DataDir
from p2pnode.cli.render import ExitStatus, Screen
from p2pnode.config.config import Config, default_data_dir
from p2pnode.config.loading import data_directory, load
from p2pnode.errors import ConfigError

if TYPE_CHECKING:
    from p2pnode.monitoring.doctor.finding import Finding

FANCY = {"ok": "✓", "warn": "!", "fail": "✗", "unknown": "?"}
PLAIN = {"ok": "ok  ", "warn": "warn", "fail": "FAIL", "unknown": "?   "}
ID_WIDTH = 11  # the longest id, "descriptors"


def doctor(
    addresses: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[ADDRESS|INVITATION]...",
            help=(
                "Peers to probe; default: those that the config joins. Also @FILE, or - for stdin."
            ),
        ),
    ] = None,
    data_dir: DataDir = None,
    config: ConfigFile = None,
    as_json: AsJson = False,
) -> None:
    """Find out why nodes do or don't meet, and what to do about it.

    Checks this machine, the node's directory, its daemon if one runs, and every step of a
    connection to each address. Changes nothing.
    """
    from p2pnode.monitoring.doctor.examination import examine
    from p2pnode.monitoring.doctor.finding import document

    settings: Config | ConfigError
    try:
        settings = load({"data_dir": data_dir}, file=config)
        directory = settings.data_dir
    except ConfigError as error:  # a finding like any other
        settings = error
        try:
            directory = data_directory(data_dir, file=config)
        except ConfigError:
            directory = default_data_dir()
    findings = asyncio.run(examine(directory, settings, tuple(read_invitations(addresses))))
    answer = document(findings)
    screen = Screen(as_json)
    screen.answer(
        answer,
        "\n".join(lines(findings, fancy=screen.stdout.isatty() and "NO_COLOR" not in os.environ)),
    )
    if not answer["ok"]:
        failed = sum(finding.level == "fail" for finding in findings)
        screen.message(f"{failed} of {len(findings)} findings say that something doesn't work")
        raise typer.Exit(ExitStatus.FAILED)


def lines(findings: Sequence[Finding], *, fancy: bool) -> list[str]:
    """Return one line for each finding, and one below it with the next step."""
    marks, arrow = (FANCY, "→") if fancy else (PLAIN, "->")
    made = []
    for finding in findings:
        mark = marks[finding.level.value]
        made.append(f"{mark} {finding.id.ljust(ID_WIDTH)} {finding.text}")
        if finding.next and finding.level != "ok":
            made.append(f"{' ' * (len(mark) + 1 + ID_WIDTH)} {arrow} {finding.next}")
    return made if fancy else [line.replace("…", "...") for line in made]
