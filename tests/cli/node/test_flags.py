"""Commands agree on their flags."""

import json
import tomllib
from pathlib import Path

import pytest

from tests.support.commands import command
from tests.support.processes import SOMEBODY, bad_input


@pytest.mark.realtime
def test_init_saves_the_flags_of_run(tmp_path: Path) -> None:
    flags = ("--shard-count", "3", "--steps", "50", "--open", "--metrics", "127.0.0.1:9")
    assert command("init", "--data-dir", tmp_path, *flags).returncode == 0
    saved = tomllib.loads((tmp_path / "config.toml").read_text())
    assert saved == {
        "version": 1,
        "shard_count": 3,
        "steps": 50,
        "open": True,
        "metrics": ["prometheus:127.0.0.1:9"],
    }


@pytest.mark.parametrize("flag", ["--task", "--mode", "--track", "--metrics"])
def test_init_refuses_what_run_would_not_find(tmp_path: Path, flag: str) -> None:
    bad_input(command("init", "--data-dir", tmp_path, flag, "missing.py:name"), "missing.py")
    assert not list(tmp_path.iterdir())


def test_flags_of_peers_apply_to_its_subcommands(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def answer(directory: Path, payload: object) -> dict[str, object]:
        return {"banned": str(directory), "members": 1}

    monkeypatch.setattr("p2pnode.cli.node.control.ask", answer)
    done = command("peers", "--data-dir", tmp_path, "--json", "ban", SOMEBODY)
    assert json.loads(done.stdout)["banned"] == str(tmp_path)
