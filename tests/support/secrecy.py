"""Daemons that hold secrets, and a search for those secrets in a text."""

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from p2pnode.config.invitation import decode
from p2pnode.network.access.key_file import load
from tests.support.commands import command
from tests.support.processes import plain_daemon

FLAGS = ("--listen", "/ip4/127.0.0.1/tcp/0", "--set", "log_level=debug", "--json")


def started(process: subprocess.Popen[str]) -> dict[str, Any]:
    assert process.stdout is not None
    line = process.stdout.readline()
    assert line, process.communicate()[1]
    document: dict[str, Any] = json.loads(line)
    return document


@pytest.fixture(scope="module")
def alice(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Any]]:
    """A creator that issues invitations."""
    directory = tmp_path_factory.mktemp("secrecy") / "alice"
    with plain_daemon("--data-dir", directory, "--swarm", "greenhouse", *FLAGS) as process:
        yield started(process)


def forms(secret: bytes) -> list[str]:
    """Return the encodings in which these bytes might be printed."""
    return [secret.hex(), repr(secret)[2:-1], str(list(secret))[1:-1]]


def nothing_of(invitation: str, directory: Path, text: str, where: str) -> None:
    """Fail if `text` reveals the invitation or a swarm key."""
    ring = load(directory)
    assert ring is not None
    # A substantial part counts too.
    given = [invitation[start : start + 24] for start in range(8, len(invitation) - 24, 8)]
    for secret in (decode(invitation).secret, *(key.value for key in ring.keys)):
        given += forms(secret)
    assert not [part for part in given if part in text], f"{where} gives it away"


def status(directory: Path) -> dict[str, Any]:
    document: dict[str, Any] = json.loads(
        command("status", "--data-dir", directory, "--json").stdout or "{}"
    )
    return document
