"""`--join` reads an invitation from arguments or stdin, as a shell or a phone has left it."""

import io
import os
import sys
import tomllib
from pathlib import Path

import pytest

from p2pnode.cli.argv import read_invitations, take_arguments
from p2pnode.config.invitation import Invitation, encode
from p2pnode.errors import ConfigError
from p2pnode.protocols.wire.identity import Identity, peer_text
from tests.support.commands import command

PEER = Identity(b"p" * 32).peer
TEXT = encode(
    Invitation(
        "greenhouse",
        b"swarm-id",
        PEER,
        ("/ip4/192.0.2.7/tcp/4001",),
        2**31,
        b"sixteen is a key",
        b"sixteen secrets!",
        20,
        bytes(range(64)),
    )
)
ADDRESS = f"/ip4/192.0.2.7/tcp/4001/p2p/{peer_text(PEER)}"


@pytest.mark.realtime
@pytest.mark.parametrize(
    "words",
    [
        ["--join", TEXT],
        ["--join", f"p2pnode run --join {TEXT[:70]}\n> {TEXT[70:]}."],
        ["--join", TEXT[:70], TEXT[70:], "--name", "bob"],
        ["—join", f"“{TEXT}”"],
        ["--join", "@mail.txt"],
        ["--set", f"join=Here it is, {TEXT[:70]} {TEXT[70:]}, until then"],
    ],
    ids=[
        "plain",
        "wrapped",
        "split by a shell",
        "dashes and quotes of a phone",
        "from a file",
        "among words with commas",
    ],
)
def test_init_writes_invitation_in_original_form(tmp_path: Path, words: list[str]) -> None:
    (tmp_path / "mail.txt").write_text(f"Hi Bob!\n\n{TEXT[:70]}\n{TEXT[70:]}\n\nAlice")
    done = command("init", "--data-dir", "node", *words, cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    assert TEXT[9:20] not in done.stdout + done.stderr
    assert tomllib.loads((tmp_path / "node/config.toml").read_text())["join"] == [TEXT]


@pytest.mark.parametrize(
    ("stdin_text", "found"),
    [
        (f"{TEXT}\n{ADDRESS}\n", [TEXT, ADDRESS]),
        (f"{ADDRESS}\n{TEXT[:70]}\r\n{TEXT[70:]}\r\n", [ADDRESS, TEXT]),
        (f"Hi Bob!\n\n> {TEXT[:70]}\n> {TEXT[70:]}\n{ADDRESS}\n", [TEXT, ADDRESS]),
        (f"{TEXT[:-1]}\n\n{TEXT}\n", [TEXT[:-1], TEXT]),
    ],
)
def test_stdin_is_read_no_further_than_needed(stdin_text: str, found: list[str]) -> None:
    """Stdin may stay open, because `p2pnode demo` stops its nodes by closing it."""
    read_fd, write_fd = os.pipe()
    with open(read_fd, "rb") as stdin, open(write_fd, "wb", buffering=0) as writer:
        writer.write(stdin_text.encode())
        assert read_invitations(["-", "@-"], stdin) == found


@pytest.mark.long
def test_damaged_invitation_on_stdin_does_not_block() -> None:
    endless = io.BytesIO(
        f"{TEXT[:-1]}\n".encode()
        + b"and so on, as a long mail has it, line by line by line\n" * 10_000
    )
    [text] = read_invitations(["-"], endless)
    assert text.startswith(TEXT[:-1])
    assert endless.tell() < 5_000
    with pytest.raises(ConfigError, match="nothing on stdin"):
        read_invitations(["-"], io.BytesIO(b"\xef\xbb\xbf\r\n"))


@pytest.mark.parametrize("data", ["notes", "N.CSV"])
def test_data_after_an_invitation_stay_a_separate_argument(
    data: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "notes").mkdir()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", ["p2pnode", "train", "p2pnode1" + 60 * "A", data])
    assert take_arguments()[-1] == data
    assert sys.argv[1:] == ["train", "p2pnode1…", data]
